"""A damaged store stays in quarantine until it is restored, and only one can be there."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from mailraft.node.common.interfaces import Configuration, GroupId, replica_id
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError, FileDamagedError
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.options import StoreOptions
from mailraft.node.engine.rocks import RocksBackend
from mailraft.node.engine.store import COPY_DIRECTORY, NodeStore
from mailraft.node.repair.rebuild import open_store

THREE = Configuration(1, tuple(replica_id(node, 1) for node in (1, 2, 3)))
TWO = Configuration(1, (replica_id(1, 1), replica_id(2, 1)))
NAMES = ("watermark", "db")


class FakeView:
    """A fake cluster view with one group."""

    cluster_id, node = "c1", 1

    def __init__(self, configuration: Configuration) -> None:
        self._configuration = configuration

    def groups(self) -> Sequence[tuple[GroupId, Configuration]]:
        return [(7, self._configuration)]


def open_node_store(directory: Path, configuration: Configuration = THREE) -> NodeStore:
    """Open a store in the way that a starting node does."""
    return open_store(directory, FakeView(configuration), StoreOptions())  # type: ignore[arg-type]


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    """Return a data directory whose RocksDB manifest is destroyed."""
    store = open_node_store(tmp_path)
    store.create_group(7, replica_id(1, 1), THREE)
    store.close()
    destroy_manifest(tmp_path, b"The first damage.")
    return tmp_path


def destroy_manifest(directory: Path, contents: bytes) -> None:
    """Overwrite the manifest, which has no parity file here."""
    [manifest] = directory.glob("db/MANIFEST-*")
    manifest.write_bytes(contents)


def read_quarantined_manifest(directory: Path) -> bytes:
    """Return the contents of the manifest in quarantine."""
    [manifest] = directory.glob("quarantine/db/MANIFEST-*")
    return manifest.read_bytes()


def test_a_store_that_does_not_open_is_quarantined(damaged: Path) -> None:
    """The node starts with an empty store, and the whole damaged store is kept."""
    store = open_node_store(damaged)
    assert store.groups() == []
    store.close()
    kept = damaged / quarantine.QUARANTINE_DIRECTORY
    assert read_quarantined_manifest(damaged) == b"The first damage."
    assert (kept / "watermark").exists()
    assert "cannot be opened" in (quarantine.read_reason(damaged) or "")
    assert quarantine.read_damage_marker(damaged) is None
    open_node_store(damaged).close()  # The new store opens normally.


def test_without_a_majority_elsewhere_the_store_is_not_quarantined(damaged: Path) -> None:
    """With two replicas nothing is moved, because the other one may lack acknowledged writes."""
    for _ in range(2):
        with pytest.raises(FileDamagedError, match="cannot be opened"):
            open_node_store(damaged, TWO)
    assert not (damaged / quarantine.QUARANTINE_DIRECTORY).exists()


def test_damage_during_a_rebuild_needs_an_operator(damaged: Path) -> None:
    """A second damaged store never replaces the first one in quarantine."""
    open_node_store(damaged).close()
    destroy_manifest(damaged, b"The second damage.")
    for _ in range(2):
        with pytest.raises(CorruptionError, match="Replace the disk"):
            open_node_store(damaged)
    assert read_quarantined_manifest(damaged) == b"The first damage."
    assert quarantine.read_damage_marker(damaged) is None


@pytest.mark.parametrize("cut_off_before", ["watermark", "db", quarantine.DAMAGED_FILE])
def test_an_interrupted_quarantine_is_completed(
    damaged: Path, cut_off_before: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A move into quarantine that is interrupted at any step is completed at the next start."""
    quarantine.mark_damaged(damaged, "found")
    replace = Path.replace

    def cut(self: Path, target: Path) -> Path:
        if self.name == cut_off_before:
            raise OSError("cut off")
        return replace(self, target)

    with monkeypatch.context() as patched:
        patched.setattr(Path, "replace", cut)
        with pytest.raises(OSError, match="cut off"):
            quarantine.move_to_quarantine(damaged, NAMES)
    open_node_store(damaged).close()
    kept = damaged / quarantine.QUARANTINE_DIRECTORY
    assert {path.name for path in kept.iterdir()} == {*NAMES, quarantine.DAMAGED_FILE}
    assert quarantine.read_reason(damaged) == "found"


def test_a_quarantined_store_is_deleted_completely(damaged: Path) -> None:
    """The next start finishes an interrupted deletion of the quarantine."""
    open_node_store(damaged).close()
    left = damaged / quarantine.DELETING_DIRECTORY
    left.mkdir()
    (left / "half").touch()
    quarantine.drop(damaged)
    assert quarantine.read_reason(damaged) is None
    left.mkdir()
    open_node_store(damaged).close()
    assert not left.exists()


def test_a_copy_is_kept_before_a_replica_is_discarded(tmp_path: Path) -> None:
    """The quarantined copy is a complete store that can be opened."""
    store = open_node_store(tmp_path)
    store.create_group(7, replica_id(1, 1), THREE)
    quarantine.copy_to_quarantine(tmp_path, "shard 7", store.copy_to)
    store.remove_group(7)
    store.close()
    assert quarantine.read_reason(tmp_path) == "shard 7"
    copy = RocksBackend(tmp_path / quarantine.QUARANTINE_DIRECTORY / COPY_DIRECTORY, StoreOptions())
    assert copy.get(keys.META, keys.group_record(7)) is not None
    copy.close()
