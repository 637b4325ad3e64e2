"""A node vouches for its replica only after a recent and complete read of it."""

from unittest.mock import AsyncMock

import pytest
from tests.unit.node.repair_model import BODIES, FIRST, ManualTime, RepairNode

from engine_machines import GROUP, OTHER
from mailraft.node.engine import keys
from mailraft.node.repair import verification
from mailraft.node.repair.verification import REQUEST_S_MAX, RETRY_S, ReplicaVerifier
from mailraft.v1 import common_pb2
from mailraft.wire import errors

DAMAGED_NODE = 2


class VerifyingNode(RepairNode):
    """Node 1, which node 2 has just asked to verify its replica."""

    def __init__(self, monkeypatch):
        super().__init__(peers=(2, 3))
        self.time = ManualTime(monkeypatch, verification)
        self.on_damaged = AsyncMock()
        self.verifier = ReplicaVerifier(self.runtime, self.repairer, self.throttle, self.on_damaged)
        assert not self.ask()

    def ask(self):
        return self.verifier.request(GROUP, DAMAGED_NODE)

    async def run_round(self, after_s=0.0):
        self.time.now_s += after_s
        await self.verifier.declare_task().run_round()


@pytest.fixture
def node(monkeypatch):
    """Return the node that is asked."""
    return VerifyingNode(monkeypatch)


async def test_a_verification_repairs_what_it_finds(node, monkeypatch):
    """The replica first catches up, and is read only once for a node that keeps asking."""
    monkeypatch.setattr(verification, "now_s", lambda: 50.0)
    node.store.corrupt(FIRST)
    await node.run_round()
    assert node.store.read(FIRST) == BODIES[FIRST]
    assert any(rows for _, rows in node.throttle.steps)
    for _ in range(3):
        assert node.ask()
        await node.run_round(REQUEST_S_MAX)
    node.replica.read.assert_awaited_once_with(
        common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=50.0 + verification.CATCH_UP_S
    )


@pytest.mark.parametrize("reason", ["not asked for", "old", "damaged"])
async def test_a_result_does_not_last(node, monkeypatch, reason):
    """The replica is then read again."""
    monkeypatch.setattr(verification, "RESULT_S_MAX", 5.0 if reason == "old" else 1_000.0)
    await node.run_round()
    node.verifier.forget(OTHER)
    node.time.now_s += 5.0
    assert node.ask()
    node.time.now_s += REQUEST_S_MAX + 1 if reason == "not asked for" else 1
    if reason == "damaged":
        node.verifier.forget(GROUP)
    assert not node.ask()
    await node.run_round()
    assert node.ask()


async def test_an_abandoned_request_is_dropped(node):
    """No replica is read for a node that has stopped asking."""
    await node.run_round(REQUEST_S_MAX + 1)
    node.replica.read.assert_not_called()
    assert not node.verifier._requests


async def test_a_failed_verification_is_repeated_after_a_delay(node):
    """A shard without a quorum is not asked in every round."""
    node.replica.read.side_effect = [errors.QuorumUnavailableError("there is no quorum"), None]
    await node.run_round()
    await node.run_round(RETRY_S / 2)
    assert not node.ask()
    await node.run_round(RETRY_S / 2)
    assert node.ask()


@pytest.mark.parametrize("fault", ["stopped", "removed", "table", "log entry"])
async def test_a_replica_that_cannot_be_read_is_not_verified(node, fault):
    """Only a corrupt row condemns the replica, because a damaged file may be restored."""
    if fault == "stopped":
        node.replicas.clear()
    elif fault == "removed":
        node.store.remove_group(GROUP)
    elif fault == "table":
        node.store.damage_row(keys.blob(*FIRST))
    else:
        node.store.flip_bit(keys.LOG, keys.log_entry(GROUP, 9), 100)
    await node.run_round()
    assert not node.ask()
    condemned = [each.args[0] for each in node.on_damaged.await_args_list]
    assert condemned == ([GROUP] if fault == "log entry" else [])
