"""Tests that a test which hangs cannot keep its suite from ending."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import repeated_timeouts

# The fixture raises the signal itself, so that no real timeout has to pass.
HANGING_TEST = """
import signal
import pytest

@pytest.fixture
def server():
    yield
    remaining_s, interval_s = signal.getitimer(signal.ITIMER_REAL)
    assert remaining_s > 0
    assert interval_s > 0
    signal.raise_signal(signal.SIGALRM)

@pytest.mark.parametrize("passes", [True, False])
def test_before_a_hanging_teardown(server, passes):
    assert passes
"""


@pytest.mark.slow
def test_a_timeout_ends_a_teardown_and_is_repeated(tmp_path):
    """This also holds after a failure."""
    (tmp_path / "test_hanging.py").write_text(HANGING_TEST)
    command = [sys.executable, "-m", "pytest", "-p", "pytest_timeout", "-p", "repeated_timeouts"]
    environment = os.environ | {
        "PYTHONPATH": str(Path(repeated_timeouts.__file__).parent),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    result = subprocess.run(
        [*command, "--timeout=3600", "--tb=line"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "1 failed, 1 passed, 2 errors" in result.stdout
    assert result.stdout.count("E   Failed: Timeout") == 2, result.stdout
