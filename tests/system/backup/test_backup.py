"""Backup and restore tests on real clusters under load (`make backup`, docs/backup.md)."""

from __future__ import annotations

import asyncio
import datetime as dt
import random
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import commands
from mailraft.client import AsyncClient
from mailraft.cluster.backup.format.archive import read_head
from mailraft.cluster.backup.format.manifest import find_only_cluster, list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import RestoreTarget, restore_account
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from recorded_account import RecordedAccount, now_ms, read_contents

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(900)]

SEED = 7
ACCOUNTS, SHARDS = 16, 4
PAUSE_S, LONG_PAUSE_S = 0.02, 0.1  # These are the mean pauses between an account's operations.
LOAD_S = 45.0
TIMES = 20
ACKED_MIN, OVERLAPPING_MIN = 1_000, 100  # A smaller run is inconclusive.


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return the directory of the backup store."""
    return tmp_path / "store"


@asynccontextmanager
async def run_workload(
    client: AsyncClient, count: int, pause_s: float
) -> AsyncIterator[list[RecordedAccount]]:
    """Yield accounts that receive random recorded operations while the block runs."""
    rng = random.Random(SEED)
    accounts = [
        RecordedAccount(client, f"user-{number}", random.Random(rng.random()))
        for number in range(count)
    ]
    await asyncio.gather(*(each.create() for each in accounts))
    running = [asyncio.create_task(each.run(pause_s)) for each in accounts]
    try:
        yield accounts
    finally:
        for each in running:
            each.cancel()
        results = await asyncio.gather(*running, return_exceptions=True)
        assert all(isinstance(each, asyncio.CancelledError) for each in results), results


def read_archive_times_ms(directory: Path) -> dict[int, int]:
    """Return the time up to which each shard has been archived."""
    if not directory.is_dir() or not any(directory.glob("clusters/*/head")):
        return {}
    store = DirectoryStore(directory)
    return {
        group: each.time_ms for group, each in read_head(store, find_only_cluster(store)).items()
    }


async def wait_until_archived(directory: Path, time_ms: int) -> None:
    """Wait until every shard has been archived up to the given time."""
    async with asyncio.timeout(60):
        while min(read_archive_times_ms(directory).values(), default=0) < time_ms:  # noqa: ASYNC110  # no event
            await asyncio.sleep(0.2)


async def test_three_nodes_destroyed_and_restored_into_five(
    tmp_path: Path, directory: Path
) -> None:
    """A restore into a new cluster contains every write acknowledged before the recovery point.

    The recovery point advances beyond the last full backup while the cluster is under load.
    """
    options = LocalOptions(nodes=3, shards=SHARDS)
    async with LocalCluster(tmp_path / "three", options) as three:
        await three.wait_ready()
        connection_options = (*commands.build_connection_options(three), "--store", str(directory))
        stream = commands.BackgroundCommand(
            tmp_path / "stream.log", "backup", "stream", *connection_options
        )
        async with (
            three.client(deadline_s=30) as client,
            run_workload(client, ACCOUNTS, PAUSE_S) as accounts,
        ):
            await asyncio.sleep(LOAD_S / 2)
            print("\n" + await commands.run("backup", "create", *connection_options), end="")
            backed_up_ms = now_ms()
            await asyncio.sleep(LOAD_S / 2)
            await wait_until_archived(directory, now_ms())
            assert stream.running, stream.log.read_text()
            stream.kill()
            for node in three.nodes:
                three.kill(node)
            destroyed_ms = now_ms()
    shutil.rmtree(tmp_path / "three")
    acked = sum(len(each.steps) for each in accounts)
    assert acked >= ACKED_MIN, f"inconclusive: only {acked} steps"
    point_ms = min(read_archive_times_ms(directory).values())
    only_in_log = sum(
        backed_up_ms < step.start_ms and step.acked_ms < point_ms
        for each in accounts
        for step in each.steps
    )
    assert only_in_log >= OVERLAPPING_MIN, f"only {only_in_log} steps follow the full backup"
    behind_s = (destroyed_ms - point_ms) / 1000
    print(await commands.run("backup", "verify", "--store", str(directory)), end="")
    async with LocalCluster(tmp_path / "five", LocalOptions(nodes=5, shards=7)) as five:
        await five.wait_ready()
        connection_options = (*commands.build_connection_options(five), "--store", str(directory))
        started_s = time.monotonic()
        print(await commands.run("restore", "cluster", *connection_options), end="")
        took_s = time.monotonic() - started_s
        async with five.client(deadline_s=30) as client:
            for each in accounts:
                now = await read_contents(client, each.account)
                assert now in each.since(point_ms), f"{each.account} lost data"
    print(
        f"acknowledged={acked} recovery_point={behind_s:.1f} s recovery_time={took_s:.1f} s "
        f"({ACCOUNTS} accounts)"
    )


async def test_sigterm_archives_the_buffered_log(tmp_path: Path, directory: Path) -> None:
    """Every write that was acknowledged before the signal is in the store afterwards."""
    async with LocalCluster(tmp_path / "one", LocalOptions(nodes=1, shards=1)) as one:
        await one.wait_ready()
        options = (*commands.build_connection_options(one), "--store", str(directory))
        stream = commands.BackgroundCommand(tmp_path / "stream.log", "backup", "stream", *options)
        try:
            await wait_until_archived(directory, 1)
            async with one.client() as client:
                await client.create_account("late")
            created_ms = now_ms()
            assert await asyncio.to_thread(stream.terminate) == 0, stream.log.read_text()
        finally:
            stream.kill()
    assert read_archive_times_ms(directory)[1] >= created_ms


async def test_an_account_at_twenty_random_times(tmp_path: Path, directory: Path) -> None:
    """A point-in-time restore reproduces the account exactly, both into a copy and in place.

    The restores into copies run while the workload continues.
    """
    async with LocalCluster(tmp_path / "three", LocalOptions(nodes=3, shards=SHARDS)) as three:
        await three.wait_ready()
        connection_options = (*commands.build_connection_options(three), "--store", str(directory))
        stream = commands.BackgroundCommand(
            tmp_path / "stream.log", "backup", "stream", *connection_options
        )
        try:
            async with three.client(deadline_s=30) as client:
                async with run_workload(client, ACCOUNTS // 2, LONG_PAUSE_S) as accounts:
                    await wait_until_archived(directory, now_ms())
                    await asyncio.sleep(LOAD_S / 2)
                    async with BackupNodeClient(three.map, three.credentials("admin")) as nodes:
                        await restore_into_copies(directory, RestoreTarget(client, nodes), accounts)
                await wait_until_archived(directory, now_ms())  # The workload has stopped.
                await restore_in_place(client, accounts[0], connection_options)
        finally:
            stream.kill()


async def restore_into_copies(
    directory: Path, target: RestoreTarget, accounts: list[RecordedAccount]
) -> None:
    """Restore random accounts at random times into new accounts and verify each copy."""
    store, rng = DirectoryStore(directory), random.Random(SEED)
    first_ms = max(shard.clock_ms for shard in list_backups(store)[0].shards)
    before, exact = sum(len(each.steps) for each in accounts), 0
    for number in range(TIMES):
        each, into = rng.choice(accounts), f"then-{number}"
        earliest_ms = max(first_ms, each.steps[0].acked_ms)
        at_ms = rng.randrange(earliest_ms, min(read_archive_times_ms(directory).values()))
        await restore_account(
            store, target.map.cluster_id, target, each.account, at_ms=at_ms, into=into
        )
        allowed = each.get_contents_at(at_ms)
        assert await read_contents(target.client, into) in allowed, f"{each.account} at {at_ms}"
        exact += len(allowed) == 1
    meanwhile = sum(len(each.steps) for each in accounts) - before
    print(
        f"\n{TIMES} restores, {exact} at a time with no step in flight; {meanwhile} concurrent "
        "steps"
    )
    assert exact >= TIMES // 4
    assert meanwhile >= OVERLAPPING_MIN, "inconclusive: too few samples"
    assert before + meanwhile >= ACKED_MIN, f"inconclusive: only {before + meanwhile} steps"


async def restore_in_place(
    client: AsyncClient, recorded: RecordedAccount, connection_options: tuple[str, ...]
) -> None:
    """Restore an account in place to the middle of its history and verify the result.

    The restore is a new change, so MODSEQ and UIDNEXT do not decrease and UIDVALIDITY is unchanged.
    """
    at_ms = recorded.steps[len(recorded.steps) // 2].acked_ms
    before = {mailbox.id: mailbox for mailbox in await client.list_mailboxes(recorded.account)}
    modseq = (await client.get_account(recorded.account)).highest_modseq
    at = dt.datetime.fromtimestamp(at_ms / 1000, dt.UTC).isoformat()
    print(
        await commands.run("restore", "account", recorded.account, "--at", at, *connection_options),
        end="",
    )
    assert await read_contents(client, recorded.account) in recorded.get_contents_at(at_ms)
    assert (await client.get_account(recorded.account)).highest_modseq > modseq
    for mailbox in await client.list_mailboxes(recorded.account):
        assert mailbox.uid_validity == before[mailbox.id].uid_validity
        assert mailbox.uid_next >= before[mailbox.id].uid_next
