"""Random histories with splits lose no mail, and they fail when a safety rule is removed."""

from __future__ import annotations

import pytest
from tests.sim.splits.history import run_history
from tests.support.mutated import mutated

pytestmark = pytest.mark.slow

MUTANT_SEEDS = 200
LOST_COMMIT = "forget a commit that the map records"
# Each mutant has a module of mailraft.node, a text, its replacement, and the first seed to try.
MUTANTS = {
    "write to a foreign account": (
        "mailstore.messages.delivery", "ownership.check_owned(context.txn, account_id)", "pass", 0
    ),
    "copy without the later changes": (
        "engine.forks", "return batch if fork is None else", "return batch if True else", 0
    ),
    "sweep a fork at a restart": ("engine.store", " - has_fork", "", 0),
    "vote while empty": ("runtime.hosting", "lost |= not is_witness(replica)", "pass", 0),
    "replace a fork with an empty replica": (
        "runtime.hosting", "members is not None and replica in members.voters", "False", 0
    ),
    "compact the commit away": ("consensus.snapshots", "if self.holds_log or", "if", 17),
    LOST_COMMIT: (
        "runtime.splitter", "if child and slot <= record.last_slot:", "if False:", 0
    ),
}  # fmt: skip


@pytest.mark.parametrize("seed", [*range(6), 198])
def test_no_mail_is_lost_or_read_stale(seed):
    """Each side ends up with exactly its accounts, and each of those with all its mail, once."""
    assert run_history(seed)["deliveries"]


def test_a_history_depends_only_on_its_seed():
    """A failure can therefore be repeated."""
    assert run_history(3) == run_history(3)


@pytest.mark.parametrize("name", MUTANTS)
def test_a_history_finds_the_mutant(name):
    """The history that fails with the mutant passes without it."""
    module, old, new, first = MUTANTS[name]

    def fails(seed):
        try:
            run_history(seed, loses_commit=name == LOST_COMMIT)
        except ExceptionGroup, TimeoutError:
            return True
        return False

    with mutated(f"mailraft.node.{module}", (old, new)):
        seed = next(filter(fails, range(first, first + MUTANT_SEEDS)))
    print("seed", seed)
    assert not fails(seed)
