"""Runs `fail2ban-regex` with the filter that mailraft ships."""

from __future__ import annotations

import shutil
import subprocess
from importlib.resources import files
from pathlib import Path

import pytest

FILTER = files("mailraft.gateway.maillog") / "fail2ban.conf"


def find_addresses(log: Path) -> list[str]:
    """Return the address of each line that the filter matches. Skip the test without fail2ban."""
    if (program := shutil.which("fail2ban-regex")) is None:
        pytest.skip("fail2ban is not installed")
    command = [program, "--usedns=no", "--out=ip", str(log), str(FILTER)]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
