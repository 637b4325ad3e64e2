"""A body that the state machine deletes is removed as soon as its entry has left the log."""

from pathlib import Path

import pytest

from engine_machines import (
    GROUP,
    INITIAL_CONFIGURATION,
    KINDS,
    all_entries,
    append,
    apply,
    command,
    create_machine,
)
from mailraft.node.common.interfaces import CompactLog, DeleteBody, LogBase, Put, RestoreBody
from mailraft.node.engine.errors import InvalidWriteError
from mailraft.node.engine.files.checksum import chain_digest


def base(index: int) -> CompactLog:
    """Return a write that compacts the log up to `index`."""
    return CompactLog(GROUP, LogBase(index, 1, INITIAL_CONFIGURATION))


@pytest.mark.parametrize("kind", KINDS)
def test_a_body_in_the_log_stays_until_compaction(tmp_path: Path, kind: str) -> None:
    """A deleted body stays readable until its entry is compacted, and other bodies remain."""
    store = create_machine(kind, tmp_path).store
    store.write([append(command(2, b"one", b"two"), command(3, b"three"))])
    store.write([apply(2, Put(b"k", b"v")), apply(3, DeleteBody(2, 0), DeleteBody(3, 0))])
    assert [entry.bodies for entry in all_entries(store)] == [(b"one", b"two"), (b"three",)]
    store.write([base(2)])
    assert store.body(GROUP, 2, 0) is None
    assert store.body(GROUP, 2, 1) == b"two"
    assert store.body(GROUP, 3, 0) == b"three"
    assert [entry.bodies for entry in all_entries(store)] == [(b"three",)]


@pytest.mark.parametrize("kind", KINDS)
def test_a_body_whose_entry_is_compacted_is_removed_immediately(tmp_path: Path, kind: str) -> None:
    """A deleted body is removed immediately if its log entry was already compacted."""
    store = create_machine(kind, tmp_path).store
    store.write([append(command(2, b"one"), command(3))])
    store.write([apply(2), base(2), apply(3, DeleteBody(2, 0))])
    assert store.body(GROUP, 2, 0) is None


@pytest.mark.parametrize("kind", KINDS)
def test_waiting_bodies_outlive_a_restart(tmp_path: Path, kind: str) -> None:
    """The pending deletion of a body is stored on disk, and survives a restart."""
    machine = create_machine(kind, tmp_path)
    machine.store.write([append(command(2, b"one"), command(3))])
    machine.store.write([apply(2), apply(3, DeleteBody(2, 0))])
    machine.store.flush()
    store = machine.restart()
    store.write([base(3)])
    assert store.body(GROUP, 2, 0) is None


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("compacted", [1, 2], ids=["in the log", "compacted"])
def test_a_restored_body_survives_compaction(tmp_path: Path, kind: str, compacted: int) -> None:
    """Restoring a body cancels its pending deletion, and does not depend on the carried copy."""
    machine = create_machine(kind, tmp_path)
    machine.store.write([append(command(2, b"one"), command(3), command(4, b"other", b"one"))])
    machine.store.write([apply(2), apply(3, DeleteBody(2, 0))])
    machine.store.write([base(compacted)])
    restore = apply(4, RestoreBody(2, 0, 1), DeleteBody(4, 1))
    with pytest.raises(InvalidWriteError, match="cannot follow a restored body"):
        machine.store.write([restore, base(4)])
    machine.store.write([restore])
    machine.store.flush()
    store = machine.restart()
    store.write([base(4)])
    assert (store.body(GROUP, 2, 0), store.body(GROUP, 4, 1)) == (b"one", None)


def test_a_restored_body_counts_in_the_digest() -> None:
    """Replicas that restore different bodies have different digests."""
    arguments = ((0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 0, 1))
    effects = (DeleteBody(0, 0), *(RestoreBody(*each) for each in arguments))
    assert len({chain_digest(bytes(16), [effect]) for effect in effects}) == 5


def test_a_removed_body_counts_in_the_digest() -> None:
    """Replicas that delete different bodies have different digests."""
    digests = {
        chain_digest(bytes(16), effects)
        for effects in ((), (DeleteBody(1, 0),), (DeleteBody(0, 1),), (DeleteBody(1, 1),))
    }
    assert len(digests) == 4
