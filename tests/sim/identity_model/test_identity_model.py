"""Runs a few seeds of the model of IDs, and tests that its registry notices a violation."""

from collections import Counter

import pytest
from tests.sim.identity_model.registry import Delta, IdRegistry, ModelAccount, SavedState
from tests.sim.identity_model.run import run_history

STEPS = 6
# These begin at the old level, import an export, and install a backup, among other steps.
SEEDS = (0, 1, 4)
ANNA = ModelAccount("anna", owner=1, creation=1)


@pytest.mark.slow
@pytest.mark.every_commit
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", SEEDS)
async def test_an_id_names_the_same_object_or_none(tmp_path, seed):
    """No ID names another object, and no state gives wrong changes, whatever an operator does."""
    counts = Counter()
    violations = await run_history(tmp_path, seed, STEPS, IdRegistry(counts))
    assert not violations, "\n".join(violations)
    for outcome in ("IDs confirmed", "IDs refused", "deltas checked", "states refused"):
        assert counts[outcome], outcome


@pytest.mark.parametrize(
    ("account", "is_violation"),
    [
        (ModelAccount("anna", owner=2, creation=2), True),
        (ModelAccount("bert", owner=1, creation=1), True),
        (ModelAccount("bert", owner=2, creation=2), False),
    ],
)
def test_a_reused_id_is_noticed(account, is_violation):
    """An ID is compared with those of namesakes and of the owner's earlier accounts only."""
    registry = IdRegistry(Counter())
    registry.record(ANNA, "message ID", "M1", "contract")
    registry.record(account, "message ID", "M1", "spam")
    assert bool(registry.violations) == is_violation


@pytest.mark.parametrize(
    ("delta", "is_violation"),
    [
        (Delta(created=["M3"], updated=["M2"], destroyed=["M1"]), False),
        (Delta(updated=["M2"], destroyed=["M1"]), True),
        (Delta(created=["M3"], destroyed=["M1"]), True),
        (Delta(created=["M3"], updated=["M2"]), True),
        (Delta(created=["M3", "M4"], updated=["M2"], destroyed=["M1"]), True),
    ],
)
def test_a_wrong_delta_is_noticed(delta, is_violation):
    """A delta must have every change, and no object that does not exist."""
    registry = IdRegistry(Counter())
    since = SavedState("state", {"M1": "INBOX", "M2": "INBOX"})
    registry.check_delta("state", since, delta, {"M2": "Trash", "M3": "INBOX"})
    assert bool(registry.violations) == is_violation
