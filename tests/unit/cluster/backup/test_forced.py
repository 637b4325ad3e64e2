"""Tests of backups and log archiving across a forced recovery.

The recovery reuses log positions for other mail, and data from one history must never appear in a
restore of the other.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from copy import deepcopy
from functools import partial
from pathlib import Path

import pytest

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard, ShardNodes
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.forced_marks import describe_abandoned, write_forced_marks
from mailraft.cluster.backup.format.manifest import BackupManifest, list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.schedule import BackupSchedule
from mailraft.cluster.backup.stream import BEGIN, FORCED, LogArchiver
from mailraft.cluster.backup.verify import verify
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.wire import errors

OLD, NEW = list(range(1, 9)), [1, 2, 3, 4, 5, *range(101, 109)]


def build_message(number: int) -> bytes:
    """Return a message that is unique in both content and size."""
    return b"Subject: %d\r\n\r\n" % number + random.Random(number).randbytes(600 + number)


class RecoveryScenario:
    """A forced recovery scenario: eight messages are archived, but the survivor has only five."""

    def __init__(self, directory: Path) -> None:
        self.store = DirectoryStore(directory / "store", create=True)
        self.old, self.new = BackedUpShard(directory / "old"), BackedUpShard(directory / "new")
        self.nodes = ShardNodes(self.old)
        self.reasons: list[str] = []
        self.now_ms = 0

    async def take_backup(self) -> BackupManifest:
        """Take an incremental backup on top of the previous one."""
        manifests = list_backups(self.store, CLUSTER)
        name = f"b-{len(manifests) + 1}"
        shard, parent = self.nodes.shard, manifests[-1] if manifests else None
        return shard.backup(self.store, name, parent, begun_ms=self.now_ms)

    async def stream(self) -> LogArchiver:
        """Start a log archiver, which resumes if the store already has an archive."""
        reported = self.reasons
        stream = LogArchiver(
            self.nodes,  # type: ignore[arg-type]  # a partial fake
            self.store,
            self.take_backup,
            on_backup=lambda _, reason: reported.append(reason),
            segment_s=0,
        )
        await stream.begin()
        return stream

    def deliver(self, *numbers: int) -> None:
        """Deliver the numbered messages, each at the millisecond that equals its number."""
        for number in numbers:
            self.nodes.shard.deliver("alice", build_message(number), number)
            self.now_ms = self.nodes.now_ms = number

    def force(self) -> None:
        """Force the replica that has only five of the eight messages to continue alone."""
        self.new.append_and_apply(self.old.entries[:6])
        self.new.force()
        self.nodes.shard = self.new


@pytest.fixture
def scenario(tmp_path: Path) -> Iterator[RecoveryScenario]:
    """Yield the scenario before its forced recovery, which the test triggers."""
    created = RecoveryScenario(tmp_path)
    yield created
    created.old.close()
    created.new.close()


def restore_subjects(
    store: DirectoryStore, scratch: Path, at_ms: int | None = None, backup: str = ""
) -> list[int]:
    """Restore the shard to a time and return the subjects of alice's hash-verified messages."""
    restore_ms = None if at_ms is None else START_MS + at_ms
    with reconstruct_shard(
        store, CLUSTER, GROUP, restore_ms, backup=backup, scratch_directory=scratch
    ) as restored:
        account = read_account(restored, "alice")
        assert account is not None
        raws = [account.read_raw(each) for each in account.messages]
        return [int(raw.split(b"\r\n")[0].split()[1]) for raw in raws]


@pytest.mark.slow
@pytest.mark.parametrize("stopped", [False, True], ids=["streaming", "stopped during the recovery"])
async def test_a_stream_keeps_both_histories(
    scenario: RecoveryScenario, tmp_path: Path, stopped: bool
) -> None:
    """A time before the recovery restores the old history, and a time after it the new one."""
    scenario.old.create("alice")
    scenario.deliver(1, 2, 3)
    stream = await scenario.stream()
    scenario.deliver(*range(4, 9))
    await stream.step()
    await scenario.take_backup()
    scenario.force()
    scenario.now_ms = scenario.nodes.now_ms = 100
    if stopped:
        stream.flush()
        scenario.deliver(101, 102)
        stream = await scenario.stream()
        await stream.step()
        scenario.deliver(*range(103, 109))
    else:
        await stream.step()
        scenario.deliver(101)
        await stream.step()
        scenario.deliver(*range(102, 109))
    await stream.step()
    assert scenario.reasons == [BEGIN, FORCED]
    for number in (3, 6, 8):
        assert restore_subjects(scenario.store, tmp_path, number) == list(range(1, number + 1))
    for number in (102, 105):
        assert restore_subjects(scenario.store, tmp_path, number) == [
            *range(1, 6),
            *range(101, number + 1),
        ]
    assert restore_subjects(scenario.store, tmp_path) == NEW
    assert restore_subjects(scenario.store, tmp_path, backup="b-2") == OLD
    with reconstruct_shard(
        scenario.store, CLUSTER, GROUP, None, before_history=1, scratch_directory=tmp_path
    ) as restored:
        assert (restored.position[0], restored.clock_ms) == (scenario.old.index, START_MS + 8)
    if stopped:
        with pytest.raises(NotArchivedError, match="after its forced recovery") as raised:
            restore_subjects(scenario.store, tmp_path, 101)
        assert raised.value.hint == "the next time that can be restored is 2027-01-15T08:00:00.102Z"
    assert verify(scenario.store, CLUSTER).problems == []
    # The older kept backup has an index that the new history reuses.
    prune(scenario.store, CLUSTER, 2)
    if not stopped:
        assert restore_subjects(scenario.store, tmp_path, 101) == [*range(1, 6), 101]
    prune(scenario.store, CLUSTER, 1)
    assert restore_subjects(scenario.store, tmp_path) == NEW
    assert restore_subjects(scenario.store, tmp_path, 105) == [*range(1, 6), *range(101, 106)]


async def test_a_forced_shard_is_reported_until_a_backup_succeeds(
    scenario: RecoveryScenario,
) -> None:
    """The progress report, the verification and a restore say that new mail has no backup."""

    async def fail_backup() -> BackupManifest:
        raise errors.UnavailableError("the shard has no quorum")

    scenario.old.create("alice")
    scenario.deliver(*OLD)
    stream = await scenario.stream()
    reports = []
    stream.on_progress = reports.append
    stream.take_backup = fail_backup
    scenario.force()
    await stream.step()
    assert list(reports[-1].failed) == [GROUP]
    result = verify(scenario.store, CLUSTER)
    assert (result.status, result.incomplete) == ("INCOMPLETE", [describe_abandoned(GROUP)])
    for options, notes in (({}, result.incomplete), ({"before_history": 1}, [])):
        with reconstruct_shard(scenario.store, CLUSTER, GROUP, None, **options) as restored:
            assert restored.notes == notes
    stream.take_backup = partial(create, scenario.nodes, scenario.store)
    await stream.step()
    await stream.step()
    assert reports[-1].failed == {}
    assert not list(scenario.store.list(f"clusters/{CLUSTER}/forced/"))
    write_forced_marks(scenario.store, CLUSTER, {GROUP: 1})  # The service may be late with it.
    result = verify(scenario.store, CLUSTER)
    assert result.status == "OK"
    [warning] = result.warnings
    assert warning.startswith("the archive of s1 has a gap from ")
    with reconstruct_shard(scenario.store, CLUSTER, GROUP, None, backup="b-1") as restored:
        [note] = restored.notes
    assert note.startswith("the restore of shard 1 ends early: ")


async def test_a_failed_backup_marks_a_forced_recovery(
    scenario: RecoveryScenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the service, the cluster map is the only evidence of the recovery."""

    def fail_read(*_: object) -> None:
        raise errors.UnavailableError("the shard has no quorum")

    monkeypatch.setattr("mailraft.cluster.backup.create.RETRY_DELAY_S", 0)
    scenario.old.create("alice")
    await scenario.take_backup()
    scenario.nodes.read_shard = fail_read
    scenario.nodes.map = deepcopy(scenario.nodes.map)
    shard = scenario.nodes.map.shards.add(id=GROUP)
    for version, status in ((2, "OK"), (FORCED_VERSION, "INCOMPLETE")):
        shard.configuration_version = version
        with pytest.raises(errors.UnavailableError):
            await create(scenario.nodes, scenario.store)
        assert verify(scenario.store, CLUSTER).status == status


async def test_a_lost_body_does_not_stop_the_archive_after_a_recovery(
    scenario: RecoveryScenario, tmp_path: Path
) -> None:
    """New mail is archived, and the abandoned history supplies the body, also after a prune."""
    scenario.old.create("alice")
    scenario.deliver(*OLD)
    stream = await scenario.stream()
    stream.take_backup = partial(create, scenario.nodes, scenario.store, allow_incomplete=True)
    stream.schedule = BackupSchedule(keep=1)
    scenario.force()
    scenario.new.lose_body(scenario.old.entries[2].index)
    await stream.step()
    scenario.deliver(*NEW[5:])
    await stream.step()
    assert [each.omitted_bodies for each in list_backups(scenario.store)] == [0, 1]
    assert restore_subjects(scenario.store, tmp_path) == NEW


def test_backups_with_equal_times_are_ordered_by_log_position(
    scenario: RecoveryScenario, tmp_path: Path
) -> None:
    """Backups with the same start time are ordered by log position, not by their random IDs."""
    scenario.old.create("alice")
    scenario.deliver(*OLD)
    scenario.old.backup(scenario.store, "b-z", begun_ms=100)
    scenario.force()
    scenario.new.backup(scenario.store, "b-a", begun_ms=100)
    assert restore_subjects(scenario.store, tmp_path) == NEW[:5]


@pytest.mark.slow
async def test_an_incremental_backup_reuses_no_body_of_another_history(
    scenario: RecoveryScenario, tmp_path: Path
) -> None:
    """The first backup after a forced recovery reads all bodies, and the next is incremental
    again.
    """
    scenario.old.create("alice")
    scenario.deliver(*OLD)
    await scenario.take_backup()
    scenario.force()
    scenario.deliver(*range(101, 108))
    full = await scenario.take_backup()
    scenario.deliver(108)
    incremental = await scenario.take_backup()
    assert incremental.new_bytes < full.new_bytes / 2
    assert restore_subjects(scenario.store, tmp_path, backup="b-1") == OLD
    assert restore_subjects(scenario.store, tmp_path, backup="b-2") == NEW[:-1]
    assert restore_subjects(scenario.store, tmp_path, backup="b-3") == NEW
    assert verify(scenario.store, CLUSTER).problems == []
