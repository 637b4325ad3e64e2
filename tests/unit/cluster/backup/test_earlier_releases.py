"""Tests that backup stores written by earlier releases (tests/data/backups) can be restored.

If a shard had a forced recovery under 0.3.0, the consistent data is restored and the rest is
rejected.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard, ShardNodes
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import BackupManifest, list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.stream import FORCED, LogArchiver
from mailraft.cluster.backup.verify import verify

STORES = Path(__file__).parents[3] / "data" / "backups"
NEW = list(range(101, 109))


def open_store_copy(name: str, directory: Path) -> DirectoryStore:
    """Open a temporary copy of one of the recorded stores."""
    shutil.copytree(STORES / name, directory / "store")
    return DirectoryStore(directory / "store")


def restore_subjects(
    store: DirectoryStore, scratch: Path, at_ms: int | None = None, backup: str = ""
) -> list[int]:
    """Return the subjects of alice's restored messages, with 0 for each damaged body."""
    restore_ms = None if at_ms is None else START_MS + at_ms
    numbers = []
    with reconstruct_shard(
        store, CLUSTER, GROUP, restore_ms, backup=backup, scratch_directory=scratch
    ) as restored:
        account = read_account(restored, "alice")
        assert account is not None
        for each in account.messages:
            try:
                numbers.append(int(account.read_raw(each).split(b"\r\n")[0].split()[1]))
            except DamagedBackupError:
                numbers.append(0)
    return numbers


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.2.0", "0.3.0"])
def test_a_store_of_an_earlier_release_is_read(version: str, tmp_path: Path) -> None:
    """Every backup of an earlier release can be restored, as can the log that follows it."""
    store = open_store_copy(f"{version}/plain", tmp_path)
    assert verify(store, CLUSTER, scratch_directory=tmp_path).problems == []
    everything = [*range(1, 9), *NEW]
    assert restore_subjects(store, tmp_path) == everything
    assert restore_subjects(store, tmp_path, backup="b-1") == everything
    assert restore_subjects(store, tmp_path, 6) == list(range(1, 7))
    assert restore_subjects(store, tmp_path, 106) == everything[:-2]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "kept"), [("forced", 5), ("forced-one", 7)])
def test_two_histories_in_one_store_are_kept_apart(name: str, kept: int, tmp_path: Path) -> None:
    """Times up to the recovery restore correctly.

    Later ones need the next backup, and never yield the body of a lost message.
    """
    store = open_store_copy(f"0.3.0/{name}", tmp_path)
    for at_ms in (3, 6, 8):
        assert restore_subjects(store, tmp_path, at_ms) == list(range(1, at_ms + 1))
    assert restore_subjects(store, tmp_path, backup="b-2") == list(range(1, 9))
    with pytest.raises(NotArchivedError, match="another history") as raised:
        restore_subjects(store, tmp_path, 103)
    assert raised.value.hint == "the next time that can be restored is 2027-01-15T08:00:00.105Z"
    later = restore_subjects(store, tmp_path, 107)
    assert len(later) == kept + 7
    assert set(later) <= {0, *range(1, kept + 1), *NEW}
    problems = verify(store, CLUSTER, scratch_directory=tmp_path).problems
    mixed = [each for each in problems if "continued in another history" in each]
    assert [each.split()[0] for each in mixed] == ["b-2"]
    assert "times up to 2027-01-15T08:00:00.008Z can be restored" in mixed[0]
    assert ("b-3 shard 1: " in "".join(problems)) == (0 in later)


async def test_archiving_resumes_in_an_old_store_with_a_full_backup(tmp_path: Path) -> None:
    """If an old segment records no history and the shard was recovered, archiving takes a new
    backup.
    """
    store = open_store_copy("0.3.0/forced", tmp_path)
    shard = BackedUpShard(tmp_path / "shard")
    shard.create("alice")
    for number in range(1, 16):
        shard.deliver("alice", b"Subject: %d\r\n\r\n" % number, 200 + number)
    shard.force()
    reasons: list[str] = []

    async def take() -> BackupManifest:
        return shard.backup(store, "b-4", list_backups(store, CLUSTER)[-1], begun_ms=300)

    stream = LogArchiver(
        ShardNodes(shard, 300),  # type: ignore[arg-type]  # a partial fake
        store,
        take,
        on_backup=lambda _, reason: reasons.append(reason),
        segment_s=0,
    )
    await stream.begin()
    await stream.step()
    await stream.step()
    assert reasons == [FORCED]
    assert restore_subjects(store, tmp_path) == list(range(1, 16))
    assert restore_subjects(store, tmp_path, 8) == list(range(1, 9))
    prune(store, CLUSTER, 1)
    assert verify(store, CLUSTER, scratch_directory=tmp_path).problems == []
    shard.close()
