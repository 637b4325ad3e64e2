"""Cold storage under the real Raft code, and the mutants of `make cold-mutants`."""

from __future__ import annotations

import importlib
import inspect

import pytest
from tests.sim.cold.mutants import MUTANTS, ColdMutant
from tests.sim.cold.raft_histories import ColdRaftHistory
from tests.sim.histories import draw_plan, draw_witness_plan


@pytest.mark.slow
@pytest.mark.parametrize("witness", [False, True], ids=["full nodes", "witness"])
def test_mail_moves_safely_during_elections(witness: bool) -> None:
    """Reads stay correct, and the bucket converges, while leaders change in the middle of moves."""
    counts = ColdRaftHistory(draw_witness_plan(1) if witness else draw_plan(1)).run()
    assert counts["bodies moved"]
    assert counts["linearizable reads"]
    assert counts["elections"] > 1


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.description)
def test_mutant_quotes_current_code(mutant: ColdMutant) -> None:
    """A change to the code cannot silently disable a mutant, although CI does not run them."""
    for module, old, _ in mutant.changes:
        assert old in inspect.getsource(importlib.import_module(f"mailraft.{module}"))
