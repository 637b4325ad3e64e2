"""Implements `mailraft index status` and `rebuild` by calling each node that has a replica."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from mailraft.cluster.ops.nodes import NodePool, NodeResponses
from mailraft.cluster.ops.status import ResourceNotFoundError
from mailraft.internal.v1 import search_index_service_pb2 as pb
from mailraft.internal.v1.search_index_service_pb2_grpc import SearchIndexServiceStub
from mailraft.wire import errors

# A node counts the messages of all its accounts, or deletes large files, before it responds.
TIMEOUT_S = 30.0

# The states that nodes report and that need special treatment.
READY, BUILDING, OFF, FAILED, LOW_DISK = "ready", "building", "off", "failed", "low_disk"
ON_DEMAND = "on_demand"
# The states of a replica on which its node has not reported.
UNREACHABLE, UNSUPPORTED, ABSENT = "unreachable", "unsupported", "absent"
_WITHOUT_INDEX = (OFF, UNREACHABLE, UNSUPPORTED, ABSENT)

ShardsByNode = Mapping[int, Sequence[int]]


@dataclass(frozen=True, slots=True)
class ReplicaIndex:
    """The state of the search index of one replica. The fields are those of the JSON output."""

    shard: int
    node: str
    state: str
    messages: int = 0
    indexed_messages: int = 0
    pending_accounts: int = 0
    size_bytes: int = 0
    error: str = ""


class SearchIndexAdmin(NodePool):
    """Inspects and rebuilds the search indexes of a cluster. Use it as an async context manager."""

    def select(self, nodes: Collection[str], shards: Collection[int]) -> ShardsByNode:
        """Return the replicas of these shards on these nodes, where an empty list selects all.

        A node is given by its name or number. Raises ResourceNotFoundError.
        """
        if unknown := set(shards) - {each.id for each in self.map.shards}:
            raise ResourceNotFoundError(
                f"there is no mail shard {min(unknown)}", "list them: mailraft shard list"
            )
        numbers = {self._find_node(each) for each in nodes} or self.names
        selected: dict[int, list[int]] = {}
        for each in self.map.shards:
            for replica in each.replicas if not shards or each.id in shards else ():
                if replica.node_id in numbers and not replica.witness:
                    selected.setdefault(replica.node_id, []).append(each.id)
        if not selected:
            raise ResourceNotFoundError(
                "these nodes have no replica of these shards", "list them: mailraft shard list"
            )
        return selected

    async def fetch_status(self, replicas: ShardsByNode) -> list[ReplicaIndex]:
        """Return the state of each replica's index, sorted by shard and node."""

        async def list_indexes(node: int) -> list[ReplicaIndex]:
            stub = SearchIndexServiceStub(self.channel(node))
            listed = await stub.ListSearchIndexes(pb.ListSearchIndexesRequest(), timeout=TIMEOUT_S)
            return [_from_proto(self.names[node], each) for each in listed.indexes]

        return self._collect(replicas, await self.call_all(list_indexes, replicas))

    async def rebuild(self, replicas: ShardsByNode, *, dry_run: bool) -> list[ReplicaIndex]:
        """Start to rebuild the index of each replica, and return its new state."""
        before = await self.fetch_status(replicas)

        async def rebuild_node(node: int) -> list[ReplicaIndex]:
            name = self.names[node]
            indexes = [each for each in before if each.node == name]
            skipped = [each for each in indexes if each.state in _WITHOUT_INDEX]
            shards = [each.shard for each in indexes if each.state not in _WITHOUT_INDEX]
            if shards and not dry_run:
                stub = SearchIndexServiceStub(self.channel(node))
                request = pb.RebuildSearchIndexesRequest(shards=shards)
                shards = list((await stub.RebuildSearchIndexes(request, timeout=TIMEOUT_S)).shards)
            return [*skipped, *(ReplicaIndex(each, name, BUILDING) for each in shards)]

        return self._collect(replicas, await self.call_all(rebuild_node, replicas))

    def _find_node(self, text: str) -> int:
        by_name = {name: node for node, name in self.names.items()}
        node = by_name.get(text) or {str(each): each for each in self.names}.get(text)
        if node is None:
            raise ResourceNotFoundError(
                f"no such node {text!r}", f"the nodes are {' '.join(by_name)}"
            )
        return node

    def _collect(
        self, replicas: ShardsByNode, results: NodeResponses[list[ReplicaIndex]]
    ) -> list[ReplicaIndex]:
        """Return one entry for each replica, including those on which no node has reported."""
        indexes = []
        for node, shards in replicas.items():
            reported = {each.shard: each for each in results.responses.get(node, ())}
            state, cause = _explain_absence(results.errors.get(node))
            indexes += [
                reported.get(shard) or ReplicaIndex(shard, self.names[node], state, error=cause)
                for shard in shards
            ]
        return sorted(indexes, key=lambda each: (each.shard, each.node))


def _explain_absence(error: errors.MailraftError | None) -> tuple[str, str]:
    """Return the state and its cause for a replica that a node did not list.

    Raises the error if the node has rejected the call.
    """
    if error is None:
        return ABSENT, "the replica is not running on this node"
    if isinstance(error, errors.UnimplementedError):
        return UNSUPPORTED, "the node is older than 0.5.0 and has no search index"
    if isinstance(error, errors.UnavailableError | errors.TimedOutError):
        return UNREACHABLE, "the node does not respond"
    raise error


def _from_proto(node: str, status: pb.SearchIndexStatus) -> ReplicaIndex:
    return ReplicaIndex(
        status.shard,
        node,
        status.state,
        status.messages,
        status.indexed_messages,
        status.pending_accounts,
        status.size_bytes,
        status.error,
    )
