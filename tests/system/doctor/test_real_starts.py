"""Compares the verdicts of `config check` with real starts. Run it with `make doctor`."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from broken_settings import BROKEN_SETTINGS
from doctor_host import InstalledHost

pytestmark = pytest.mark.timeout(180)


@pytest.mark.parametrize("name", BROKEN_SETTINGS)
def test_a_reported_fault_is_real(tmp_path: Path, name: str) -> None:
    """A process exits with one error line on each fault that is not marked as allowing a start."""
    host, fault = InstalledHost(tmp_path), BROKEN_SETTINGS[name]
    fault.apply(host)
    child = host.start(fault.process)
    try:
        while child.running and '"serving"' not in child.log_path.read_text():
            time.sleep(0.05)
        log = child.log_path.read_text()
        assert ('"serving"' in log) == fault.starts, log
        assert "Traceback" not in log
        assert fault.starts or (child.exit_status and "\nerror: " in f"\n{log}")
    finally:
        host.kill_all()
