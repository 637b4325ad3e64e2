from collections import Counter

import pytest
from tests.sim.query_model.run import STEPS, run_scenario


@pytest.mark.timeout(180)
@pytest.mark.slow
async def test_queries_agree_with_the_model(tmp_path):
    """Pages, list changes and thread counts are exact on every replica during random writes."""
    counts = Counter()
    await run_scenario(tmp_path, 1, 6, counts)
    assert counts["writes"] == 6 * STEPS
    assert counts["grantee list changes"]
