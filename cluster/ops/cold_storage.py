"""Collects the status of cold storage from the full nodes, and checks their access to it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from mailraft.cluster.ops.nodes import NodePool
from mailraft.internal.v1 import cold_storage_service_pb2 as pb
from mailraft.internal.v1.cold_storage_service_pb2_grpc import ColdStorageServiceStub
from mailraft.wire import errors

# A check makes several requests to a bucket that may not respond, and then waits for the peers.
TIMEOUT_S = 45.0


@dataclass(frozen=True, slots=True)
class NodeColdStatus:
    """The configuration of one full node. The fields are those of the JSON output."""

    node: str
    reachable: bool
    url: str = ""
    keys: tuple[str, ...] = ()
    recall_bytes: int = 0
    recall_space_bytes: int = 0
    problem: str = ""


@dataclass(frozen=True, slots=True)
class ShardColdStatus:
    """The totals of one shard. The fields are those of the JSON output."""

    shard: int
    leader: str = ""
    cold_bodies: int = 0
    cold_bytes: int = 0
    packs: int = 0
    bucket_bytes: int = 0
    problem: str = ""


@dataclass(frozen=True, slots=True)
class ColdStatus:
    """The state of cold storage in a cluster."""

    nodes: Sequence[NodeColdStatus]
    shards: Sequence[ShardColdStatus]
    packs_by_key: Mapping[str, int]
    # A leader that has not received the setting cold_recall yet may still move bodies.
    all_leaders_recall: bool
    is_detaching: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether every full node responded and every shard has a leader."""
        return all(each.reachable for each in self.nodes) and all(e.leader for e in self.shards)

    @property
    def totals(self) -> dict[str, int]:
        names = ("cold_bodies", "cold_bytes", "packs", "bucket_bytes")
        return {name: sum(getattr(each, name) for each in self.shards) for name in names}

    def list_problems(self) -> list[str]:
        """Return each problem once, because one cause usually affects many shards."""
        problems = [f"{each.node}: {each.problem}" for each in self.nodes if each.problem]
        problems += [
            f"{node.node}: cold_key_file lacks the key {key}, which {count} packs need"
            for node in self.nodes
            for key, count in self.packs_by_key.items()
            if not node.problem and key not in node.keys
        ]
        shards: dict[str, list[str]] = {}
        for each in self.shards:
            if each.problem:
                shards.setdefault(each.problem, []).append(f"s{each.shard}")
        return [*problems, *(f"{' '.join(names)}: {text}" for text, names in shards.items())]


class ColdStorageAdmin(NodePool):
    """Calls the ColdStorageService of the full nodes. Use it as an async context manager."""

    @property
    def full_nodes(self) -> list[int]:
        return [each.id for each in self.map.nodes if each.id in self.names and not each.witness]

    async def fetch_status(self, *, detailed: bool = False) -> ColdStatus:
        """Return the status. With `detailed`, the nodes check the bucket and count their keys."""
        request = pb.GetColdStatusRequest(detailed=detailed)

        async def fetch(node: int) -> pb.GetColdStatusResponse:
            stub = ColdStorageServiceStub(self.channel(node))
            response: pb.GetColdStatusResponse
            response = await stub.GetColdStatus(request, timeout=TIMEOUT_S)
            return response

        results = await self.call_all(fetch, self.full_nodes)
        responses = results.responses
        # A deposed leader may not know it yet, but its successor has applied more entries.
        ranked = sorted(
            ((node, each) for node, response in responses.items() for each in response.shards),
            key=lambda pair: (pair[1].leading, pair[1].applied_index),
        )
        newest = {each.shard: (node, each) for node, each in ranked}
        packs_by_key: Counter[str] = Counter()
        for _, shard in newest.values():
            packs_by_key.update({each.key_id: each.packs for each in shard.keys})
        return ColdStatus(
            nodes=[
                _describe_node(self.names[node], responses.get(node) or results.errors[node])
                for node in self.full_nodes
            ],
            shards=[self._describe_shard(each.id, newest.get(each.id)) for each in self.map.shards],
            packs_by_key=dict(sorted(packs_by_key.items())),
            all_leaders_recall=all(responses[node].recalling for node, _ in newest.values()),
            is_detaching=any(each.detaching for _, each in newest.values()),
        )

    async def check(self, *, ignore_lost_packs: bool = False) -> dict[str, str]:
        """Check every full node now, and return its problem by name, or "" if it is ready."""
        nodes = self.full_nodes
        request = pb.CheckColdAccessRequest(ignore_lost_packs=ignore_lost_packs)
        problems = await self._send_checks(dict.fromkeys(nodes, request))
        passed = [node for node in nodes if node not in problems]
        if len(passed) > 1:
            # In a ring, one reader per node suffices to show that all of them share the bucket.
            ring = {node: [passed[at - 1]] for at, node in enumerate(passed)}
            problems |= await self._send_checks(
                {node: pb.CheckColdAccessRequest(readers=each) for node, each in ring.items()}
            )
        return {self.names[node]: problems.get(node, "") for node in nodes}

    async def accept_bucket(self) -> dict[str, str]:
        """Permit new packs although the existing ones are lost, and return any problem by node."""
        request = pb.CheckColdAccessRequest(ignore_lost_packs=True, accept_bucket=True)
        problems = await self._send_checks({self.full_nodes[0]: request})
        return {self.names[node]: problem for node, problem in problems.items()}

    async def _send_checks(
        self, requests: Mapping[int, pb.CheckColdAccessRequest]
    ) -> dict[int, str]:
        async def check(node: int) -> dict[int, str]:
            stub = ColdStorageServiceStub(self.channel(node))
            response = await stub.CheckColdAccess(requests[node], timeout=TIMEOUT_S)
            return {each.node_id: each.problem for each in response.problems}

        results = await self.call_all(check, requests)
        problems = {node: _explain_error(error) for node, error in results.errors.items()}
        for found in results.responses.values():
            problems |= found
        return problems

    def _describe_shard(
        self, shard: int, report: tuple[int, pb.ColdShardStatus] | None
    ) -> ShardColdStatus:
        if report is None:
            return ShardColdStatus(shard, problem="no replica responds")
        node, status = report
        return ShardColdStatus(
            shard,
            self.names[node] if status.leading else "",
            status.cold_bodies,
            status.cold_bytes,
            status.packs,
            status.bucket_bytes,
            status.problem if status.leading else "no leader responds",
        )


def _describe_node(
    name: str, response: pb.GetColdStatusResponse | errors.MailraftError
) -> NodeColdStatus:
    if isinstance(response, errors.MailraftError):
        return NodeColdStatus(name, reachable=False, problem=_explain_error(response))
    return NodeColdStatus(
        name,
        reachable=True,
        url=response.url,
        keys=tuple(response.key_ids),
        recall_bytes=sum(each.cold_bytes for each in response.shards),
        recall_space_bytes=response.recall_space_bytes,
        problem=response.problem,
    )


def _explain_error(error: errors.MailraftError) -> str:
    """Return why a node did not respond. Raises the error if the node has rejected the call."""
    if isinstance(error, errors.UnimplementedError):
        return "the node is older than 0.5.0 and does not support cold storage"
    if isinstance(error, errors.UnavailableError | errors.TimedOutError):
        return "the node does not respond"
    raise error
