"""Tests of encrypted backup stores and of the commands that manage their keys."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from backed_up_shard import CLUSTER, GROUP, BackedUpShard, take_backup
from golden_samples import GOLDEN_DIRECTORY
from mailraft.cluster.backup.format.archive import LogArchive
from mailraft.cluster.backup.format.envelope import BackupKeyError, DamagedBackupError
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.format.store import ENCRYPTION_MARKER, BackupStore, DirectoryStore
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.stores.key_file import add_key, create_key_file, load_keys
from mailraft.cluster.backup.stores.opening import open_backup_store, open_for_dry_run
from mailraft.cluster.cli.backup.backup import app
from mailraft.node.cold.access import ColdAccess, ColdAccessError, ColdOptions
from mailraft.objects.encryption import KeyRing

MESSAGES = [b"Subject: first\r\n\r\n", b"Subject: second\r\n\r\n"]


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[BackedUpShard]:
    """Yield a shard with an account."""
    shard = BackedUpShard(tmp_path / "engine")
    shard.create("alice")
    yield shard
    shard.close()


@pytest.fixture
def store(shard: BackedUpShard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BackupStore:
    """Return the encrypted store ./store with the key ./key, which has two backups and a log."""
    monkeypatch.chdir(tmp_path)
    create_key_file(Path("key"))
    store = open_backup_store("store", Path("key"), create=True)
    for message in MESSAGES:
        take_backup(shard, store)
        shard.deliver("alice", message)
    shard.archive(LogArchive(store, CLUSTER), shard.index - 2, shard.index, 0)
    return store


def run(command: str) -> Result:
    """Run a `mailraft backup` command in this process."""
    return CliRunner().invoke(app, command.split())


def read_files() -> dict[Path, bytes]:
    """Return the contents of all files in the store."""
    return {path: path.read_bytes() for path in Path("store").rglob("*") if path.is_file()}


def restore_messages(store: BackupStore) -> list[bytes]:
    """Restore the messages of alice."""
    with reconstruct_shard(store, CLUSTER, GROUP, None) as restored:
        account = read_account(restored, "alice")
        return [account.read_raw(each) for each in account.messages]


def test_files_and_names_reveal_nothing(store: BackupStore) -> None:
    """An encrypted store is restored with its key, and shows no plaintext or hash of plaintext."""
    visible = b"".join(bytes(path) + data for path, data in read_files().items())
    hashes = [each.sha256.encode() for one in list_backups(store) for each in one.chunks()]
    assert not [each for each in (b"alice", b"Subject", b"sha256", *hashes) if each in visible]
    assert restore_messages(store) == MESSAGES


@pytest.mark.parametrize("sample", sorted(GOLDEN_DIRECTORY.glob("*/encrypted-backup")), ids=str)
def test_the_golden_sample_is_restored(sample: Path) -> None:
    """The encrypted store that each version wrote stays readable."""
    assert restore_messages(open_backup_store(str(sample / "store"), sample / "keys")) == MESSAGES


@pytest.mark.parametrize("has_marker", [True, False])
@pytest.mark.usefixtures("store")
def test_a_missing_or_wrong_key_is_named(has_marker: bool) -> None:
    """Without the right key, no command reports damage, deletes a file or adds one."""
    if not has_marker:
        Path("store", ENCRYPTION_MARKER).unlink()
    create_key_file(Path("other"))
    Path("broken").write_bytes(Path("key").read_bytes()[:-9] + b"AAAAAAA=\n")
    before = read_files()
    for key_file, cause in (
        (None, "is encrypted, but no key was given"),
        ("other", f"the key {load_keys(Path('key')).current.id}, which is not in other"),
        ("absent", "cannot read the key file absent"),
        ("broken", "broken is not a valid key file: line 3"),
    ):
        for command in ("list", "verify", "prune --keep 1", "prune --keep 1 --of another"):
            result = run(f"{command} --store store" + f" --key-file {key_file}" * bool(key_file))
            assert (result.exit_code, cause in result.stderr) == (2, True), result.output
            assert "DAMAGED" not in result.output
        with pytest.raises(BackupKeyError, match=cause):
            open_backup_store("store", key_file and Path(key_file), create=True)
        with pytest.raises(BackupKeyError, match=cause):
            open_for_dry_run("store", key_file and Path(key_file))
    assert read_files() == before


def test_plaintext_and_renamed_files_are_rejected(store: BackupStore) -> None:
    """A file that was not encrypted under its name with the store's key is damage."""
    first, second = list_backups(store)
    Path("store", first.name).write_bytes(first.encode())
    with pytest.raises(DamagedBackupError, match="it is not encrypted"):
        store.get(first.name)
    shutil.copy(Path("store", second.name), Path("store", first.name))
    with pytest.raises(DamagedBackupError, match="renamed"):
        store.get(first.name)
    before = read_files()
    assert "BACKUP_DAMAGED" in run("prune --keep 1 --store store --key-file key").stderr
    assert read_files() == before


@pytest.mark.usefixtures("store")
def test_a_damaged_marker_does_not_prevent_a_restore() -> None:
    """Reading needs only the files of the backup."""
    Path("store", ENCRYPTION_MARKER).write_bytes(b"")
    assert restore_messages(open_backup_store("store", Path("key"))) == MESSAGES


def test_an_unencrypted_store_keeps_its_format(shard: BackedUpShard, tmp_path: Path) -> None:
    """An unencrypted directory has nothing that 0.4.0 cannot read, and does not accept a key."""
    manifest = take_backup(shard, open_backup_store(str(tmp_path / "plain"), None, create=True))
    assert b'"file"' not in manifest.encode()
    names = {name for name, _ in DirectoryStore(tmp_path / "plain").list("")}
    hashes = [each.sha256 for each in manifest.chunks()]
    names.remove(f"clusters/{CLUSTER}/catalog")  # Earlier releases ignore this file.
    assert names == {manifest.name, *(f"chunks/{each[:2]}/{each}" for each in hashes)}
    create_key_file(tmp_path / "key")
    with pytest.raises(BackupKeyError, match="is not encrypted"):
        open_backup_store(str(tmp_path / "plain"), tmp_path / "key", create=True)


def test_a_key_is_rotated_and_retired(store: BackupStore, shard: BackedUpShard) -> None:
    """An open store adopts a new key with a full backup, and the old key goes only when unused."""
    old = load_keys(Path("key")).current.id
    retire = f"retire-key {old} --store store --key-file key"
    shutil.copy("key", "outdated")
    Path("key").chmod(0o640)
    assert "exists already" in run("create-key --key-file key").stderr
    assert run("rotate-key --key-file key --dry-run").exit_code == 0
    assert "is the current key" in run(retire).stderr
    new = json.loads(run("rotate-key --key-file key -o json").stdout)["key"]
    assert run("list-keys --key-file key").stdout.split()[2:] == [old, "old", new, "current"]
    assert Path("key").stat().st_mode & 0o777 == 0o640
    assert take_backup(shard, store).parent == ""
    assert take_backup(shard, store).parent != ""
    assert "BACKUP_KEY_IN_USE" in run(retire).stderr
    assert "BACKUP_KEY)" in run("prune --keep 1 --store store --key-file outdated").stderr
    Path("empty").mkdir()
    assert "not an encrypted" in run(retire.replace("--store store", "--store empty")).stderr
    archive = LogArchive(store, CLUSTER)
    archive.open()
    archive.add({}, {}, force_segment=True)
    assert run("prune --keep 1 --store store --key-file key").exit_code == 0
    assert run(retire).exit_code == 0
    assert [each.id for each in load_keys(Path("key")).keys] == [new]
    assert restore_messages(open_backup_store("store", Path("key"))) == MESSAGES


def test_backups_and_cold_storage_cannot_share_a_key_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`retire-key` cannot remove a key that packs need, because each side rejects the other's file.

    The purpose of a file survives a rotation.
    """
    monkeypatch.chdir(tmp_path)
    for options in ("--key-file backup.key", "--key-file cold.key --cold"):
        assert run(f"create-key {options}").exit_code == 0
        assert run(f"rotate-key {options.removesuffix(' --cold')}").exit_code == 0
    cold_keys = load_keys(Path("cold.key"))
    with pytest.raises(BackupKeyError, match="created for cold storage"):
        open_for_dry_run("store", Path("cold.key"))
    with pytest.raises(BackupKeyError, match="created for cold storage"):
        open_backup_store("store", Path("cold.key"), create=True)
    open_backup_store("store", Path("backup.key"), create=True)
    retired = run(f"retire-key {cold_keys.keys[0].id} --store store --key-file cold.key")
    assert "created for cold storage" in retired.stderr
    assert load_keys(Path("cold.key")) == cold_keys

    def open_on_node(name: str) -> KeyRing:
        options = ColdOptions("s3://mail/cold", Path(name), open_bucket=lambda: None)
        return ColdAccess(options).open().keys

    assert open_on_node("cold.key") == cold_keys
    with pytest.raises(ColdAccessError, match="created for backups"):
        open_on_node("backup.key")


def test_dry_runs_do_not_write_the_marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A dry run does not bind a store to a new key, which would lock out older key files."""
    monkeypatch.chdir(tmp_path)
    old = create_key_file(Path("key")).current.id
    open_backup_store("store", Path("key"), create=True)
    add_key(Path("key"))
    before = read_files(), Path("key").read_bytes()
    for command in (f"prune --keep 1 --of {CLUSTER}", f"retire-key {old}"):
        assert run(f"{command} --store store --key-file key --dry-run").exit_code == 0
        assert (read_files(), Path("key").read_bytes()) == before
    assert run(f"retire-key {old} --store store --key-file key").exit_code == 0
    assert open_backup_store("store", Path("key")).has_current_key(ENCRYPTION_MARKER)


def test_a_backup_locks_out_an_outdated_key_file(store: BackupStore, shard: BackedUpShard) -> None:
    """After a backup with a new key, a writer that has only the old key is refused."""
    shutil.copy("key", "outdated")
    add_key(Path("key"))
    take_backup(shard, store)
    with pytest.raises(BackupKeyError, match="which is not in outdated"):
        open_backup_store("store", Path("outdated"), create=True)


@pytest.mark.parametrize("location", ["s3://", "s3:/bucket", "gs://bucket", "S3://bucket"])
def test_a_mistyped_url_does_not_become_a_directory(
    location: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A backup that was meant for a bucket is never written to the local disk."""
    monkeypatch.chdir(tmp_path)
    result = run(f"list --store {location}")
    assert (result.exit_code, "bad --store" in result.stderr) == (2, True)
