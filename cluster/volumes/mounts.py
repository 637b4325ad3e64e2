"""Reads the mounts of this process, the mount points in /etc/fstab and the swap areas."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

_ESCAPE = re.compile(r"\\([0-7]{3})")


@dataclass(frozen=True, slots=True)
class Mount:
    """One line of /proc/self/mountinfo, which proc_pid_mountinfo(5) describes."""

    id: int
    parent_id: int
    device: str  # MAJOR:MINOR, which all mounts of one file system share.
    root: Path  # The directory of the file system that appears at `point`.
    point: Path
    is_read_only: bool
    type: str
    source: str
    options: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class SwapArea:
    path: Path
    is_file: bool


class MountTable:
    """The mounts of a mount namespace. All paths must be free of symbolic links."""

    def __init__(self, mountinfo: Path) -> None:
        mounts = [_parse_mount(fields) for fields in _read_rows(mountinfo)]
        self._by_id = {each.id: each for each in mounts}
        self._children = {
            (each.parent_id, each.point): each for each in mounts if each.parent_id != each.id
        }
        roots = (each for each in mounts if each.point == Path("/") and not self._get_parent(each))
        self._root = next(roots, None)

    def find(self, path: Path) -> Mount | None:
        """Return the mount on which a path lies, or None if a chroot hides that mount.

        The longest matching mount point would be wrong, because a later mount can cover it.
        """
        mount = self._root
        for directory in (*reversed(path.parents), path):
            while mount is not None and (mount.id, directory) in self._children:
                mount = self._children[mount.id, directory]
        return mount

    def list_below(self, directory: Path) -> list[Mount]:
        """Return the visible mounts below a directory."""
        return [
            each
            for each in self._by_id.values()
            if directory in each.point.parents and self.find(each.point) is each
        ]

    def is_mounted(self, point: Path) -> bool:
        """Return whether something other than the directory itself is mounted at a path.

        systemd binds each writable directory of a service onto itself, whatever lies below.
        """
        mount = self.find(point)
        while mount is not None and mount.point == point:
            parent = self._get_parent(mount)
            if parent is None or parent.device != mount.device:
                return True
            if mount.root != parent.root / point.relative_to(parent.point):
                return True
            mount = parent
        return False

    def find_volume(self, point: Path) -> Mount | None:
        """Return the mount at a path, unless it belongs to the file system of the parent directory.

        With PrivateTmp, for example, /var/tmp is a mount point even if it has no volume.
        """
        mount = self.find(point)
        if mount is None or point == Path("/"):
            return mount
        parent = self.find(point.parent)
        return mount if parent is not None and parent.device != mount.device else None

    def _get_parent(self, mount: Mount) -> Mount | None:
        return None if mount.parent_id == mount.id else self._by_id.get(mount.parent_id)


def read_mount_points(fstab: Path) -> list[Path]:
    """Return the directories on which fstab(5) mounts another directory or a file system."""
    try:
        rows = _read_rows(fstab)
    except FileNotFoundError, PermissionError:
        return []  # A container has no such file, and the units also wait for their mounts.
    entries = [row for row in rows if len(row) > 2 and not row[0].startswith("#")]
    return [
        Path(_unescape(point))
        for source, point, kind, *_ in entries
        if point.startswith("/") and kind not in ("swap", "ignore") and Path(source) != Path(point)
    ]


def read_swap_areas(swaps: Path) -> list[SwapArea]:
    """Return the active swap areas. Raises OSError."""
    try:
        rows = _read_rows(swaps)
    except FileNotFoundError:
        return []  # The kernel was built without swap.
    return [SwapArea(Path(_unescape(path)), kind == "file") for path, kind, *_ in rows[1:]]


def _read_rows(path: Path) -> list[list[str]]:
    return [list(map(os.fsdecode, line.split())) for line in path.read_bytes().split(b"\n") if line]


def _parse_mount(fields: list[str]) -> Mount:
    kind, *source, options = fields[fields.index("-", 6) + 1 :]  # The source may be empty.
    pairs = (each.partition("=") for each in options.split(","))
    return Mount(
        id=int(fields[0]),
        parent_id=int(fields[1]),
        device=fields[2],
        root=Path(_unescape(fields[3])),
        point=Path(_unescape(fields[4])),
        is_read_only="ro" in fields[5].split(","),
        type=kind,
        source=_unescape("".join(source)),
        options={name: _unescape(value) for name, _, value in pairs},
    )


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1], 8)), text)
