"""Checks that a directory for mail is mounted and encrypted, without creating anything in it."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from mailraft.cluster.volumes.encryption import EncryptionInspector, resolve
from mailraft.cluster.volumes.mounts import read_mount_points
from mailraft.common.errors import ClusterError
from mailraft.common.temporary_files import choose_temporary_directory

# This reaches every directory of a node, but not the countless chunks of a backup store.
LINK_DEPTH_MAX = 3
_GUIDE = "docs/encryption.md#encrypted-volumes"


class VolumeNotEncryptedError(ClusterError):
    """Mail would be written to a volume that is not known to be encrypted.

    The exit status lets systemd try again, because the right volume may be mounted later.
    """

    reason = "VOLUME_NOT_ENCRYPTED"


class VolumeNotMountedError(ClusterError):
    """Mail would be written below a mount point whose volume is missing."""

    reason = "VOLUME_NOT_MOUNTED"


@dataclass(frozen=True, slots=True)
class MailDirectory:
    """A directory that receives mail. `purpose` is its name in messages."""

    path: Path
    purpose: str
    # False for a shared directory such as /var/tmp, whose other entries belong to other programs.
    includes_entries: bool = True


def list_temporary_directories(environment: Mapping[str, str]) -> list[MailDirectory]:
    """Return the directory for temporary files, followed by that of SQLite if it has its own."""
    general = environment.get("TMPDIR") or choose_temporary_directory(environment)
    directories = [MailDirectory(Path(general), "temporary directory", includes_entries=False)]
    if sqlite := environment.get("SQLITE_TMPDIR"):
        directories.append(MailDirectory(Path(sqlite), "SQLITE_TMPDIR", includes_entries=False))
    return directories


def check_directory(directory: MailDirectory, trusted: Collection[Path], root: Path) -> str:
    """Return how a directory is encrypted. /proc, /sys and /etc are looked up below `root`.

    Raises VolumeNotMountedError or VolumeNotEncryptedError.
    """
    subject = f"the {directory.purpose} {directory.path}"
    with suppress(OSError):  # This makes autofs mount the volume before the mounts are read.
        os.stat(f"{directory.path}/.")  # noqa: PTH116  # Path would drop the dot.
    try:
        inspector = EncryptionInspector(trusted, root)
        mount_points = [resolve(each) for each in read_mount_points(root / "etc/fstab")]
        reasons = []
        for path in _iter_locations(directory, inspector, [*mount_points, *trusted]):
            where = subject if path == directory.path else f"{path} in {subject}"
            _require_mounts(path, where, inspector, mount_points, trusted)
            reasons.append(_require_encryption(path, where, inspector))
    except OSError as error:
        raise VolumeNotEncryptedError(
            f"cannot tell whether {subject} is encrypted: {error}",
            "require_encryption needs Linux with a readable /proc and /sys",
        ) from error
    return ", and ".join(dict.fromkeys(reasons))


def _iter_locations(
    directory: MailDirectory, inspector: EncryptionInspector, expected_mounts: Collection[Path]
) -> Iterator[Path]:
    """Yield a directory, and each path in it that may lead to another file system."""
    yield directory.path
    if not directory.includes_entries:
        return
    links = list(_iter_links(directory.path, LINK_DEPTH_MAX))
    yield from links
    for top in map(resolve, (directory.path, *links)):
        yield from (each for each in map(resolve, expected_mounts) if top in each.parents)
        yield from (m.point for m in inspector.mounts.list_below(top) if not m.is_read_only)


def _iter_links(directory: Path, depth: int) -> Iterator[Path]:
    """Yield the symbolic links below a directory, except those that lead to a file."""
    try:
        with os.scandir(directory) as listing:
            entries = [each for each in listing if not each.is_file(follow_symlinks=False)]
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return  # Nothing is written to a directory of another user, such as lost+found.
    for entry in entries:
        is_directory = os.path.isdir(entry)  # noqa: PTH112  # EACCES
        if entry.is_symlink() and (is_directory or not os.path.exists(entry)):  # noqa: PTH110
            yield Path(entry)
        if is_directory and depth > 1:
            yield from _iter_links(Path(entry), depth - 1)


def _require_mounts(
    path: Path,
    where: str,
    inspector: EncryptionInspector,
    mount_points: Collection[Path],
    trusted: Collection[Path],
) -> None:
    """Refuse a path whose own volume is missing, even if the volume below is encrypted."""
    resolved = resolve(path)
    for point in mount_points:
        if resolved.is_relative_to(point) and not inspector.mounts.is_mounted(point):
            raise VolumeNotMountedError(
                f"{where} needs the volume {point}, which is not mounted",
                "unlock and mount it, or remove it from /etc/fstab",
            )
    for point in map(resolve, trusted):
        if resolved.is_relative_to(point) and inspector.mounts.find_volume(point) is None:
            raise VolumeNotMountedError(
                f"{where} needs the volume {point}, which is not mounted",
                "mount it, or correct trusted_volumes, which must name the mount point of a "
                "whole volume",
            )


def _require_encryption(path: Path, where: str, inspector: EncryptionInspector) -> str:
    status = inspector.inspect_path(path)
    if status.is_encrypted:
        return status.reason
    resolved = resolve(path)
    points = (each for each in (resolved, *resolved.parents) if inspector.mounts.find_volume(each))
    raise VolumeNotEncryptedError(
        f"{where} is not known to be encrypted: {status.reason}",
        f"mount an encrypted volume there; if the provider encrypts the volume "
        f"{next(points, '/')}, add that path to trusted_volumes ({_GUIDE})",
    )
