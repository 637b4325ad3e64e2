"""Generated Sieve scripts produce the same actions as in Pigeonhole."""

import pytest
from tests.compat.sieve.differential import Comparison
from tests.compat.sieve.reference import PROGRAM, UNAVAILABLE, open_reference
from tests.compat.sieve.samples import load_samples

pytestmark = pytest.mark.skipif(PROGRAM is None, reason=UNAVAILABLE)


def test_generated_scripts_match_sieve_test() -> None:
    """Every mismatch with `sieve-test` is a known difference, and most scripts have none."""
    with open_reference() as reference:
        comparison = Comparison(reference, load_samples())
        for seed in range(60):
            comparison.run_seed(seed)
    report = comparison.report
    assert not report.faults, "\n".join(report.faults)
    assert report.identical >= 45
    assert report.statuses["success"] >= 45
