"""Decides whether the shards of a backup can be installed in a cluster, and where they go."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.restoring.shard_survey import SurveyedShard
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.witnesses import select_shard_nodes
from mailraft.cluster.control.topology.zones import PlacementNode
from mailraft.internal.v1 import meta_pb2
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.v1 import cluster_pb2
from mailraft.wire.name_search import WEB_ACCOUNT

_CARRIED_BYTES_MAX = 256 * 1024  # The meta group stores these documents in one record.


class CannotInstallError(Exception):
    """The accounts must be copied instead. The message is the reason."""


@dataclass(frozen=True, slots=True)
class ShardPart:
    """Some or all slots of a shard in a backup, which become one shard of the new cluster."""

    source: SurveyedShard
    slots: range

    @property
    def size_bytes(self) -> int:
        return self.source.size_bytes * len(self.slots) // len(self.source.slots)


async def read_empty_cluster(client: AsyncClient) -> list[meta_pb2.CarriedDocument]:
    """Return the documents of `$web`, which even a new cluster has once its processes run.

    Raises CannotInstallError if the cluster has anything else.
    """
    has_web_account = False
    async for account in client.list_accounts(consistency=Consistency.LINEARIZABLE):
        if account.account_id != WEB_ACCOUNT:
            raise CannotInstallError(f"this cluster already has the account {account.account_id}")
        has_web_account = True
    async for alias in client.list_aliases():
        raise CannotInstallError(f"this cluster already has the alias {alias.name}")
    carried: list[meta_pb2.CarriedDocument] = []
    if not has_web_account:
        return carried
    size_bytes = 0
    async for each in client.list_documents(
        WEB_ACCOUNT, with_content=True, consistency=Consistency.LINEARIZABLE
    ):
        carried.append(
            meta_pb2.CarriedDocument(
                name=each.name, content=each.content, expire_time_ms=each.expire_time_ms
            )
        )
        size_bytes += carried[-1].ByteSize()
        if size_bytes > _CARRIED_BYTES_MAX:
            raise CannotInstallError("this cluster already has many domains, admins or tokens")
    return carried


def is_contiguous(shard: SurveyedShard) -> bool:
    """Return whether a shard has one range of slots, as it has unless its map was edited."""
    return max(shard.slots) - min(shard.slots) + 1 == len(shard.slots)


def divide_shards(sources: Sequence[SurveyedShard], count: int) -> list[ShardPart]:
    """Return at least `count` parts. Shards cannot be merged, because their blob IDs overlap."""
    counts = [1] * len(sources)
    for _ in range(count - len(sources)):
        widest = max(range(len(sources)), key=lambda each: len(sources[each].slots) / counts[each])
        counts[widest] += 1
    parts = []
    for source, part_count in zip(sources, counts, strict=True):
        first, width = min(source.slots), len(source.slots)
        bounds = [first + width * number // part_count for number in range(part_count + 1)]
        parts += [ShardPart(source, range(*each)) for each in pairwise(bounds)]
    return parts


def place_parts(
    cluster_map: cluster_pb2.ClusterMap, parts: Sequence[ShardPart]
) -> list[meta_pb2.PlannedShard]:
    """Place the parts as the shards of a new cluster would be. Raises MapFileError."""
    nodes = map(PlacementNode.from_proto, cluster_map.nodes)
    replication = max(len(each.replicas) for each in cluster_map.shards)
    numbers = range(1, len(parts) + 1)
    placed = mapfile.place_replicas(select_shard_nodes(nodes, replication), numbers, replication)
    return [
        meta_pb2.PlannedShard(
            last_slot=part.slots[-1], node_ids=[each.node_id for each in placed[number]]
        )
        for number, part in zip(numbers, parts, strict=True)
    ]


def sum_bytes_by_node(
    cluster_map: cluster_pb2.ClusterMap,
    parts: Sequence[ShardPart],
    planned: Sequence[meta_pb2.PlannedShard],
) -> Counter[int]:
    """Return the disk space that each node needs. It is 0 for a witness."""
    witnesses = {each.id for each in cluster_map.nodes if each.witness}
    needed = Counter[int]()
    for part, shard in zip(parts, planned, strict=True):
        for node in shard.node_ids:
            needed[node] += 0 if node in witnesses else part.size_bytes
    return needed


def choose_history(cluster_map: cluster_pb2.ClusterMap, sources: Sequence[SurveyedShard]) -> int:
    """Return a history number that follows those of the backup and of the empty shards."""
    current = (count_forced_recoveries(each.configuration_version) for each in cluster_map.shards)
    return 1 + max(*current, *(each.history for each in sources))
