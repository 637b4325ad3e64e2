"""Compare a cluster that has deleted many accounts with one that has deleted none.

Both have three nodes, with TLS and fsync, and the same live accounts. Each round measures one of
them while the processes of the other are suspended. One sender delivers without a pause, for three
periods of the nodes' most frequent scan, and the longest delivery counts. The time of
`mailraft account list` includes the start of the command, so that of its call is shown too.

Deleting all accounts through the API would take about an hour. By default, only some are deleted
in that way. The others get copies of their tombstones while the nodes are stopped, as recent
deletions. The copies lack the stored responses and the maintenance tasks, which expire.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil  # type: ignore[import-untyped]

from bench import figures, harness, pairing
from mailraft.client.ids import RequestIdGenerator
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.internal.v1.record_pb2 import AccountTombstone
from mailraft.node.engine import keys
from mailraft.node.engine.store import NodeStore
from mailraft.v1 import cluster_pb2
from mailraft.wire.errors import CommitUnknownError, OverloadedError
from mailraft.wire.slots import compute_slot

LIVE_ACCOUNTS = [f"user-{number}@example.org" for number in range(20)]
DELETED_ACCOUNT = "ticket-{}@example.org"
MESSAGE = b"Subject: hello\r\n\r\n" + b"a line of text\r\n" * 100
CHURN_TASKS = 200
OVERLOAD_PAUSE_S = 1.0
PROGRESS_ACCOUNTS = 25_000
LISTS = 9
DEADLINE_S = 60.0
RATIO_AIM = 1.5
QUICK_SIZES = (2_000, 500, 1, 1.0)
HEADS = ("cluster", "longest delivery ms", "`account list` ms", "its call ms")

_request_ids = RequestIdGenerator()


class Delays(NamedTuple):
    """The result of one round in one cluster."""

    longest_delivery_ms: float
    list_command_ms: float
    list_call_ms: float


@contextmanager
def suspend(cluster: LocalCluster) -> Iterator[None]:
    """Keep the background work of a cluster from slowing the other one down."""
    processes = [psutil.Process(each.pid) for each in cluster.children()]
    for process in processes:
        process.suspend()
    try:
        yield
    finally:
        for process in processes:
            process.resume()


async def repeat_while_overloaded(call: Callable[..., Awaitable[object]], account: str) -> None:
    request_id = _request_ids.next()
    while True:
        try:
            await call(account, request_id=request_id)
        except OverloadedError, CommitUnknownError:
            await asyncio.sleep(OVERLOAD_PAUSE_S)
        else:
            return


async def populate(cluster: LocalCluster, deleted_accounts: int) -> None:
    numbers = iter(range(deleted_accounts))
    start_s = time.monotonic()
    async with cluster.client(deadline_s=DEADLINE_S) as client:

        async def churn() -> None:
            for number in numbers:
                account = DELETED_ACCOUNT.format(number)
                await repeat_while_overloaded(client.create_account, account)
                await repeat_while_overloaded(client.delete_account, account)
                if number and not number % PROGRESS_ACCOUNTS:
                    print(f"{number:,} accounts in {time.monotonic() - start_s:.0f} s", flush=True)

        for account in LIVE_ACCOUNTS:
            await client.create_account(account)
        await asyncio.gather(*(churn() for _ in range(CHURN_TASKS)))


def copy_tombstones(cluster: LocalCluster, node: int, numbers: range) -> None:
    """Add the rows of further deleted accounts to the store of a stopped node."""
    shards = [part.shard for part in cluster.map.slots for _ in _list_slots(part)]
    directory = cluster.data_folder(node)
    with closing(NodeStore.open(directory, cluster_id=cluster.map.cluster_id, node=node)) as store:
        # This account was deleted first, so every replica has archived its tombstone.
        slot, prefix = _locate(0)
        stored = store.view(shards[slot]).get(keys.archived_tombstone(prefix))
        assert stored is not None, "the first deleted account is not in the archive"
        time_ms = AccountTombstone.FromString(stored).deleted_ms
        rows: dict[int, list[tuple[bytes, bytes]]] = defaultdict(list)
        for slot, prefix in map(_locate, numbers):
            rows[shards[slot]].append((keys.archived_tombstone(prefix), stored))
            rows[shards[slot]].append((keys.recent_deletion(time_ms, prefix), b""))
        for shard, copies in rows.items():
            store.load_rows(shard, keys.STATE, copies)
        store.flush()


def _list_slots(part: cluster_pb2.SlotRange) -> range:
    return range(part.first_slot, part.last_slot + 1)


def _locate(number: int) -> tuple[int, bytes]:
    account = DELETED_ACCOUNT.format(number)
    slot = compute_slot(account)
    return slot, keys.account_prefix(slot, account.encode())


def time_list_command_ms(cluster: LocalCluster) -> float:
    program = Path(sys.executable).with_name("mailraft")
    connection = [f"--server={cluster.router_address}", f"--certs={cluster.certs_folder}"]
    start_s = time.perf_counter()
    subprocess.run([program, "account", "list", *connection], check=True, capture_output=True)
    return 1000 * (time.perf_counter() - start_s)


async def measure(cluster: LocalCluster, duration_s: float) -> Delays:
    await cluster.wait_ready(harness.READY_DEADLINE_S)
    async with cluster.client(deadline_s=DEADLINE_S) as client:
        recipients = itertools.cycle(LIVE_ACCOUNTS)

        async def time_deliveries_ms(duration_s: float) -> list[float]:
            times_ms = []
            end_s = time.perf_counter() + duration_s
            while (start_s := time.perf_counter()) < end_s:
                await client.deliver(MESSAGE, to=[next(recipients)])
                times_ms.append(1000 * (time.perf_counter() - start_s))
            return times_ms

        async def time_list_call_ms() -> float:
            start_s = time.perf_counter()
            listed = [each async for each in client.list_accounts(exclude_internal=True)]
            assert len(listed) == len(LIVE_ACCOUNTS), f"{len(listed)} accounts are listed"
            return 1000 * (time.perf_counter() - start_s)

        # A cluster that was suspended elects leaders first.
        await time_deliveries_ms(duration_s / 9)
        deliveries_ms = await time_deliveries_ms(duration_s)
        calls_ms = [await time_list_call_ms() for _ in range(LISTS)]
    commands_ms = [time_list_command_ms(cluster) for _ in range(LISTS)]
    return Delays(max(deliveries_ms), median(commands_ms), median(calls_ms))


async def compare(
    accounts: int, through_api: int, rounds: int, duration_s: float
) -> dict[str, list[Delays]]:
    async with harness.local_cluster() as empty, harness.local_cluster() as aged:
        await populate(empty, 0)
        await populate(aged, through_api)
        if through_api < accounts:
            await asyncio.gather(empty.stop(), aged.stop())
            for node in aged.nodes:
                copy_tombstones(aged, node, range(through_api, accounts))
            for cluster in (empty, aged):
                await cluster.launch()
                await cluster.wait_ready(harness.READY_DEADLINE_S)
        print(f"{accounts:,} deleted accounts, {through_api:,} of them through the API", flush=True)
        pairs = {"aged": (aged, empty), "empty": (empty, aged)}
        delays: dict[str, list[Delays]] = {name: [] for name in pairs}
        for number in range(rounds):
            for name in pairing.order_for_round(pairs, number):
                measured, other = pairs[name]
                with suspend(other):
                    delays[name].append(await measure(measured, duration_s))
    return delays


def report(delays: dict[str, list[Delays]]) -> None:
    rows = [
        [name, *(f"{value:.1f}" for value in each)]
        for name, rounds in delays.items()
        for each in rounds
    ]
    print("", *figures.table(HEADS, rows), sep="\n")
    for field in Delays._fields:
        aged, empty = ([getattr(each, field) for each in rounds] for rounds in delays.values())
        ratios = pairing.divide(aged, empty)
        verdict = "met" if median(ratios) <= RATIO_AIM else "missed"
        print(f"{field}, aged / empty: {pairing.format_ratio(ratios)}; aim {RATIO_AIM}: {verdict}")


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark and print its report."""
    parser = argparse.ArgumentParser(prog="bench deleted-accounts", description=__doc__)
    parser.add_argument("--accounts", type=int, default=300_000, help="the deleted accounts")
    parser.add_argument("--through-api", type=int, default=3_000, help="those that are not copied")
    parser.add_argument("--rounds", type=pairing.parse_rounds, default=4)
    parser.add_argument("--seconds", type=float, default=45.0, help="the time of the deliveries")
    parser.add_argument("--quick", action="store_true", help="only check that it runs")
    parsed = parser.parse_args(arguments)
    through_api = min(parsed.through_api, parsed.accounts)
    sizes = (parsed.accounts, through_api, parsed.rounds, parsed.seconds)
    report(asyncio.run(compare(*(QUICK_SIZES if parsed.quick else sizes))))
    return 0
