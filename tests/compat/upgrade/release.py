"""Install a release in its own virtual environment, as the start of an upgrade.

The commit comes from the changelog and the files from git. The release's own `make venv` installs
its locked dependencies. The result is cached under build/releases/.
"""

from __future__ import annotations

import fcntl
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

from releases import CHANGELOG, find_previous_release, parse_releases

ROOT = Path(__file__).parents[3]
INSTALL_DEADLINE_S = 600.0


@dataclass(frozen=True, slots=True)
class InstalledRelease:
    """An installed release. `python` is the interpreter that runs its `mailraft` package."""

    version: str
    python: Path

    @property
    def directory(self) -> Path:
        """The files of the release's commit."""
        return self.python.parents[2]


def install_release(version: str = "") -> InstalledRelease:
    """Return a release, by default the one before this tree, installing it if necessary."""
    changelog = CHANGELOG.read_text("utf-8")
    releases = {each.version: each for each in parse_releases(changelog)}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    previous = find_previous_release(changelog, project["version"])
    release = releases[version] if version else previous
    assert release is not None, "CHANGELOG.md records no released commit"
    assert release.commit is not None
    directory = ROOT / "build" / "releases" / f"{release.version}-{release.commit[:12]}"
    python = directory / ".venv" / "bin" / "python"
    marker = directory / ".installed-for-upgrade"
    directory.mkdir(parents=True, exist_ok=True)
    # Several suites of the release level may need the same release at once.
    with (directory / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists():
            _unpack(release.commit, directory)
            _run("make", "-C", str(directory), "venv", f"PYTHON={sys.executable}")
            marker.touch()
    # Without -P, Python would find the metadata that `make wheel` leaves in the checkout.
    script = "import importlib.metadata as m; print(m.version('mailraft'))"
    installed_version = _run(str(python), "-P", "-c", script)
    assert installed_version == release.version, f"{python} runs {installed_version}"
    return InstalledRelease(release.version, python)


def _unpack(commit: str, directory: Path) -> None:
    archive = subprocess.run(
        ["git", "-C", str(ROOT), "archive", commit], capture_output=True, check=True
    )
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)


def _run(*command: str) -> str:
    result = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=INSTALL_DEADLINE_S
    )
    assert result.returncode == 0, f"{' '.join(command)}: {result.stdout}{result.stderr}"
    return result.stdout.strip()
