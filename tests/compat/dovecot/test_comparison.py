"""A short comparison with Dovecot. tests/compat/dovecot/run.py runs a long one."""

from pathlib import Path

import pytest
from tests.compat.dovecot.comparison import start_comparison
from tests.compat.dovecot.server import find_unavailable_reason

import fuzzing

SESSIONS = 4


@pytest.mark.skipif(bool(find_unavailable_reason()), reason=find_unavailable_reason())
@pytest.mark.timeout(180)
async def test_responses_match_those_of_dovecot(tmp_path: Path) -> None:
    """Random commands get the same responses from both servers, apart from listed differences."""
    async with start_comparison(tmp_path) as comparison:
        for offset in range(SESSIONS):
            await comparison.run_session(fuzzing.get_seed() + offset)
    assert not comparison.report.faults, "\n".join(comparison.report.faults)
    assert comparison.report.checks > 500 * SESSIONS
