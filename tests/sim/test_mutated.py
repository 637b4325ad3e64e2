"""An invalid mutant is reported as broken, so that it cannot count as detected."""

from __future__ import annotations

from contextlib import suppress

import pytest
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
