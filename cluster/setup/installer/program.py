"""Installs the program into a directory of its own, and points /opt/mailraft to it.

The directory is a virtual environment of the system's Python, which looks for packages in a
subdirectory that is named after its version. The subdirectories of the bundle's later Pythons are
filled too, so that the services still start after an upgrade of Debian.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
import tempfile
from pathlib import Path, PurePosixPath

from .archive import Bundle
from .context import Installation
from .errors import InstallError, RefusedError
from .paths import COMMAND_LINK, LINK
from .python_guard import add_guard

# This file holds the program id when the directory is complete, and is empty until then.
_MARKER = ".bundle"
_PYTHON = sys.implementation.cache_tag
_WHEELS = PurePosixPath("program/wheels")
# The only source archive in a bundle is that of the LDAP client.
_BUILD_PACKAGES = ("gcc", "libc6-dev", "python3-dev", "libldap-dev", "libsasl2-dev")


def check_host(run: Installation, bundle: Bundle) -> None:
    """Raise RefusedError if the bundle's program cannot be installed on this host."""
    built_for = _list_platforms(bundle)
    local = f"{_PYTHON} {platform.machine()}"
    if local not in built_for:
        raise RefusedError(
            f"the bundle was built for {' and '.join(built_for)}, but this host has {local}",
            "run `mailraft setup` with the same Python version and architecture as this host",
        )
    link = run.host.path(LINK)
    if link.exists() and not link.is_symlink():
        raise RefusedError(
            f"{LINK} must be a symbolic link, because an upgrade points it to another release",
            f"mv -T {LINK} {LINK}-previous && ln -sT mailraft-previous {LINK}",
        )


def list_build_packages(run: Installation, bundle: Bundle) -> tuple[str, ...]:
    """Return the Debian packages with which this host must compile a part of the program."""
    is_complete = run.host.read(_get_python_marker(_choose_directory(run)))
    return _BUILD_PACKAGES if _list_files(bundle, _PYTHON, ".tar.gz") and not is_complete else ()


def install(run: Installation, bundle: Bundle) -> str:
    """Install the program unless it is already there, and return its directory."""
    directory = _choose_directory(run)
    if not run.host.read(f"{directory}/{_MARKER}"):
        if run.announce(f"install mailraft {run.manifest.version} in {directory}"):
            _create_environment(run, bundle, directory)
    elif not run.host.read(_get_python_marker(directory)) and run.announce(
        f"complete {directory} for Python {_format_version(_PYTHON)}"
    ):
        _complete_environment(run, bundle, directory)
    return directory


def activate(run: Installation, directory: str) -> None:
    """Make the program in `directory` the one that the units and the shell start."""
    link, name = run.host.path(LINK), PurePosixPath(directory).name
    if not (link.is_symlink() and link.readlink().name == name) and run.announce(
        f"point {LINK} to {name}"
    ):
        run.host.link(LINK, name)
    if not os.path.lexists(run.host.path(COMMAND_LINK)) and run.announce(f"create {COMMAND_LINK}"):
        run.host.link(COMMAND_LINK, f"{LINK}/bin/mailraft")


def _create_environment(run: Installation, bundle: Bundle, directory: str) -> None:
    host = run.host
    marker = f"{directory}/{_MARKER}"
    # A virtual environment cannot be renamed, so an incomplete one is built again in place.
    shutil.rmtree(host.path(directory), ignore_errors=True)
    host.write(marker, b"", 0o644)
    host.write(f"{directory}/sbom.cdx.json", bundle.read("program/sbom.cdx.json"), 0o644)
    _install_for_current_python(run, bundle, directory)
    for python in (each.split()[0] for each in _list_platforms(bundle)):
        if python > _PYTHON:
            target = f"--target={_get_site_packages(directory, python)}"
            options = (target, f"--python-version={_format_version(python)}", "--no-compile")
            _run_pip(run, bundle, directory, _list_files(bundle, python, ".whl"), *options)
    hint = (
        "run `mailraft setup` on a workstation with this version of Python, and install the new "
        f"bundle with `sh {run.manifest.host}.bundle`"
    )
    add_guard(host.path(f"{directory}/bin/mailraft"), hint)
    _mark_complete(run, directory, _get_python_marker(directory), marker)


def _complete_environment(run: Installation, bundle: Bundle, directory: str) -> None:
    """Add what only the new Python can produce. The services may be running meanwhile."""
    _install_for_current_python(run, bundle, directory)
    # The services cannot write bytecode. pip likewise ignores the files that do not compile.
    packages = _get_site_packages(directory, _PYTHON)
    run.host.try_run(sys.executable, "-m", "compileall", "-q", packages)
    _mark_complete(run, directory, _get_python_marker(directory))


def _install_for_current_python(run: Installation, bundle: Bundle, directory: str) -> None:
    run.host.run(sys.executable, "-m", "venv", directory)
    _run_pip(run, bundle, directory, _list_files(bundle, _PYTHON, ".whl"))
    if sources := _list_files(bundle, _PYTHON, ".tar.gz"):
        _run_pip(run, bundle, directory, sources, "--no-build-isolation", "--use-pep517")
    version, _, core = run.host.run(f"{directory}/bin/mailraft", "version").strip().partition("\n")
    if version != f"mailraft {run.manifest.version}":
        raise InstallError(f"{directory} contains {version}, not mailraft {run.manifest.version}")
    if core != "core: native":
        run.note(f"the nodes will be slower than they could be: {core}")


def _run_pip(
    run: Installation, bundle: Bundle, directory: str, members: list[str], *options: str
) -> None:
    pip = (f"{directory}/bin/python", "-m", "pip", "--isolated", "--disable-pip-version-check")
    with tempfile.TemporaryDirectory() as temporary:
        files = {Path(temporary, PurePosixPath(name).name): name for name in members}
        for path, name in files.items():
            path.write_bytes(bundle.read(name))
        run.host.run(
            *pip, "install", "--quiet", "--no-index", "--no-deps", *options, *map(str, files)
        )


def _mark_complete(run: Installation, directory: str, *markers: str) -> None:
    # A marker must not survive a power failure that the files do not survive.
    run.host.run("sync", "--file-system", directory)
    for marker in markers:
        run.host.write(marker, run.manifest.program_id.encode(), 0o644)


def _list_platforms(bundle: Bundle) -> list[str]:
    return bundle.read("program/platform.txt").decode().splitlines()


def _list_files(bundle: Bundle, python: str, suffix: str) -> list[str]:
    """Return the wheels or the source archives that a Python needs."""
    return [
        name
        for name in bundle.names
        if name.endswith(suffix) and PurePosixPath(name).parent in (_WHEELS, _WHEELS / python)
    ]


def _format_version(python: str) -> str:
    return f"3.{python.removeprefix('cpython-3')}"


def _get_site_packages(directory: str, python: str) -> str:
    return f"{directory}/lib/python{_format_version(python)}/site-packages"


def _get_python_marker(directory: str) -> str:
    """Return the file that exists when the directory is complete for the current Python."""
    return f"{directory}/{_MARKER}-{_PYTHON}"


def _choose_directory(run: Installation) -> str:
    """Return /opt/mailraft-VERSION, with a suffix if another build of that version is there."""
    program_id = run.manifest.program_id
    plain = f"{LINK}-{run.manifest.version}"
    suffixed = f"{plain}-{program_id[:12]}"
    marker = run.host.read(f"{plain}/{_MARKER}")
    is_free = marker == b"" or not any(run.host.path(plain).glob("[!.]*"))
    if marker == program_id.encode() or (is_free and not run.host.path(suffixed).exists()):
        return plain
    return suffixed
