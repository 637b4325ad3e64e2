"""The latency of LIST for users with whom 1, 10 and 100 owners share their mailboxes."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial

from bench import figures
from bench.harness import local_cluster, percentile
from bench.imap import measure
from bench.imap.client import DEADLINE_S, RawImapClient
from bench.logins import create_login
from mailraft.accounts.shares.grants import AccessList
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.common.concurrency import run_concurrently
from mailraft.v1 import cluster_pb2
from mailraft.wire.slots import compute_slot

OWNERS = 100
# With five nodes, one shard can lose all three replicas while another keeps its majority.
NODES, SHARDS = 5, 10
FOLDERS = ("INBOX", "Sent", "Drafts", "Trash", "Archive")
REPEATS, ROW_S = 20, 7.0  # A measurement ends at whichever limit it reaches first.
_LIST = 'LIST "" *'


def _plan_outage(cluster_map: cluster_pb2.ClusterMap) -> tuple[int, set[int], list[int]]:
    """Return a shard, its nodes, and the shards that keep a majority without those nodes."""
    nodes = {shard.id: {each.node_id for each in shard.replicas} for shard in cluster_map.shards}
    plans = [
        (shard, lost, [each for each in nodes if len(nodes[each] - lost) >= 2])
        for shard, lost in nodes.items()
    ]
    plan = max(plans, key=lambda each: len(each[2]))
    if not plan[2]:
        raise ValueError("no shard survives the loss of another shard's nodes")
    return plan


def _generate_names(cluster_map: cluster_pb2.ClusterMap, shards: Collection[int]) -> Iterator[str]:
    """Yield account names that belong to these shards."""
    ranges = [each for each in cluster_map.slots if each.shard in shards]
    for number in itertools.count():
        slot = compute_slot(name := f"user{number}@example.org")
        if any(each.first_slot <= slot <= each.last_slot for each in ranges):
            yield name


async def _create_owner(mail: AsyncClient, owner: str, grantees: Sequence[str]) -> None:
    await mail.create_account(owner)
    for folder in FOLDERS[1:]:
        await mail.create_mailbox(owner, folder)
    access = AccessList(mail, owner, (await mail.get_account(owner)).incarnation, SharingPolicy())
    for grantee in grantees:
        await access.change("", grantee, "lrs")


def _time_lists(imap: RawImapClient, owners: int) -> list[str]:
    """Repeat LIST, and return the first and the median latency. Every response must be complete."""
    times_ms: list[float] = []
    while len(times_ms) < REPEATS and sum(times_ms) < 1000 * ROW_S:
        start_s = time.perf_counter()
        lines = imap.run_command(_LIST).splitlines()
        times_ms.append(1000 * (time.perf_counter() - start_s))
        if (listed := sum(b"@example.org/" in each for each in lines)) != owners * len(FOLDERS):
            raise ValueError(f"LIST has returned {listed} mailboxes of {owners} owners")
    return [f"{each:,.1f}" for each in (times_ms[0], percentile(times_ms, 0.5))]


async def _wait_for_leaders(cluster: LocalCluster, shards: Sequence[int], lost: set[int]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while {None, *lost} & set(map((await cluster.leaders()).get, shards)):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def _table(count: int) -> list[str]:
    async with local_cluster(NODES, SHARDS, gateway=True) as cluster:
        address, (shard, lost, surviving) = cluster.imap_address, _plan_outage(cluster.map)
        names = _generate_names(cluster.map, surviving)
        users = {owners: next(names) for owners in sorted({0, 1, count // 10, count})}
        owners = [next(_generate_names(cluster.map, [shard])), *itertools.islice(names, count - 1)]
        async with cluster.client(deadline_s=DEADLINE_S) as mail:
            await asyncio.gather(*(create_login(mail, each) for each in users.values()))
            creations = (
                partial(_create_owner, mail, owner, [users[size] for size in users if rank < size])
                for rank, owner in enumerate(owners)
            )
            await run_concurrently(creations, 8)
        with ExitStack() as stack:
            clients = {
                size: stack.enter_context(closing(RawImapClient(address, user)))
                for size, user in users.items()
            }
            healthy = {size: _time_lists(imap, size) for size, imap in clients.items()}
            for node in lost:
                cluster.kill(node)
            await _wait_for_leaders(cluster, surviving, lost)
            rows = [
                [str(size), *healthy[size], *_time_lists(imap, size)]
                for size, imap in clients.items()
            ]
    headings = ("owners", "first LIST, ms", "p50, ms", "shard down: first LIST, ms", "p50, ms")
    return figures.table(headings, rows)


def main(arguments: Sequence[str]) -> int:
    return measure.run("imap-shared-lists", _table, OWNERS, arguments)
