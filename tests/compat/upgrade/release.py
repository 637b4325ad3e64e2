"""Install the last release in its own virtual environment, as the start of an upgrade.

The commit comes from the changelog and the files from git. The release's own `make venv` installs
its locked dependencies. The result is cached under build/releases/.
"""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from releases import CHANGELOG, last_released

ROOT = Path(__file__).parents[3]
INSTALL_DEADLINE_S = 600.0


@dataclass(frozen=True, slots=True)
class Installed:
    """An installed release. `python` is the interpreter that runs its `mailraft` package."""

    version: str
    python: Path


def last_release() -> Installed:
    """Return the last release, installing it first if necessary."""
    release = last_released(CHANGELOG.read_text("utf-8"))
    assert release is not None, "CHANGELOG.md records no released commit"
    assert release.commit is not None
    folder = ROOT / "build" / "releases" / f"{release.version}-{release.commit[:12]}"
    python = folder / ".venv" / "bin" / "python"
    done = folder / ".installed-for-upgrade"
    if not done.exists():
        _unpack(release.commit, folder)
        _run("make", "-C", str(folder), "venv", f"PYTHON={sys.executable}")
        done.touch()
    found = _run(str(python), "-c", "import importlib.metadata as m; print(m.version('mailraft'))")
    assert found == release.version, f"{python} runs {found}"
    return Installed(release.version, python)


def _unpack(commit: str, folder: Path) -> None:
    archive = subprocess.run(
        ["git", "-C", str(ROOT), "archive", commit], capture_output=True, check=True
    )
    folder.mkdir(parents=True, exist_ok=True)
    # Use tar, because tarfile has a safe extraction filter only since Python 3.11.4.
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)


def _run(*command: str) -> str:
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=INSTALL_DEADLINE_S
    )
    assert done.returncode == 0, f"{' '.join(command)}: {done.stdout}{done.stderr}"
    return done.stdout.strip()
