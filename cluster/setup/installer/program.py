"""Installs the program into a directory of its own, and points /opt/mailraft to it."""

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

# This file holds the program id when the directory is complete, and is empty until then.
_MARKER = ".bundle"


def check_host(run: Installation, bundle: Bundle) -> None:
    """Raise RefusedError if the bundle's program cannot be installed on this host."""
    built_for = bundle.read("program/platform.txt").decode().strip()
    local = f"{sys.implementation.cache_tag} {platform.machine()}"
    if built_for != local:
        raise RefusedError(
            f"the bundle was built for {built_for}, but this host has {local}",
            "run `mailraft setup` with the same Python version and architecture as the hosts",
        )
    link = run.host.path(LINK)
    if link.exists() and not link.is_symlink():
        raise RefusedError(
            f"{LINK} must be a symbolic link, because an upgrade points it to another release",
            f"mv -T {LINK} {LINK}-previous && ln -sT mailraft-previous {LINK}",
        )


def install(run: Installation, bundle: Bundle) -> str:
    """Install the program unless it is already there, and return its directory."""
    host, manifest = run.host, run.manifest
    directory = _choose_directory(run)
    marker = f"{directory}/{_MARKER}"
    if host.read(marker) or not run.announce(f"install mailraft {manifest.version} in {directory}"):
        return directory
    # A virtual environment cannot be renamed, so an incomplete one is built again in place.
    shutil.rmtree(host.path(directory), ignore_errors=True)
    host.write(marker, b"", 0o644)
    host.run(sys.executable, "-m", "venv", directory)
    with tempfile.TemporaryDirectory() as temporary:
        wheels = {
            Path(temporary, PurePosixPath(name).name): name
            for name in bundle.names
            if name.startswith("program/wheels/")
        }
        for path, name in wheels.items():
            path.write_bytes(bundle.read(name))
        pip = (f"{directory}/bin/python", "-m", "pip", "--isolated", "--disable-pip-version-check")
        host.run(*pip, "install", "--quiet", "--no-index", "--no-deps", *map(str, wheels))
    version, _, core = host.run(f"{directory}/bin/mailraft", "version").strip().partition("\n")
    if version != f"mailraft {manifest.version}":
        raise InstallError(f"{directory} contains {version}, not mailraft {manifest.version}")
    if core != "core: native":
        run.note(f"the nodes will be slower than they could be: {core}")
    # The marker must not survive a power failure that the files do not survive.
    host.run("sync", "--file-system", directory)
    host.write(marker, manifest.program_id.encode(), 0o644)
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
