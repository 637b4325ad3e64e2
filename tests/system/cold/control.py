"""Configures and observes the cold storage of a local cluster, for tests and the benchmark."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Iterator

from tests.system.witness.layout import connect_operator

from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.cold_storage import ColdStatus, ColdStorageAdmin
from mailraft.node.mailstore.cold.names import parse_pack_name
from mailraft.node.services.writing.uploads import PART_BYTES
from mailraft.objects.s3 import Bucket
from mailraft.v1 import admin_pb2
from mailraft.wire import limits

DEADLINE_S = 180.0
POLL_INTERVAL_S = 0.25
SECOND_MS, DAY_MS = 1_000, 86_400_000


def list_full_nodes(cluster: LocalCluster) -> list[int]:
    """Return the numbers of the nodes that are not witnesses."""
    return [node for node in cluster.nodes if node not in cluster.witnesses]


def count_bodies(sizes_bytes: Iterable[int]) -> int:
    """Return the number of bodies in which messages of these sizes are stored."""
    return sum(
        math.ceil(each / PART_BYTES) if each > limits.UPLOAD_ABOVE_BYTES else 1
        for each in sizes_bytes
    )


async def change_settings(cluster: LocalCluster, **values: int) -> None:
    """Set these fields of the cluster settings."""
    async with connect_operator(cluster) as operator:
        await operator.change_settings(admin_pb2.Settings(**values), list(values))


async def fetch_status(cluster: LocalCluster) -> ColdStatus:
    """Return the status that `mailraft cold status` would show."""
    async with ColdStorageAdmin(cluster.map, cluster.credentials()) as admin:
        return await admin.fetch_status()


async def wait_for_totals(
    cluster: LocalCluster,
    condition: Callable[[dict[str, int]], bool],
    deadline_s: float = DEADLINE_S,
) -> dict[str, int]:
    """Wait until every shard has a leader and the totals meet a condition, and return them."""
    until_s = time.monotonic() + deadline_s
    while True:
        status = await fetch_status(cluster)
        if all(each.leader for each in status.shards) and condition(status.totals):
            return status.totals
        if time.monotonic() > until_s:
            raise AssertionError(f"timed out with {status.totals}: {status.list_problems()}")
        await asyncio.sleep(POLL_INTERVAL_S)


async def wait_for_cold_bodies(cluster: LocalCluster, count: int) -> dict[str, int]:
    """Wait until exactly this many bodies are cold, and return the totals."""
    return await wait_for_totals(cluster, lambda totals: totals["cold_bodies"] == count)


def list_packs(bucket: Bucket) -> dict[str, int]:
    """Return the size of each pack in a bucket, by name."""
    return {name: size for name, size in bucket.list("") if parse_pack_name(name) is not None}


def read_objects(bucket: Bucket) -> Iterator[bytes]:
    """Yield the name and the content of each object, as the operator of the bucket sees them."""
    for name, _ in bucket.list(""):
        yield name.encode() + bucket.get(name).data
