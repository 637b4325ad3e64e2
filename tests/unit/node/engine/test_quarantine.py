"""A damaged store stays in quarantine until it is restored, and only one can be there."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from mailraft.node.common.interfaces import Configuration, GroupId, replica_id
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError, FileDamagedError, LostWritesError
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.options import StoreOptions
from mailraft.node.engine.rocks import RocksBackend
from mailraft.node.engine.store import COPY_FOLDER, Store
from mailraft.node.repair.rebuild import FileDamage, open_store

THREE = Configuration(1, tuple(replica_id(node, 1) for node in (1, 2, 3)))
TWO = Configuration(1, (replica_id(1, 1), replica_id(2, 1)))
NAMES = ("watermark", "db")


class View:
    """A fake cluster view with one group."""

    cluster_id, node = "c1", 1

    def __init__(self, configuration: Configuration) -> None:
        self._configuration = configuration

    def groups(self) -> Sequence[tuple[GroupId, Configuration]]:
        return [(7, self._configuration)]


def opened(folder: Path, configuration: Configuration = THREE) -> Store:
    """Open a store in the way that a starting node does."""
    return open_store(folder, View(configuration), StoreOptions())  # type: ignore[arg-type]


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    """Return a data directory whose RocksDB CURRENT file is damaged."""
    store = opened(tmp_path)
    store.create_group(7, replica_id(1, 1), THREE)
    store.close()
    (tmp_path / "db" / "CURRENT").write_bytes(b"MANIFESU-000001\n")
    return tmp_path


def test_a_store_that_does_not_open_is_quarantined(damaged: Path) -> None:
    """The node starts with an empty store, and the whole damaged store is kept."""
    store = opened(damaged)
    assert store.groups() == []
    store.close()
    kept = damaged / quarantine.QUARANTINE_FOLDER
    assert (kept / "db" / "CURRENT").read_bytes() == b"MANIFESU-000001\n"
    assert (kept / "watermark").exists()
    assert "cannot be opened" in (quarantine.kept(damaged) or "")
    assert quarantine.marked(damaged) is None
    opened(damaged).close()  # The new store opens normally.


def test_without_a_majority_elsewhere_the_store_is_not_quarantined(damaged: Path) -> None:
    """With two replicas nothing is moved, because the other one may lack acknowledged writes."""
    for _ in range(2):
        with pytest.raises(FileDamagedError, match="cannot be opened"):
            opened(damaged, TWO)
    assert not (damaged / quarantine.QUARANTINE_FOLDER).exists()


def test_lost_writes_count_as_damage(tmp_path: Path) -> None:
    """A store that has lost writes is quarantined like one that cannot be opened."""
    opened(tmp_path).close()
    (tmp_path / "watermark").unlink()
    with pytest.raises(LostWritesError):
        opened(tmp_path, TWO)
    opened(tmp_path).close()
    assert quarantine.kept(tmp_path) is not None


def test_damage_during_a_rebuild_needs_an_operator(damaged: Path) -> None:
    """A second damaged store never replaces the first one in quarantine."""
    opened(damaged).close()
    (damaged / "db" / "CURRENT").write_bytes(b"?")
    for _ in range(2):
        with pytest.raises(CorruptionError, match="Replace the disk"):
            opened(damaged)
    kept = damaged / quarantine.QUARANTINE_FOLDER / "db" / "CURRENT"
    assert kept.read_bytes() == b"MANIFESU-000001\n"


@pytest.mark.parametrize("cut_off_before", ["watermark", "db", quarantine.DAMAGED_FILE])
def test_an_interrupted_quarantine_is_completed(
    damaged: Path, cut_off_before: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A move into quarantine that is interrupted at any step is completed at the next start."""
    quarantine.mark(damaged, "found")
    replace = Path.replace

    def cut(self: Path, target: Path) -> Path:
        if self.name == cut_off_before:
            raise OSError("cut off")
        return replace(self, target)

    with monkeypatch.context() as patched:
        patched.setattr(Path, "replace", cut)
        with pytest.raises(OSError, match="cut off"):
            quarantine.set_aside(damaged, NAMES)
    opened(damaged).close()
    kept = damaged / quarantine.QUARANTINE_FOLDER
    assert {path.name for path in kept.iterdir()} == {*NAMES, quarantine.DAMAGED_FILE}
    assert quarantine.kept(damaged) == "found"


def test_a_quarantined_store_is_deleted_completely(damaged: Path) -> None:
    """The next start finishes an interrupted deletion of the quarantine."""
    opened(damaged).close()
    left = damaged / quarantine.GONE_FOLDER
    left.mkdir()
    (left / "half").touch()
    quarantine.drop(damaged)
    assert quarantine.kept(damaged) is None
    left.mkdir()
    opened(damaged).close()
    assert not left.exists()


def test_a_copy_is_kept_before_a_replica_is_discarded(tmp_path: Path) -> None:
    """The quarantined copy is a complete store that can be opened."""
    store = opened(tmp_path)
    store.create_group(7, replica_id(1, 1), THREE)
    quarantine.keep_copy(tmp_path, "shard 7", store.copy_to)
    store.remove_group(7)
    store.close()
    assert quarantine.kept(tmp_path) == "shard 7"
    copy = RocksBackend(tmp_path / quarantine.QUARANTINE_FOLDER / COPY_FOLDER, StoreOptions())
    assert copy.get(keys.META, keys.group_record(7)) is not None
    copy.close()


def test_a_damaged_file_ends_the_process_once(tmp_path: Path) -> None:
    """Only the first damage marks the store and ends the process.

    If no other node has the data, the damage is only reported.
    """
    ended: list[FileDamagedError] = []
    damage = FileDamage(tmp_path, View(THREE), ended.append)  # type: ignore[arg-type]
    for text in ("first", "second"):
        damage.found(FileDamagedError(text))
    assert [str(error) for error in ended] == ["first"]
    assert quarantine.marked(tmp_path) == "first"

    alone = tmp_path / "alone"
    alone.mkdir()
    damage = FileDamage(alone, View(TWO), ended.append)  # type: ignore[arg-type]
    damage.found(FileDamagedError("third"))
    assert len(ended) == 1
    assert quarantine.marked(alone) is None
    assert damage.reason == "third"
