"""A local cluster in which each process can run either the last release or this tree."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path

from tests.system.faults import armed

import waiting
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.node.common.interfaces import META_GROUP
from mailraft.v1 import job_pb2
from mailraft.wire import feature_levels

TREE_PYTHON = Path(sys.executable)
# This is the last release's feature level, because each release adds one.
PREVIOUS_FEATURE_LEVEL = feature_levels.skip_empty_level(feature_levels.LEVEL - 1)
JOB_DEADLINE_S = 30.0
READY_DEADLINE_S = 30.0
LEADERS_DEADLINE_S = 15.0


class VersionedChild(ChildProcess):
    """A child process that runs under the interpreter `python` from its next start.

    If `entries_max` is set, the process limits its Raft logs to that many entries.
    """

    entries_max = 0

    def __init__(self, name: str, arguments: Sequence[str], log_path: Path, python: Path) -> None:
        super().__init__(name, arguments, log_path)
        self.python = python
        self._arguments = (*arguments, "--with-parent")

    def start(self) -> None:
        # -I isolates the release from this tree's environment.
        isolation_flag = "-P" if self.python == TREE_PYTHON else "-I"
        entry_point = ["-m", armed.CLI]
        if self.entries_max:
            entry_point = [armed.STARTER, "", "", str(self.entries_max), armed.CLI]
        self._command = (str(self.python), isolation_flag, *entry_point, *self._arguments)
        super().start()


class VersionedCluster(LocalCluster):
    """A cluster that starts with one version and a cluster map as the last release creates it.

    `entries_max` limits the length of the nodes' Raft logs; 0 keeps the default.
    `python` runs the processes that are created from now on.
    """

    entries_max = 0

    def __init__(
        self,
        directory: Path,
        options: LocalOptions,
        python: Path,
        feature_level: int = PREVIOUS_FEATURE_LEVEL,
    ) -> None:
        super().__init__(directory, options)
        self.python, self._feature_level = python, feature_level

    def child(self, node: int) -> VersionedChild:
        """Return the process of a node, or of the router if `node` is 0."""
        child = self._nodes[node] if node else self._router
        assert isinstance(child, VersionedChild)
        return child

    async def restart_with(self, node: int, python: Path) -> None:
        """Restart a node, or the router (0), with another version, as an operator would."""
        child = self.child(node)
        child.terminate()
        if not await child.wait_stopped(10.0):
            # A node of 0.4.0 never exits if a cluster map arrives just as it begins to shut down.
            # It has now been killed, as systemd would kill it. This tree must stop by itself.
            assert child.python != TREE_PYTHON, f"{child.name} did not stop in time"
            print(f"{child.name} of the last release did not stop and was killed")
        child.python = python
        self.start_again(child)
        await self.wait_ready(READY_DEADLINE_S)

    def list_nodes_running(self, python: Path) -> list[int]:
        """Return the nodes that run under the given interpreter."""
        return [node for node in self.nodes if self.child(node).python == python]

    def _prepare_map(self) -> int:
        port = super()._prepare_map()
        self.map.feature_level = self._feature_level
        mapfile.save(self.folder / "map.json", self.map)
        return port

    def _make_node(self, node: int) -> ChildProcess:
        child = self._versioned(super()._make_node(node))
        child.entries_max = self.entries_max
        return child

    def _make_router(self) -> ChildProcess:
        return self._versioned(super()._make_router())

    def _versioned(self, child: ChildProcess) -> VersionedChild:
        arguments = child._command[4:-1]
        versioned = VersionedChild(child.name, arguments, child.log_path, self.python)
        versioned.settings = child.settings
        return versioned


wait_until = partial(waiting.wait_until, poll_s=0.1)


async def move_leaders_to(
    cluster: VersionedCluster, operator: AdminClient, nodes: Iterable[int]
) -> None:
    """Drain all other nodes, so that `nodes` lead every group, including the meta group."""
    wanted = set(nodes)
    for node in cluster.nodes:
        if node in wanted:
            await operator.undrain(node)
    for node in set(cluster.nodes) - wanted:
        job = await operator.wait_for_job(
            (await operator.drain(node)).id, deadline_s=JOB_DEADLINE_S
        )
        assert job.state == job_pb2.JOB_STATE_SUCCEEDED, job

    async def leaders_moved() -> bool:
        return await _leaders(cluster) <= wanted

    await wait_until(leaders_moved, LEADERS_DEADLINE_S)


async def undrain_all(cluster: VersionedCluster, operator: AdminClient) -> None:
    """Undrain every node."""
    for node in cluster.nodes:
        await operator.undrain(node)


async def _leaders(cluster: VersionedCluster) -> set[int]:
    """Return the nodes that lead at least one group, according to the nodes' own maps."""
    maps = (await cluster.maps(cluster.nodes)).values()
    groups = [group for each in maps for group in (each.meta, *each.shards)]
    newest = {
        group.id: group.leader for group in sorted(groups, key=lambda entry: entry.leader.term)
    }
    assert META_GROUP in newest
    return {leader.node_id for leader in newest.values()}
