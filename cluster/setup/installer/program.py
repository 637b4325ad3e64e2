"""Installs the program into a directory of its own, and points /opt/mailraft to it.

The directory is a virtual environment of the Python that runs the installer, which the shell script
at the start of the bundle has selected.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
import tempfile
from pathlib import Path, PurePosixPath

from . import native_libraries, system
from .archive import Bundle
from .context import Installation
from .errors import InstallError, RefusedError
from .paths import COMMAND_LINK, LINK, USER
from .python_guard import render_script

# This file holds the program id when the directory is complete, and is empty until then.
_MARKER = ".bundle"
# This file holds the path of the interpreter to which the environment links.
_INTERPRETER_MARKER = ".bundle-python"
_WHEELS = PurePosixPath("program/wheels")
# This directory has the source of the LDAP client, and the wheels of the tools that build it.
_SOURCES = _WHEELS / "sources"
_LDAP_CLIENT = "bonsai"
_BUILD_PACKAGES = ("gcc", "libc6-dev", "libldap-dev", "libsasl2-dev")


def check_host(run: Installation, bundle: Bundle) -> None:
    """Raise RefusedError if the bundle's program cannot be installed on this host."""
    built_for = bundle.read("program/platform.txt").decode().strip()
    local = f"{sys.implementation.cache_tag} {platform.machine()}"
    if local != built_for:
        raise RefusedError(
            f"the bundle was built for {built_for}, but this host has {local}",
            "install it with `sh`, and run `mailraft setup` on a workstation with the same "
            "architecture as this host",
        )
    link = run.host.path(LINK)
    if link.exists() and not link.is_symlink():
        raise RefusedError(
            f"{LINK} must be a symbolic link, because an upgrade points it to another release",
            f"mv -T {LINK} {LINK}-previous && ln -sT mailraft-previous {LINK}",
        )


def install(run: Installation, bundle: Bundle) -> str:
    """Install the program unless it is already there, and return its directory.

    Raises RefusedError if the program cannot run on this host.
    """
    directory = _choose_directory(run)
    interpreter = os.path.realpath(sys.executable)
    is_complete = bool(run.host.read(f"{directory}/{_MARKER}"))
    if not is_complete:
        if run.announce(f"install mailraft {run.manifest.version} in {directory}"):
            _create_environment(run, bundle, directory, interpreter)
        return directory
    has_moved = run.host.read(f"{directory}/{_INTERPRETER_MARKER}") != os.fsencode(interpreter)
    if has_moved and run.announce(f"make {directory} use {interpreter}"):
        _replace_interpreter(run, directory, interpreter)
    # An upgrade of Debian or a move to another hypervisor may have broken a library since then.
    if not (has_moved and run.options.dry_run):
        _ensure_native_libraries(run, bundle, directory)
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


def _create_environment(
    run: Installation, bundle: Bundle, directory: str, interpreter: str
) -> None:
    host = run.host
    # A virtual environment cannot be renamed, so an incomplete one is built again in place.
    shutil.rmtree(host.path(directory), ignore_errors=True)
    host.write(f"{directory}/{_MARKER}", b"", 0o644)
    host.write(f"{directory}/sbom.cdx.json", bundle.read("program/sbom.cdx.json"), 0o644)
    host.run(interpreter, "-I", "-m", "venv", directory)
    _run_pip(run, bundle, directory, _list_files(bundle, _WHEELS, ".whl"))
    _ensure_native_libraries(run, bundle, directory)
    command = f"{directory}/bin/mailraft"
    remedy = f"run `sh {run.manifest.host}.bundle` again"
    host.write(command, render_script(f"{directory}/bin/python", remedy).encode(), 0o755)
    version, _, core = host.run(command, "version").strip().partition("\n")
    if version != f"mailraft {run.manifest.version}":
        raise InstallError(f"{directory} contains {version}, not mailraft {run.manifest.version}")
    if core != "core: native":
        run.note(f"the nodes will be slower than they could be: {core}")
    _record_interpreter(run, directory, interpreter)
    host.write(f"{directory}/{_MARKER}", run.manifest.program_id.encode(), 0o644)


def _replace_interpreter(run: Installation, directory: str, interpreter: str) -> None:
    """Link the environment to another Python 3.14. The services may be running meanwhile."""
    run.host.write(f"{directory}/{_INTERPRETER_MARKER}", b"", 0o644)
    # The venv module would keep the links to the previous interpreter.
    for path in run.host.path(f"{directory}/bin").iterdir():
        if path.is_symlink():
            path.unlink()
    run.host.run(interpreter, "-I", "-m", "venv", "--without-pip", directory)
    _record_interpreter(run, directory, interpreter)


def _record_interpreter(run: Installation, directory: str, interpreter: str) -> None:
    # A marker must not survive a power failure that the files do not survive.
    run.host.run("sync", "--file-system", directory)
    run.host.write(f"{directory}/{_INTERPRETER_MARKER}", os.fsencode(interpreter), 0o644)


def _ensure_native_libraries(run: Installation, bundle: Bundle, directory: str) -> None:
    """Raise RefusedError unless the services can import every native library."""
    python = f"{directory}/bin/python"
    sources = _list_files(bundle, _SOURCES, ".tar.gz")
    # The workstation's build of the LDAP client fits only the libldap of its own Debian release.
    if sources and run.host.try_run(python, "-I", "-c", f"import {_LDAP_CLIENT}").returncode:
        system.install_packages(run, _BUILD_PACKAGES)
        if not run.announce("compile the LDAP client"):
            return
        _run_pip(run, bundle, directory, _list_files(bundle, _SOURCES, ".whl"))
        _run_pip(run, bundle, directory, sources, "--no-build-isolation", "--force-reinstall")
        run.host.run("sync", "--file-system", directory)
    result = run.host.try_run(*native_libraries.build_command(python), user=USER)
    if result.returncode:
        raise RefusedError(*native_libraries.describe_failure(result))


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


def _list_files(bundle: Bundle, directory: PurePosixPath, suffix: str) -> list[str]:
    return [
        name
        for name in bundle.names
        if name.endswith(suffix) and PurePosixPath(name).parent == directory
    ]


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
