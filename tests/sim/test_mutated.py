"""An invalid mutant is reported as broken, so that it cannot count as detected."""

from __future__ import annotations

import importlib
import inspect
from contextlib import suppress

import pytest
from tests.contract import mutation as contract_mutants
from tests.sim import mutation as raft_mutants
from tests.sim.cold import mutants as cold_mutants
from tests.sim.cold import split_histories
from tests.sim.disasters import mutants as disaster_mutants
from tests.sim.splits.test_split_histories import MUTANTS as SPLIT_MUTANTS
from tests.support.mutated import BrokenMutantError, mutated

from mailraft.node.consensus import forcing

ORIGINAL = "history << HISTORY_BITS"


@pytest.mark.parametrize(
    "replacement", ["undefined_name", "history.undefined_attribute", "first_index(undefined=1)"]
)
def test_invalid_mutant_is_reported_even_if_its_error_is_caught(replacement: str) -> None:
    """An undefined name, attribute or keyword argument in a mutant raises BrokenMutantError."""
    with (
        pytest.raises(BrokenMutantError, match="undefined"),
        mutated(forcing.__name__, (ORIGINAL, replacement)),
        suppress(Exception),
    ):
        forcing.first_index(1)


def test_valid_mutant_applies_only_inside_the_block() -> None:
    """A valid mutant changes the function's result, and the original code is restored."""
    with mutated(forcing.__name__, (ORIGINAL, "-1")):
        assert forcing.first_index(1) == -1
    assert forcing.first_index(1) == 1 << forcing.HISTORY_BITS


def test_mutants_of_the_nightly_suites_match_the_source() -> None:
    """The commit that changes a mutated line must also update its mutant."""
    targets = [(f"node.mailstore.{each.module}", each.old) for each in contract_mutants.MUTANTS]
    targets += [(f"node.{module}", old) for module, old, _ in split_histories.MUTANTS]
    targets += [(f"node.{module}", old) for module, old, *_ in SPLIT_MUTANTS.values()]
    targets += [(module, old) for each in cold_mutants.MUTANTS for module, old, _ in each.changes]
    for mutant in raft_mutants.MUTANTS:
        for module, changes in mutant.changes().items():
            targets += [(f"node.consensus.{module}", old) for old, _ in changes]
    for mutant in (*disaster_mutants.WITNESS_MUTANTS, *disaster_mutants.REPAIR_MUTANTS):
        if getattr(mutant.reintroduce, "func", None) is mutated:
            module, *changes = mutant.reintroduce.args
            targets += [(module.removeprefix("mailraft."), old) for old, _ in changes]
    outdated = [
        (module, old)
        for module, old in targets
        if old not in inspect.getsource(importlib.import_module(f"mailraft.{module}"))
    ]
    assert outdated == []
