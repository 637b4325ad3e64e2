"""The simulator detects each defect of pysyncobj when its correction is removed."""

from __future__ import annotations

import pytest
from tests.sim.mutation import MUTANTS, Mutant, find_detections


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_is_caught(mutant: Mutant) -> None:
    """A scenario or a random history violates a property when one correction is removed."""
    assert next(find_detections(mutant), None) is not None, f"{mutant.name} survives"
