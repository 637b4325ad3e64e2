"""Tests where the replay of an archived log ends, and which base backup it starts from."""

from __future__ import annotations

from contextlib import closing

import pytest

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard, delivery
from mailraft.cluster.backup.format.archive import ArchivePosition, LogArchive
from mailraft.cluster.backup.format.catalog import record_backups
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import format_head_name
from mailraft.cluster.backup.format.store import DirectoryStore, NotStoredError
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.archived_log import LogAfterBackup
from mailraft.cluster.backup.restoring.base_backups import BaseBackups, NotArchivedError
from mailraft.cluster.backup.restoring.replay import reconstruct_shard, truncate_entry
from mailraft.cluster.backup.restoring.shortfall import PARTIAL_HINT
from mailraft.cluster.backup.time_format import format_time
from mailraft.internal.v1.command_pb2 import Command, CommandBatch
from mailraft.node.common.interfaces import Configuration, Entry, EntryKind
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.node.consensus.messages import entry_to_wire
from mailraft.node.engine.records import encode_configuration


@pytest.fixture
def shard(tmp_path):
    """Yield a shard with a store and a log archive, whose first backup has an empty account."""
    with closing(BackedUpShard(tmp_path / "shard")) as shard:
        shard.store = DirectoryStore(tmp_path / "store", create=True)
        shard.log = LogArchive(shard.store, CLUSTER)
        shard.create("alice")
        shard.first = shard.backup(shard.store, "b-1", begun_ms=1)
        yield shard


def deliver_and_archive(shard, at_ms):
    """Deliver a message, archive it 5 ms later, and return the name of its segment."""
    shard.deliver("alice", b"%d" % at_ms, at_ms)
    shard.archive(shard.log, shard.index - 1, shard.index, at_ms + 5)
    return shard.log.last_name


def replay(shard, at_ms=None, **options):
    """Return the number of messages of alice at a time, and the notes for the operator."""
    at_ms = at_ms and START_MS + at_ms
    with reconstruct_shard(shard.store, CLUSTER, GROUP, at_ms, **options) as restored:
        return len(read_account(restored, "alice").messages), restored.notes


@pytest.mark.parametrize(
    ("entries", "version", "trust", "count", "is_doubtful"),
    [
        ("1:command 2:noop 2:command", 0, False, 3, False),
        ("2:command 2:command", 1, True, 0, False),
        ("2:noop 1:noop", 1, True, 1, False),
        ("2:configuration", 0, True, 0, False),
        ("3:noop", 1, False, 1, False),
        ("3:noop", 0, False, 0, True),
        ("3:noop 4:noop", 0, True, 2, True),
        ("2:forced 2:command 4:noop", 0, False, 3, False),
        ("2:forced 3:forced", 0, True, 1, False),
        ("2:noop 1:forced", 0, True, 1, False),
    ],
)
def test_a_log_ends_at_a_term_of_another_history(
    shard, entries, version, trust, count, is_doubtful
):
    """A term begins with a no-op or a forced configuration. A skipped term may hide a recovery."""
    archived = []
    for index, each in enumerate(entries.split(), shard.index + 1):
        term, name = each.split(":")
        kind = EntryKind[name.replace("forced", "configuration").upper()]
        members = Configuration(FORCED_VERSION if name == "forced" else 2, (1 << 32,))
        payload = encode_configuration(members).SerializeToString()
        archived.append(
            entry_to_wire(
                Entry(index, int(term), kind, payload if kind is EntryKind.CONFIGURATION else b"")
            )
        )
    position = ArchivePosition(archived[-1].index, START_MS + 9, version)
    shard.log.add({GROUP: archived}, {GROUP: position})
    log = LogAfterBackup(shard.store, shard.first, GROUP, trust=trust)
    assert len(list(log)) == count
    is_mixed = count < len(archived)
    assert (log.is_mixed, log.is_doubtful, log.has_gap) == (is_mixed, is_doubtful, False)
    assert ("another history" in log.stop_reason) == is_mixed
    assert log.until_ms == START_MS + (1 if is_mixed else 9)


@pytest.mark.parametrize(
    ("damaged", "cause"),
    [(1, "the log has a gap from entry"), (2, "the end of the log is unknown")],
)
def test_a_damaged_segment_ends_every_kind_of_restore(shard, damaged, cause):
    """The last segment is newer than the head file, so nothing shows what it had."""
    # Segments are named by the real clock, and must follow the start of the backup.
    base = shard.backup(shard.store, "b-1")
    names = [deliver_and_archive(shard, each) for each in (10, 20)]
    head = shard.store.get(format_head_name(CLUSTER))
    names.append(deliver_and_archive(shard, 30))
    shard.store.put(format_head_name(CLUSTER), head)
    shard.store.put(names[damaged], b"damaged")
    log = LogAfterBackup(shard.store, base, GROUP)
    assert (len(list(log)), log.has_gap) == (damaged, True)
    until_ms = 10 * damaged + 5
    assert replay(shard, until_ms) == (damaged, [])
    for goal in ({}, {"backup": "b-1"}, {"before_history": 1}, {"at_ms": until_ms + 1}):
        with pytest.raises(NotArchivedError if "at_ms" in goal else DamagedBackupError) as raised:
            replay(shard, **goal)
        for part in (format_time(START_MS + until_ms), cause, f"because {names[damaged]} is dam"):
            assert part in str(raised.value)
        assert raised.value.hint == PARTIAL_HINT
        note = f"the restore is partial: {raised.value}"
        assert replay(shard, accept_partial=True, **goal) == (damaged, [note])


def test_a_skipped_part_of_the_log_is_no_damage(shard):
    """The service was too far behind. Only a backup that is selected is then restored."""
    shard.deliver("alice", b"skipped", 10)
    shard.log.add({}, {GROUP: ArchivePosition(shard.index, 0, 1)}, force_segment=True)
    gap = f"the log has a gap from entry {shard.index} to {shard.index}"
    for goal in ({}, {"before_history": 1}):
        with pytest.raises(NotArchivedError, match=f"{gap}$"):
            replay(shard, **goal)
    assert replay(shard, backup="b-1") == (0, [f"the restore of shard 1 ends early: {gap}"])
    shard.backup(shard.store, "b-2", begun_ms=20)
    with pytest.raises(NotArchivedError, match="archived only until") as raised:
        replay(shard, 5)
    assert raised.value.hint.endswith(format_time(START_MS + 10))
    shard.store.delete(shard.backup(shard.store, "b-3", begun_ms=30).shards[0].state[0].name)
    with pytest.raises(NotStoredError, match=f"is missing; .*{gap}"):
        replay(shard)


def test_a_lost_backup_shows_that_the_state_before_a_recovery_is_incomplete(shard):
    """Only the catalog knows that the shard had more mail than the older backup has."""
    shard.deliver("alice", b"unarchived", 10)
    lost = shard.backup(shard.store, "b-2", begun_ms=20)
    record_backups(shard.store, CLUSTER, [lost])
    shard.store.delete(lost.name)
    with pytest.raises(DamagedBackupError, match="b-2 is missing"):
        replay(shard, before_history=1)


def test_the_base_backup_belongs_to_the_history_of_the_time(shard):
    """The first history lasts as long as its log, and the second as long as its backup proves."""
    deliver_and_archive(shard, 10)
    second = shard.backup(shard.store, "b-2", begun_ms=12)
    deliver_and_archive(shard, 20)
    later = []
    for at_ms in (30, 40):
        shard.force()
        shard.deliver("alice", b"after", at_ms)
        later.append(shard.backup(shard.store, f"b-{at_ms}", begun_ms=at_ms + 2))
    bases = BaseBackups([shard.first, second, *later], shard.store, GROUP, ["a note"])
    found = [bases.find_at(START_MS + each).id for each in (9, 10, 25, 30, 32, 40)]
    assert found == ["b-1", "b-2", "b-2", "b-30", "b-30", "b-40"]
    for at_ms, backup, next_ms in ((26, "", 30), (33, "", 40), (0, "b-2", 10)):
        with pytest.raises(NotArchivedError, match=r"of shard 1 from before .*; a note") as raised:
            bases.find_at(START_MS + at_ms, backup)
        assert raised.value.hint.endswith(format_time(START_MS + next_ms))
    assert bases.find_at(START_MS + 40, "b-1") == shard.first
    assert [bases.find_before(each).id for each in (1, 2)] == ["b-2", "b-30"]
    assert [bases.list_fallbacks(each) for each in (second, later[0])] == [[shard.first], []]
    assert [bases.find_next(each) for each in later] == [later[1], None]
    with pytest.raises(NotArchivedError, match="before it lost its majority"):
        BaseBackups(later, shard.store, GROUP).find_before(1)


def test_the_newest_backup_is_used_if_no_older_one_has_a_lost_body(shard):
    """The older backup has the body, but no log leads from it. A selected one is not replaced."""
    shard.deliver("alice", b"lost", 10)
    shard.backup(shard.store, "b-2", begun_ms=12)
    deliver_and_archive(shard, 20)
    [newest] = shard.backup(shard.store, "b-3", begun_ms=30).shards
    shard.store.delete(newest.state[0].name)
    with pytest.raises(NotStoredError):
        replay(shard, backup="b-3")
    assert replay(shard) == (2, [f"{newest.state[0].name} is missing, so the backup b-2 was used"])
    shard.deliver("alice", b"only here", 40)
    [chunk] = shard.backup(shard.store, "b-4", begun_ms=50).shards[0].body_chunks
    shard.store.delete(chunk.name)
    count, [note] = replay(shard)
    assert count == 3
    assert note.startswith("2 bodies that the backup b-4 lacks were taken from other files")
    assert chunk.name in note


def test_a_rewind_counts_from_its_own_time_on(shard):
    """The mail with a future date had arrived before the clock was corrected."""
    deliver_and_archive(shard, 10)
    deliver_and_archive(shard, 10**10)
    rewind = {"rewind_from_ms": START_MS + 10**10}
    shard.execute(Command(time_ms=START_MS + 30, adjust_clock=rewind))
    shard.archive(shard.log, shard.index - 1, shard.index, 35)
    assert [replay(shard, each) for each in (15, 30)] == [(1, []), (2, [])]


def test_a_truncated_entry_has_no_step_of_a_split():
    """Such a step runs after all commands of its entry, including those that are too late."""
    early, late = (delivery("alice", b"x", each) for each in (1, 3))
    split = Command(time_ms=START_MS, split={})
    batch = CommandBatch(commands=[split, early, late])
    entry = Entry(5, 1, EntryKind.COMMAND, batch.SerializeToString(), (b"body",))
    kept = CommandBatch(commands=[early]).SerializeToString()
    truncated, clock_ms = truncate_entry(entry, 0, START_MS + 2)
    assert (truncated.payload, truncated.bodies, clock_ms) == (kept, entry.bodies, START_MS + 1)
    assert truncate_entry(entry, 0, START_MS)[0] is None
    assert truncate_entry(entry, START_MS + 4, START_MS + 3)[0] is None
    assert truncate_entry(entry, 0, START_MS + 3) == (entry, START_MS + 3)
