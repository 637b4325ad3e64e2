"""Runs the programs of the host's other software, such as systemctl and postconf."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

TIMEOUT_S = 30.0
# The PATH of an ordinary user or of cron lacks the directories of Postfix's programs.
_SYSTEM_PATH = "/usr/local/sbin:/usr/sbin:/sbin"


class ProgramError(Exception):
    """A program is not installed, did not finish in time, or has reported an error."""


def find_program(name: str) -> str | None:
    return shutil.which(name, path=f"{os.environ.get('PATH', os.defpath)}:{_SYSTEM_PATH}")


def run_program(name: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a program and return its output, whatever its exit status. Raises ProgramError."""
    path = find_program(name)
    if path is None:
        raise ProgramError(f"{name} is not installed")
    try:
        return subprocess.run(
            [path, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ProgramError(f"{name} did not finish within {TIMEOUT_S:g} s") from None
    except OSError as error:
        raise ProgramError(f"cannot run {path}: {error.strerror}") from error
