"""Reads the memory limit that a container or a systemd unit imposes on this process."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

# Version 1 reports the absence of a limit as a number close to 2**63.
_UNLIMITED_BYTES = 2**60
# The key is the type of the file system. Above memory.high, the kernel stalls the process.
_LIMIT_FILES = {"cgroup": ("memory.limit_in_bytes",), "cgroup2": ("memory.max", "memory.high")}
# This matches the root, the mount point, the type and the options in proc_pid_mountinfo(5).
_MOUNT = re.compile(r"^\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) \S* (\S+)$", re.MULTILINE)
_MEMBERSHIP = re.compile(r"^\d+:([^:\n]*):(.+)$", re.MULTILINE)
_INHERITED_LIMIT = re.compile(r"^hierarchical_memory_limit (\d+)$", re.MULTILINE)


def read_memory_limit(root: Path = Path("/")) -> int | None:
    """Return the lowest limit in bytes of this process's cgroup and its parents, if any has one."""
    values: list[str] = []
    for kind, directory in _find_directories(root):
        values.extend(_read(directory / name).strip() for name in _LIMIT_FILES[kind])
        # Version 1 also reveals the limits of the parents that are outside the container.
        values.extend(_INHERITED_LIMIT.findall(_read(directory / "memory.stat")))
    limits = [int(each) for each in values if each.isdecimal()]
    return min((each for each in limits if 0 < each < _UNLIMITED_BYTES), default=None)


def _find_directories(root: Path) -> Iterator[tuple[str, Path]]:
    """Yield the file system type and the directory of the cgroup and of each visible parent."""
    groups = _read_memberships(root)
    mounts = _MOUNT.findall(_read(root / "proc/self/mountinfo"))
    for mount_root, mount_point, kind, options in mounts:
        if kind == "cgroup" and "memory" not in options.split(","):
            continue
        group = groups.get(kind)
        mounted_group = _unescape(mount_root)
        if group is None or not group.is_relative_to(mounted_group):
            continue
        relative = group.relative_to(mounted_group)
        if ".." in relative.parts:
            continue  # The process was moved out of its cgroup namespace.
        for each in (relative, *relative.parents):
            yield kind, root / _unescape(mount_point).lstrip("/") / each


def _read_memberships(root: Path) -> dict[str, PurePosixPath]:
    groups = {}
    for controllers, path in _MEMBERSHIP.findall(_read(root / "proc/self/cgroup")):
        if not controllers:
            groups["cgroup2"] = PurePosixPath(path)
        elif "memory" in controllers.split(","):
            groups["cgroup"] = PurePosixPath(path)
    return groups


def _unescape(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), path)


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""  # The controller is not enabled at this level, or the system has no cgroups.
