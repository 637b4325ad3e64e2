"""Backups and the archive of a shard whose majority was lost: numbers are given again for other
mail, and nothing of the one history ends up in the other.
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
    """One that no other is like, in size too."""
    return b"Subject: %d\r\n\r\n" % number + random.Random(number).randbytes(600 + number)


class Lost:
    """Eight mails, all archived; the replica that is forced has five of them, and gets others."""

    def __init__(self, folder: Path) -> None:
        self.store = Folder(folder / "store", create=True)
        self.old, self.new = BackedUpShard(folder / "old"), BackedUpShard(folder / "new")
        self.nodes = ShardNodes(self.old)
        self.taken: list[str] = []
        self.now_ms = 0

    async def take(self) -> Manifest:
        """A backup, on the one before."""
        known = backups(self.store, CLUSTER)
        name = f"b-{len(known) + 1}"
        shard, parent = self.nodes.shard, known[-1] if known else None
        return shard.backup(self.store, name, parent, began_ms=self.now_ms)

    async def stream(self) -> Stream:
        """That begins, or goes on."""
        told = self.taken
        stream = Stream(
            self.nodes,  # type: ignore[arg-type]  # as much of it as a stream asks
            self.store,
            self.take,
            took=lambda _, why: told.append(why),
            segment_s=0,
        )
        await stream.begin()
        return stream

    def deliver(self, *numbers: int) -> None:
        """Each at the millisecond of its number."""
        for number in numbers:
            self.nodes.shard.deliver("alice", mail(number), number)
            self.now_ms = self.nodes.now_ms = number

    def force(self) -> None:
        """The replica that had five of eight mails goes on."""
        self.new.take(self.old.entries[:6])
        self.new.force()
        self.nodes.shard = self.new


@pytest.fixture
def lost(tmp_path: Path) -> Iterator[Lost]:
    """Not yet: the test says when."""
    made = Lost(tmp_path)
    yield made
    made.old.close()
    made.new.close()


def subjects(store: Folder, scratch: Path, at_ms: int | None = None, backup: str = "") -> list[int]:
    """Of alice's mail at a time, each proven by its sha256."""
    when = None if at_ms is None else START_MS + at_ms
    with shard_at(store, CLUSTER, GROUP, when, backup=backup, folder=scratch) as then:
        was = account_at(then, "alice")
        assert was is not None
        raws = [was.raw(each) for each in was.messages]
        return [int(raw.split(b"\r\n")[0].split()[1]) for raw in raws]


@pytest.mark.parametrize("stopped", [False, True], ids=["streaming", "stopped meanwhile"])
async def test_a_stream_keeps_both_histories(lost: Lost, tmp_path: Path, stopped: bool) -> None:
    """A time before the loss gives the old one whole, a time after it the new one."""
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
        with pytest.raises(NotArchivedError, match="recovered") as refused:
            subjects(lost.store, tmp_path, 101)
        assert refused.value.hint == "it can be restored again from 2027-01-15T08:00:00.102Z on"
    assert verify(lost.store, CLUSTER).problems == []
    prune(lost.store, CLUSTER, 2)  # the older one of these has the index of a later mail
    if not stopped:
        assert subjects(lost.store, tmp_path, 101) == [*range(1, 6), 101]
    prune(lost.store, CLUSTER, 1)
    assert subjects(lost.store, tmp_path) == NEW
    assert subjects(lost.store, tmp_path, 105) == [*range(1, 6), *range(101, 106)]


def test_backups_of_the_same_time_are_in_the_order_of_the_log(lost: Lost, tmp_path: Path) -> None:
    """Whatever their ids are, which have chance in them."""
    lost.old.create("alice")
    lost.deliver(*OLD)
    lost.old.backup(lost.store, "b-z", began_ms=100)
    lost.force()
    lost.new.backup(lost.store, "b-a", began_ms=100)
    assert subjects(lost.store, tmp_path) == NEW[:5]


async def test_an_incremental_backup_takes_over_no_body_of_another_history(
    lost: Lost, tmp_path: Path
) -> None:
    """The same positions hold other mail. The next one is incremental again."""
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
