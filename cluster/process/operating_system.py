"""Refuses to start a node on an operating system that cannot run one."""

from __future__ import annotations

import platform

from mailraft.cluster.errors import SettingsError


def require_linux() -> None:
    """Raise SettingsError unless this is Linux, whose clocks and system calls a node relies on."""
    system = platform.system()
    if system != "Linux":
        name = "macOS" if system == "Darwin" else system
        raise SettingsError(
            f"a storage node needs Linux, and this is {name}",
            "run the cluster in a container (deploy/container) or a Linux virtual machine, and "
            "connect to it from here",
        )
