"""Tests of backups and log archiving across a forced recovery.

The recovery reuses log positions for other mail, and data from one history must never appear in a
restore of the other.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard, ShardNodes
from mailraft.cluster.backup.format.manifest import Manifest, backups
from mailraft.cluster.backup.format.store import Folder
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.account import account_at
from mailraft.cluster.backup.restoring.bases import NotArchivedError
from mailraft.cluster.backup.restoring.replay import shard_at
from mailraft.cluster.backup.stream import BEGIN, FORCED, Stream
from mailraft.cluster.backup.verify import verify

OLD, NEW = list(range(1, 9)), [1, 2, 3, 4, 5, *range(101, 109)]


def mail(number: int) -> bytes:
    """Return a message that is unique in both content and size."""
    return b"Subject: %d\r\n\r\n" % number + random.Random(number).randbytes(600 + number)


class Lost:
    """A forced recovery scenario: eight messages are archived, but the survivor has only five."""

    def __init__(self, folder: Path) -> None:
        self.store = Folder(folder / "store", create=True)
        self.old, self.new = BackedUpShard(folder / "old"), BackedUpShard(folder / "new")
        self.nodes = ShardNodes(self.old)
        self.taken: list[str] = []
        self.now_ms = 0

    async def take(self) -> Manifest:
        """Take an incremental backup on top of the previous one."""
        known = backups(self.store, CLUSTER)
        name = f"b-{len(known) + 1}"
        shard, parent = self.nodes.shard, known[-1] if known else None
        return shard.backup(self.store, name, parent, began_ms=self.now_ms)

    async def stream(self) -> Stream:
        """Start a log archiver, which resumes if the store already has an archive."""
        told = self.taken
        stream = Stream(
            self.nodes,  # type: ignore[arg-type]  # a partial fake
            self.store,
            self.take,
            took=lambda _, why: told.append(why),
            segment_s=0,
        )
        await stream.begin()
        return stream

    def deliver(self, *numbers: int) -> None:
        """Deliver the numbered messages, each at the millisecond that equals its number."""
        for number in numbers:
            self.nodes.shard.deliver("alice", mail(number), number)
            self.now_ms = self.nodes.now_ms = number

    def force(self) -> None:
        """Force the replica that has only five of the eight messages to continue alone."""
        self.new.take(self.old.entries[:6])
        self.new.force()
        self.nodes.shard = self.new


@pytest.fixture
def lost(tmp_path: Path) -> Iterator[Lost]:
    """Yield the scenario before its forced recovery, which the test triggers."""
    made = Lost(tmp_path)
    yield made
    made.old.close()
    made.new.close()


def subjects(store: Folder, scratch: Path, at_ms: int | None = None, backup: str = "") -> list[int]:
    """Restore the shard to a time and return the subjects of alice's hash-verified messages."""
    when = None if at_ms is None else START_MS + at_ms
    with shard_at(store, CLUSTER, GROUP, when, backup=backup, folder=scratch) as then:
        was = account_at(then, "alice")
        assert was is not None
        raws = [was.raw(each) for each in was.messages]
        return [int(raw.split(b"\r\n")[0].split()[1]) for raw in raws]


@pytest.mark.parametrize("stopped", [False, True], ids=["streaming", "stopped during the recovery"])
async def test_a_stream_keeps_both_histories(lost: Lost, tmp_path: Path, stopped: bool) -> None:
    """A time before the recovery restores the old history, and a time after it the new one."""
    lost.old.create("alice")
    lost.deliver(1, 2, 3)
    stream = await lost.stream()
    lost.deliver(*range(4, 9))
    await stream.step()
    await lost.take()
    lost.force()
    lost.now_ms = lost.nodes.now_ms = 100
    if stopped:
        stream.finish()
        lost.deliver(101, 102)
        stream = await lost.stream()
        await stream.step()
        lost.deliver(*range(103, 109))
    else:
        await stream.step()
        lost.deliver(101)
        await stream.step()
        lost.deliver(*range(102, 109))
    await stream.step()
    assert lost.taken == [BEGIN, FORCED]
    for number in (3, 6, 8):
        assert subjects(lost.store, tmp_path, number) == list(range(1, number + 1))
    for number in (102, 105):
        assert subjects(lost.store, tmp_path, number) == [*range(1, 6), *range(101, number + 1)]
    assert subjects(lost.store, tmp_path) == NEW
    assert subjects(lost.store, tmp_path, backup="b-2") == OLD
    with shard_at(lost.store, CLUSTER, GROUP, None, before_history=1, folder=tmp_path) as then:
        assert (then.position[0], then.clock_ms) == (lost.old.index, START_MS + 8)
    if stopped:
        with pytest.raises(NotArchivedError, match="after its forced recovery") as refused:
            subjects(lost.store, tmp_path, 101)
        assert (
            refused.value.hint == "the next time that can be restored is 2027-01-15T08:00:00.102Z"
        )
    assert verify(lost.store, CLUSTER).problems == []
    prune(lost.store, CLUSTER, 2)  # The older kept backup has an index that the new history reuses.
    if not stopped:
        assert subjects(lost.store, tmp_path, 101) == [*range(1, 6), 101]
    prune(lost.store, CLUSTER, 1)
    assert subjects(lost.store, tmp_path) == NEW
    assert subjects(lost.store, tmp_path, 105) == [*range(1, 6), *range(101, 106)]


def test_backups_with_equal_times_are_ordered_by_log_position(lost: Lost, tmp_path: Path) -> None:
    """Backups with the same start time are ordered by log position, not by their random IDs."""
    lost.old.create("alice")
    lost.deliver(*OLD)
    lost.old.backup(lost.store, "b-z", began_ms=100)
    lost.force()
    lost.new.backup(lost.store, "b-a", began_ms=100)
    assert subjects(lost.store, tmp_path) == NEW[:5]


async def test_an_incremental_backup_reuses_no_body_of_another_history(
    lost: Lost, tmp_path: Path
) -> None:
    """The first backup after a forced recovery reads all bodies, and the next is incremental
    again.
    """
    lost.old.create("alice")
    lost.deliver(*OLD)
    await lost.take()
    lost.force()
    lost.deliver(*range(101, 108))
    whole = await lost.take()
    lost.deliver(108)
    more = await lost.take()
    assert more.new_bytes < whole.new_bytes / 2
    assert subjects(lost.store, tmp_path, backup="b-1") == OLD
    assert subjects(lost.store, tmp_path, backup="b-2") == NEW[:-1]
    assert subjects(lost.store, tmp_path, backup="b-3") == NEW
    assert verify(lost.store, CLUSTER).problems == []
