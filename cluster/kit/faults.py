"""Kills and freezes the nodes of the kit's cluster, and brings them back."""

from __future__ import annotations

from typing import Final, Literal

from mailraft.cluster.kit.errors import BadKitRequestError
from mailraft.cluster.kit.waiting import wait_for
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.metrics import fetch_page
from mailraft.cluster.ops.nodes import find_leaders

LEADER: Final = "leader"

NodeFault = Literal["killed", "frozen"]


class NodeFaults:
    """The faults that a test has caused in a cluster with one shard."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._faults: dict[int, NodeFault] = {}
        self._is_recovering = False

    @property
    def running_nodes(self) -> list[int]:
        """The numbers of the nodes that are neither killed nor frozen."""
        return [each for each in self._cluster.nodes if each not in self._faults]

    async def inject(self, fault: NodeFault, name: str) -> int:
        """Apply a fault to the node with a number or to the LEADER, and return the number."""
        node = await self._find_leader() if name == LEADER else self._parse_number(name)
        if node in self._faults:
            raise BadKitRequestError(
                f"node {node} is already {self._faults[node]}", "recover the nodes first"
            )
        self._faults[node] = fault
        if fault == "killed":
            self._cluster.kill(node)
        else:
            self._cluster.freeze(node)
        return node

    async def recover(self) -> None:
        """End all faults, and wait until the cluster could survive the next one.

        Raises NotReadyError if a process has exited by itself.
        """
        for node, fault in list(self._faults.items()):
            self._is_recovering = True
            if fault == "killed":
                self._cluster.start(node)
            else:
                self._cluster.resume(node)
            del self._faults[node]
        self.check_no_crash()
        if self._is_recovering:
            await self.wait_until_healthy()
            self._is_recovering = False

    def check_no_crash(self) -> None:
        """Raise NotReadyError with the end of its log if a process has exited by itself."""
        faulty_pids = {self._cluster.pid_of(each) for each in self._faults}
        for child in self._cluster.children():
            if child.pid not in faulty_pids:
                child.check_running()

    async def wait_until_healthy(self) -> None:
        """Wait until all processes serve, and every replica has caught up and can vote."""
        await self._cluster.wait_ready()
        await wait_for(self._explain_unready_node)

    async def _explain_unready_node(self) -> str:
        for node in self._cluster.nodes:
            page = await fetch_page(self._cluster.metrics_address(f"n{node}"), "/readyz?verbose")
            if not page:
                return f"node {node} does not respond"
            for line in page.splitlines():
                _, _, result = line.partition(": ")
                if result not in ("", "ok"):
                    return f"node {node} is not ready: {result}"
        return ""

    def _parse_number(self, name: str) -> int:
        numbers = [str(each) for each in self._cluster.nodes]
        if name not in numbers:
            raise BadKitRequestError(
                f"there is no node {name!r}", f"name one of these: {', '.join([*numbers, LEADER])}"
            )
        return int(name)

    async def _find_leader(self) -> int:
        if len(self.running_nodes) <= len(self._cluster.nodes) // 2:
            raise BadKitRequestError(
                "there is no leader, because a majority of the nodes is not running",
                "name a node by its number, or recover the nodes first",
            )
        leaders: list[int] = []

        async def explain_no_leader() -> str:
            # A frozen node would delay the answer, so only the others are asked.
            hints = find_leaders(await self._cluster.maps(self.running_nodes))
            leaders.extend(hint.node_id for hint in hints.values())
            return "" if leaders else "no leader has been elected"

        await wait_for(explain_no_leader)
        return leaders[0]
