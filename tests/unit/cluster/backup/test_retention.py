"""Tests of weekly and monthly retention, and of backups whose host has a wrong clock."""

from __future__ import annotations

import datetime as dt
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest

from backed_up_shard import CLUSTER, BackedUpShard, ShardNodes
from mailraft.cluster.backup.cluster_clock import ClusterClock
from mailraft.cluster.backup.create import create, generate_backup_id
from mailraft.cluster.backup.format.manifest import BackupManifest, ShardBackup, list_backups
from mailraft.cluster.backup.format.store import BackupReservation
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.schedule import BackupSchedule
from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.cluster.backup.stream import LogArchiver
from memory_bucket import MemoryBucket

DAY_MS = 86_400_000
NEW_YEAR_MS = int(dt.datetime(2024, 1, 1, tzinfo=dt.UTC).timestamp() * 1000)  # This is a Monday.


@contextmanager
def shift_clock(days: int) -> Iterator[None]:
    """Stop the wall clock at another date."""
    now_ns = time.time_ns() + days * DAY_MS * 1_000_000
    with mock.patch.multiple(time, time_ns=lambda: now_ns, time=lambda: now_ns / 1e9):
        yield


def keep_backups(days: list[int]) -> list[int]:
    """Take a backup with each date and prune after it. Return the dates of those that remain."""
    store = BucketStore(MemoryBucket({}))
    for index, day in enumerate(days):
        time_ms = NEW_YEAR_MS + day * DAY_MS
        shard = ShardBackup(1, index, 1, "", 0, 0, 0, 0, (), ())
        manifest = BackupManifest(
            generate_backup_id(time_ms), CLUSTER, "0.6.0", time_ms, time_ms, "", 0, shards=(shard,)
        )
        store.put(manifest.name, manifest.encode())
        prune(store, CLUSTER, 2, weekly=2, monthly=2)
    return [(each.began_ms - NEW_YEAR_MS) // DAY_MS for each in list_backups(store)]


def test_the_first_backup_of_each_period_is_kept() -> None:
    """The first of February and of March remain, with two Mondays and the two newest backups."""
    assert keep_backups(list(range(82))) == [31, 60, 70, 77, 80, 81]


@pytest.mark.parametrize("wrong_day", [110, 4000, -4000])
def test_a_wrong_date_displaces_no_long_term_backup(wrong_day: int) -> None:
    """The misdated backup is neither the newest afterwards, nor kept until its date."""
    days = [31, 60, 70, 77, 78, 79, wrong_day, 80, 81, 82]
    kept = keep_backups(days)
    assert [each for each in kept if each != wrong_day] == [31, 60, 70, 77, 81, 82]
    assert wrong_day not in keep_backups([*days, 121, 152, 153, 154])


@pytest.mark.parametrize("days", [365, -365])
async def test_the_schedule_survives_a_wrong_clock(tmp_path: Path, days: int) -> None:
    """A misdated backup does not postpone the next one, and a jump takes no additional one."""
    store = BucketStore(MemoryBucket({}))
    with closing(BackedUpShard(tmp_path)) as shard:
        shard.create("alice")
        nodes = ShardNodes(shard)
        with shift_clock(days):
            misdated = await create(nodes, store)
        service = LogArchiver(
            nodes, store, lambda: create(nodes, store), schedule=BackupSchedule(3600)
        )
        await service.begin()
        await service.step()
        with shift_clock(2 * days):
            await service.step()
    first, second = list_backups(store)
    assert first == misdated
    assert second.id > first.id


def test_a_killed_backup_with_a_future_date_blocks_nothing() -> None:
    """Neither its lease nor its reservation lasts until that date."""
    objects: dict[str, bytes] = {}
    killed = BucketStore(MemoryBucket(objects))
    reservation = BackupReservation(f"clusters/{CLUSTER}/backups/b-1", "0" * 16)
    with shift_clock(365), killed.lock(), killed.reserve(reservation):
        store = BucketStore(MemoryBucket(dict(objects)))
    with store.lock():
        assert not store.collect_reservations()


@pytest.mark.parametrize(
    ("node_days", "host_days"), [([0], 9), ([0, 9], 0), ([-9, 0], 0), ([0, 0, 9], 9)]
)
def test_one_wrong_clock_dates_no_backup(node_days: list[int], host_days: int) -> None:
    """The majority of the nodes decides, and the backup host only breaks a tie."""
    now_ms = time.time_ns() // 1_000_000
    clock = ClusterClock()
    with shift_clock(host_days):
        clock.observe(now_ms + each * DAY_MS for each in node_days)
        assert round((clock.now_ms() - now_ms) / DAY_MS) == 0
