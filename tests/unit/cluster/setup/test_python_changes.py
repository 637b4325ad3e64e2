"""Tests how installations find their Python, and what happens when it changes.

`make hosts` tests the same on booted hosts.
"""

from __future__ import annotations

import importlib.machinery
import os
import re
import shutil
import signal
import subprocess
import sys
import venv
from pathlib import Path

import pytest

import lock_entries
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.setup import program
from mailraft.cluster.setup.host_bundle import STANDARD_EXTRAS
from mailraft.cluster.setup.installer import native_libraries, python_guard
from mailraft.cluster.setup.installer.errors import RefusedError
from simulated_host import GATEWAY, NODE, SimulatedHost, install, make_bundle
from tidy import ROOT

FIND_PYTHON = "cluster/setup/installer/find_python.sh"
INTERPRETER = Path(sys.executable).resolve()
MANUAL = "docs/install-by-hand.md#python"


def _run(*command: str | Path, **variables: str | Path) -> subprocess.CompletedProcess[str]:
    environment = {"PATH": os.environ["PATH"], **variables}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def _write_python(path: Path, change: str = "pass") -> Path:
    """Write a command that runs `-I -c PROGRAM` in this Python, after a change of its state."""
    path.write_text(
        f'#!/bin/sh\n[ "$2" = -c ] || exec "{INTERPRETER}" "$@"\nprogram=$3\nshift 3\n'
        f'exec "{INTERPRETER}" -I -c "import sys; {change}\n$program" "$@"\n'
    )
    path.chmod(0o700)
    return path


def _find_python(*arguments: str | Path, **variables: Path) -> subprocess.CompletedProcess[str]:
    script = f'. "{ROOT / FIND_PYTHON}"; find_python "$@"'
    return _run("sh", "-euc", script, "sh", *arguments, **variables)


def test_the_first_usable_python_is_found(tmp_path: Path) -> None:
    """Unusable candidates are passed over, but the variable PYTHON admits no other one."""
    newer = _write_python(tmp_path / "newer", "sys.version_info = (3, 15)")
    candidates = ("", tmp_path / "missing", "true", newer, sys.executable)
    assert _find_python("3.14", "caller", *candidates).stdout == f"{INTERPRETER}\n"
    assert _find_python("3.14 or newer", "caller", newer).returncode == 0
    refused = _find_python("3.14", "caller", *candidates, PYTHON=newer)
    assert (refused.returncode, refused.stdout) == (ExitCode.USAGE, "")
    assert f"but {newer} is Python 3.15\n" in refused.stderr
    assert "python3.14 was not found" in _find_python("3.14", "caller", candidates[1]).stderr


@pytest.mark.parametrize(
    ("interpreter", "obstacle"),
    [
        (Path("/root", "python3.14"), "has files below /root,"),
        (Path("/home", "ann", "python3.14"), "has files below /home,"),
        (Path("/etc/shadow"), "other users cannot read /etc/shadow"),
    ],
)
def test_only_the_services_need_a_public_python(
    tmp_path: Path, interpreter: Path, obstacle: str
) -> None:
    """A bundle and an installation below /opt refuse what a workstation's environment may use."""
    python = _write_python(tmp_path / "python", f"sys._base_executable = '{interpreter}'")
    assert _find_python("3.14", "caller", python).stdout == f"{interpreter}\n"
    bundle = make_bundle(tmp_path)
    # The unknown extra would end the script too, so it can never write to /opt.
    by_hand = (ROOT / "deploy/install.sh", "/opt/mailraft-0", "unknown")
    for command in (("sh", bundle.path, "--help"), by_hand):
        result = _run(*command, PYTHON=python)
        assert result.returncode == ExitCode.USAGE
        assert obstacle in result.stderr
        assert MANUAL in result.stderr


@pytest.mark.parametrize(
    ("defect", "obstacle"),
    [
        ("sys.version_info = (3, 13)", "is Python 3.13"),
        ("sys.version_info = (3, 15)", "needs Python 3.14, but"),
        ("sys.abiflags = 't'", "free-threaded"),
        ("sys.modules['ensurepip'] = None", "lacks the module ensurepip"),
    ],
)
def test_an_unsuitable_python_is_refused(tmp_path: Path, defect: str, obstacle: str) -> None:
    """install.sh names what is missing before it creates or moves anything."""
    python = _write_python(tmp_path / "python", defect)
    (tmp_path / "mailraft").mkdir()
    (tmp_path / "mailraft/pyvenv.cfg").touch()
    result = _run(ROOT / "deploy/install.sh", tmp_path / "mailraft-2", PYTHON=python)
    assert result.returncode == ExitCode.USAGE
    assert obstacle in result.stderr
    assert sorted(each.name for each in tmp_path.iterdir()) == ["mailraft", "python"]


def test_an_older_python_does_not_parse_the_installer(tmp_path: Path) -> None:
    """A bundle that is passed to Debian's Python names the right command."""
    bundle = make_bundle(tmp_path)
    run = "import runpy, sys; sys.version_info = (3, 13); runpy.run_path(sys.argv[1])"
    result = _run(sys.executable, "-c", run, bundle.path)
    assert result.returncode == ExitCode.USAGE
    assert f"`sh {bundle.path}`" in result.stderr


def test_a_program_that_cannot_run_is_not_activated(tmp_path: Path) -> None:
    """The old release keeps running on an unsuitable CPU, and the next run completes the new."""
    host = SimulatedHost(tmp_path / "host")
    install(host, make_bundle(tmp_path, postfix_main={}))
    bundle = make_bundle(tmp_path, postfix_main={}, version="1.1", program_id="program-2")
    host.import_status = -signal.SIGILL
    with pytest.raises(RefusedError, match="cannot import numpy") as refusal:
        install(host, bundle)
    assert "x86-64-v2" in refusal.value.hint
    assert (host.path("/opt/mailraft").readlink().name, host.restarts) == ("mailraft-1.0", [])

    host.import_status = 0
    install(host, bundle)
    assert host.path("/opt/mailraft").readlink().name == "mailraft-1.1"
    host.import_status = 1
    with pytest.raises(RefusedError, match="cannot import numpy"):
        install(host, bundle)


@pytest.mark.parametrize(
    ("code", "cause", "hint"),
    [
        ("import os; os.kill(os.getpid(), 4)", "Illegal instruction", "x86-64-v2"),
        ("raise ImportError('libfast.so is missing')", "libfast.so is missing", "correct the"),
    ],
)
def test_the_failing_library_is_named(tmp_path: Path, code: str, cause: str, hint: str) -> None:
    """The check names a package even if its import kills the process, and skips other packages."""
    venv.create(tmp_path, symlinks=True)
    [packages] = tmp_path.glob("lib/*/site-packages")
    module = f"fast/_core{importlib.machinery.EXTENSION_SUFFIXES[0]}"
    for name, text in {
        "fast/__init__.py": f"import resource; resource.setrlimit(4, (0, 0)); {code}",
        module: "",
        "fast_math-1.dist-info/METADATA": "Name: Fast_Math\n",
        "fast_math-1.dist-info/RECORD": f"{module},,\n",
    }.items():
        (packages / name).parent.mkdir(exist_ok=True)
        (packages / name).write_text(text)
    check = (tmp_path / "bin/python", "-I", native_libraries.__file__)
    assert _run(*check, "other").returncode == 0
    result = _run(*check, "fast-math")
    assert result.returncode == ExitCode.USAGE
    assert re.match(rf"(?s)error: .* import fast-math .*{cause}\nhint: .*{hint}", result.stderr)


def test_the_ldap_client_is_compiled_only_if_it_cannot_be_loaded(tmp_path: Path) -> None:
    """A host needs no compiler until the library of the workstation's build is missing."""
    host = SimulatedHost(tmp_path / "host")
    wheels = ("sources/bonsai.tar.gz", "sources/setuptools.whl")
    bundle = make_bundle(tmp_path, wheels=wheels, postfix_main={})
    install(host, bundle)
    assert (len(host.pip_runs), "gcc" in host.packages) == (1, False)

    host.has_ldap_client = False
    assert "compile the LDAP client" in install(host, bundle, dry_run=True).changes
    assert (len(host.pip_runs), "gcc" in host.packages) == (1, False)
    install(host, bundle)
    assert "gcc" in host.packages
    assert [each[-1] for each in host.pip_runs[1:]] == ["setuptools.whl", "bonsai.tar.gz"]
    assert install(host, bundle).changes == []


@pytest.mark.parametrize("python", ["cpython-314", "cpython-315"])
def test_a_bundle_has_no_wheel_of_another_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, python: str
) -> None:
    """What a newer workstation has compiled is left out, and the hosts get the source."""
    monkeypatch.setattr(sys.implementation, "cache_tag", python)
    wheels = tmp_path / "wheels"
    wheels.mkdir()
    for archive, wheel in (("a.tar.gz", "a-py3-none-any.whl"), ("b.tar.gz", "b-cp-linux.whl")):
        (wheels / archive).touch()
        (tmp_path / wheel).touch()
        program._replace_source(wheels / archive, tmp_path / wheel)
    compiled = {"b-cp-linux.whl"} if python == "cpython-314" else set()
    assert set(program._read_wheels(wheels)) == {
        "a-py3-none-any.whl",
        "sources/b.tar.gz",
        *compiled,
    }


def test_the_environment_follows_another_interpreter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The link to the previous interpreter is removed, and the packages are kept."""
    host = SimulatedHost(tmp_path / "host")
    bundle = make_bundle(tmp_path, postfix_main={})
    install(host, bundle)
    link = host.path("/opt/mailraft-1.0/bin/python")
    link.symlink_to("/removed/python3.14")
    monkeypatch.setattr(sys, "executable", "/srv/python3.14")
    assert install(host, bundle).changes == ["make /opt/mailraft-1.0 use /srv/python3.14"]
    assert (link.is_symlink(), len(host.pip_runs)) == (False, 1)
    assert install(host, bundle).changes == []


@pytest.mark.parametrize(
    ("executable", "library"),
    [
        ("/usr/bin/python3.9", ""),
        (f"{INTERPRETER} (deleted)", ""),
        (INTERPRETER, f"{Path(sys.base_prefix).resolve()}/lib/libssl.so.3 (deleted)"),
    ],
    ids=["another interpreter", "an updated interpreter", "an updated library"],
)
def test_a_process_of_the_previous_python_is_restarted(
    tmp_path: Path, executable: str, library: str
) -> None:
    """A bundle restarts only the services that use replaced files of Python."""
    host = SimulatedHost(tmp_path / "host")
    bundle = make_bundle(tmp_path, postfix_main={})
    install(host, bundle)
    node, gateway = (host.path(f"/proc/{host.pids[each.unit]}") for each in (NODE, GATEWAY))
    (node / "exe").symlink_to(executable)
    (node / "maps").write_text(f"0-1 r--p 0 0:0 1    {library}\n")
    (gateway / "exe").symlink_to(INTERPRETER)
    (gateway / "maps").write_text("0-1 r--p 0 0:0 1    /var/lib/mailraft/index (deleted)\n")
    install(host, bundle)
    assert host.restarts == [NODE.unit]


def test_a_service_that_still_runs_the_shell_is_accepted(tmp_path: Path) -> None:
    """The installer may look at a new process before its script has started Python."""
    host = SimulatedHost(tmp_path / "host")
    bundle = make_bundle(tmp_path, postfix_main={})
    install(host, bundle)
    command = host.path(f"/proc/{host.pids[NODE.unit]}/cmdline")
    command.write_text("/bin/sh\0/opt/mailraft/bin/mailraft\0node\0")
    assert install(host, bundle).changes == []


def test_all_pythons_need_the_same_packages() -> None:
    """No bundled package depends on the version of Python, which pip takes from the workstation."""
    lock = lock_entries.LOCK.read_text()
    extras = [*STANDARD_EXTRAS, "ldap", "tracing"]
    names = lock_entries.find_required(lock, lock_entries.PYPROJECT.read_text(), extras)
    assert not re.findall(r".*python_(?:full_)?version.*", lock_entries.select_entries(lock, names))


@pytest.mark.parametrize(
    ("interpreter", "problem"),
    [(INTERPRETER, "Python has changed to version"), ("/removed", "leads to /removed")],
    ids=["changed", "removed"],
)
def test_the_command_names_the_remedy(tmp_path: Path, interpreter: str, problem: str) -> None:
    """Without its Python, the script exits with the status after which units stay stopped."""
    directory = tmp_path / "ann's mail"
    directory.mkdir()
    (directory / "python").symlink_to(interpreter)
    script = directory / "mailraft"
    script.touch(0o700)
    python_guard.main(str(script), "/src", "deploy/install.sh", "/opt/my mail", "cli")
    result = _run(script, "doctor")
    assert result.returncode == ExitCode.USAGE
    assert problem in result.stderr
    assert "run `deploy/install.sh '/opt/my mail' cli`" in result.stderr


@pytest.mark.parametrize("has_python_changed", [False, True])
def test_only_the_packages_of_another_python_are_deleted(
    tmp_path: Path, has_python_changed: bool
) -> None:
    """An environment without pip, such as one that uv has created, is not outdated."""
    for name in ("deploy", "tools", Path(FIND_PYTHON).parent):
        (tmp_path / name).mkdir(parents=True)
    shutil.copy(ROOT / FIND_PYTHON, tmp_path / FIND_PYTHON)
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
