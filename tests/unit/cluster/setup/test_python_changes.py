"""Tests installations whose Python changes. `make hosts` tests a real upgrade of Debian."""

from __future__ import annotations

import os
import platform
import re
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

import lock_entries
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.setup.host_bundle import STANDARD_EXTRAS
from mailraft.cluster.setup.installer import program, python_guard
from simulated_host import NODE, SimulatedHost, install, make_bundle
from tidy import ROOT

BOTH_RELEASES = f"cpython-311 {platform.machine()}\ncpython-313 {platform.machine()}\n"


def test_a_host_is_prepared_for_the_next_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each Python gets its own wheels at once, and sources are compiled when they are needed."""
    host = SimulatedHost(tmp_path / "host")
    wheels = ("cpython-311/old.whl", "cpython-313/new.whl", "cpython-313/bonsai.tar.gz")
    bundle = make_bundle(tmp_path, built_for=BOTH_RELEASES, wheels=wheels, postfix_main={})
    monkeypatch.setattr(program, "_PYTHON", "cpython-311")
    install(host, bundle)
    assert [[each for each in run if each.endswith((".whl", ".gz"))] for run in host.pip_runs] == [
        ["old.whl", "mailraft.whl"],
        ["new.whl", "mailraft.whl"],
    ]
    assert "--target=/opt/mailraft-1.0/lib/python3.13/site-packages" in host.pip_runs[1]
    assert "gcc" not in host.packages

    monkeypatch.setattr(program, "_PYTHON", "cpython-313")
    assert "complete /opt/mailraft-1.0 for Python 3.13" in install(host, bundle).changes
    assert "gcc" in host.packages
    assert "bonsai.tar.gz" in host.pip_runs[-1]
    assert install(host, bundle).changes == []


def test_a_process_of_the_previous_python_is_restarted(tmp_path: Path) -> None:
    """Another version of Python needs a restart, and a security update of the same one does not."""
    host = SimulatedHost(tmp_path / "host")
    bundle = make_bundle(tmp_path, postfix_main={})
    install(host, bundle)
    for unit, pid in host.pids.items():
        python = "/usr/bin/python3.9" if unit == NODE.unit else Path(sys.executable).resolve()
        host.path(f"/proc/{pid}/exe").symlink_to(f"{python} (deleted)")
    install(host, bundle)
    assert host.restarts == [NODE.unit]


def test_all_pythons_need_the_same_packages() -> None:
    """No bundled package depends on the version of Python, which pip takes from the workstation."""
    lock = lock_entries.LOCK.read_text()
    extras = [*STANDARD_EXTRAS, "ldap", "tracing"]
    names = lock_entries.find_required(lock, lock_entries.PYPROJECT.read_text(), extras)
    assert not re.findall(r".*python_(?:full_)?version.*", lock_entries.select_entries(lock, names))


def test_the_command_names_the_remedy(tmp_path: Path) -> None:
    """Without its packages, pip's script exits with the status after which units stay stopped."""
    script = shutil.copy(Path(sys.executable).with_name("mailraft"), str(tmp_path / "mailraft"))
    python_guard.main(script, "/src", "deploy/install.sh", "/opt/my mail", "cli")
    command = [sys.executable, "-I", "-S", script, "doctor"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == ExitCode.USAGE
    assert "run `deploy/install.sh '/opt/my mail' cli`" in result.stderr


@pytest.mark.parametrize(
    ("defect", "remedy"),
    [
        ("sys.version_info = (3, 9)", "needs Python 3.11 or newer"),
        ("sys.modules['ensurepip'] = None", "install the package python3-venv"),
    ],
)
def test_an_unsuitable_python_is_refused(tmp_path: Path, defect: str, remedy: str) -> None:
    """install.sh names what is missing before it creates anything."""
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -c "import sys; {defect}; $3"\n')
    python.chmod(0o700)
    result = subprocess.run(
        [ROOT / "deploy/install.sh", tmp_path / "program"],
        env={**os.environ, "PYTHON": str(python)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == ExitCode.USAGE
    assert remedy in result.stderr
    assert not (tmp_path / "program").exists()


@pytest.mark.parametrize("has_python_changed", [False, True])
def test_only_the_packages_of_another_python_are_deleted(
    tmp_path: Path, has_python_changed: bool
) -> None:
    """An environment without pip, such as one that uv has created, is not outdated."""
    for name in ("deploy", "tools"):
        (tmp_path / name).mkdir()
    script = shutil.copy(ROOT / "deploy/install.sh", tmp_path / "deploy")
    (tmp_path / "tools/lock_entries.py").touch()
    # This module ends the script after the deletion, so that no package is downloaded.
    (tmp_path / "venv.py").write_text("raise SystemExit(7)")
    venv.create(tmp_path / "program", symlinks=True)
    [library] = (tmp_path / "program/lib").iterdir()
    if has_python_changed:
        library = library.rename(library.with_name("python3.9"))
    environment = {"PATH": os.environ["PATH"], "PYTHON": sys.executable}
    result = subprocess.run([script, tmp_path / "program"], env=environment, check=False)
    assert result.returncode == 7
    assert library.exists() != has_python_changed
