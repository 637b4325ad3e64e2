"""A receiver refuses a snapshot only if it has an intact copy of a body that the snapshot omits."""

import hashlib

import pytest
from tests.unit.node.repair_model import BODIES, COLD, FIRST, SECOND, THIRD, RepairNode

from engine_machines import GROUP
from mailraft.node.repair import snapshot_guard
from mailraft.node.repair.snapshot_guard import SnapshotGuard


@pytest.mark.parametrize(
    ("omitted", "has_copy"),
    [
        ({}, False),
        ({COLD: b"", SECOND: b""}, False),
        ({FIRST: hashlib.sha256(BODIES[FIRST]).digest()}, False),
        ({COLD: b"", FIRST: b""}, True),
        ({COLD: b"", SECOND: b"", THIRD: b""}, True),
    ],
)
async def test_only_an_unseen_intact_copy_blocks_a_snapshot(monkeypatch, omitted, has_copy):
    """Repairs pause only for a snapshot that omits something."""
    monkeypatch.setattr(snapshot_guard, "POSITIONS_PER_READ", 2)
    node = RepairNode()
    node.store.corrupt(SECOND)
    guard = SnapshotGuard(node.store, node.repairer)
    async with guard.check_omitted(GROUP, omitted) as result:
        assert result is has_copy
        assert node.repairer.storing.locked() is bool(omitted)
    assert node.repairer.is_unchecked(GROUP) is bool(omitted)
