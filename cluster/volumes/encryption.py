"""Follows a path through its file system down to the disks, and decides whether it is encrypted."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

from mailraft.cluster.volumes.mounts import Mount, MountTable, SwapArea, read_swap_areas
from mailraft.cluster.volumes.survey import SURVEY_ADVICE, Survey, read_attribute
from mailraft.common import file_status

# cryptsetup also gives the prefix CRYPT- to VERITY, INTEGRITY and SUBDEV, which do not encrypt.
_CRYPT_UUID = re.compile(r"CRYPT-(LUKS\d|PLAIN|LOOPAES|TCRYPT|BITLK|FVAULT2)-")
_NULL_CIPHER = "cipher_null"


@dataclass(frozen=True, slots=True)
class EncryptionStatus:
    """Whether data is encrypted before it reaches a disk. What is unknown counts as unencrypted."""

    is_encrypted: bool
    reason: str


class EncryptionInspector:
    """Judges paths and swap areas. The constructor and the methods raise OSError.

    `trusted` has the mount points and swap devices for which the operator vouches. /proc and /sys
    are looked up below `root`.
    """

    def __init__(self, trusted: Collection[Path], root: Path) -> None:
        self.mounts = MountTable(root / "proc/self/mountinfo")
        self._root = root
        self._survey = Survey(root)
        self._trusted = trusted
        volumes = {each: self.mounts.find_volume(resolve(each)) for each in trusted}
        self._trusted_devices = {mount.device: each for each, mount in volumes.items() if mount}
        self._pending: set[str] = set()

    def inspect_path(self, path: Path) -> EncryptionStatus:
        """Judge the file system on which a path lies, or on which it would be created."""
        mount = self.mounts.find(resolve(path))
        if mount is None:
            return EncryptionStatus(False, "its mount is not visible to this process")
        if point := self._trusted_devices.get(mount.device):
            return EncryptionStatus(True, f"trusted_volumes names {point}")
        if mount.device in self._pending:
            return EncryptionStatus(
                False, f"the storage of {mount.point} is not visible to this process"
            )
        self._pending.add(mount.device)
        try:
            return self._inspect_mount(mount)
        finally:
            self._pending.remove(mount.device)

    def inspect_swap(self) -> EncryptionStatus:
        areas = read_swap_areas(self._root / "proc/swaps")
        if not areas:
            return EncryptionStatus(True, "there is no swap")
        return _require_all(map(self._inspect_swap_area, areas))

    def _inspect_swap_area(self, area: SwapArea) -> EncryptionStatus:
        if area.path in self._trusted:
            status = EncryptionStatus(True, "trusted_volumes names it")
        elif area.is_file:
            status = self._inspect_backing_path(area.path)
        else:
            status = self._inspect_device_file(area.path)
        return EncryptionStatus(status.is_encrypted, f"swap on {area.path}: {status.reason}")

    def _inspect_mount(self, mount: Mount) -> EncryptionStatus:
        match mount.type:
            case "ramfs":
                return EncryptionStatus(True, "ramfs is never written to a disk")
            case "tmpfs" if "noswap" in mount.options:
                return EncryptionStatus(True, "tmpfs with noswap is never written to a disk")
            case "tmpfs":
                swap = self.inspect_swap()
                return EncryptionStatus(
                    swap.is_encrypted, f"tmpfs depends on swap, and {swap.reason}"
                )
            case "overlay" if "upperdir" in mount.options:
                return self._inspect_backing_path(Path(mount.options["upperdir"]))
            case "btrfs":
                return self._inspect_btrfs(mount)
            case "zfs":
                return self._inspect_zfs(mount.source)
            case _:
                return self._inspect_single_device(mount)

    def _inspect_single_device(self, mount: Mount) -> EncryptionStatus:
        device = self._root / "sys/dev/block" / mount.device
        # The device number of these file systems names only one of their devices.
        has_other_devices = mount.type == "bcachefs" or "rtdev" in mount.options
        if has_other_devices or not file_status.exists(device):
            return EncryptionStatus(
                False, f"the disks of this {mount.type} file system are unknown"
            )
        status = self._inspect_device(device)
        if status.is_encrypted and mount.type in ("ext3", "ext4"):
            return _require_all([status, *self._inspect_journals(mount, device.resolve().name)])
        return status

    def _inspect_journals(self, mount: Mount, name: str) -> list[EncryptionStatus]:
        """Judge the other devices to which ext4 on the device `name` may write file contents."""
        # The mount table omits the options that are defaults in the superblock.
        options = read_attribute(self._root / "proc/fs/ext4" / name / "options").split()
        if "data=journal" not in options and mount.options.get("data") != "journal":
            return []
        # An internal journal is listed as DEVICE-INODE, and an external one as its own device.
        journals = sorted(each.name for each in self._root.glob("proc/fs/jbd2/*"))
        if any(re.fullmatch(rf"{re.escape(name)}-\d+", each) for each in journals):
            return []
        # The kernel does not tell to which file system an external journal belongs.
        devices = (self._root / "sys/class/block" / each for each in journals)
        statuses = [self._inspect_device(each) for each in devices if file_status.exists(each)]
        if not statuses:
            return [EncryptionStatus(False, f"the journal of /dev/{name} is on an unknown device")]
        return [
            EncryptionStatus(each.is_encrypted, f"for its external journal, {each.reason}")
            for each in statuses
        ]

    def _inspect_backing_path(self, path: Path) -> EncryptionStatus:
        """Judge a path that the kernel has named, possibly for another mount namespace."""
        if not path.is_absolute() or not os.path.exists(path):  # noqa: PTH110  # EACCES
            return EncryptionStatus(False, f"it is stored in {path}, which this process cannot see")
        return self.inspect_path(path)

    def _inspect_btrfs(self, mount: Mount) -> EncryptionStatus:
        """Judge all devices of the file system, of which the mount table names only one."""
        device = self._find_device(Path(mount.source))
        for members in self._root.glob("sys/fs/btrfs/*/devices"):
            if device is not None and file_status.exists(members / device.name):
                return _require_all(map(self._inspect_device, sorted(members.iterdir())))
        return EncryptionStatus(
            False, f"the devices of the btrfs file system on {mount.source} are unknown"
        )

    def _inspect_zfs(self, dataset: str) -> EncryptionStatus:
        encryption = self._survey.find_zfs_encryption(dataset)
        if encryption is None:
            return EncryptionStatus(
                False, f"`zfs get encryption {dataset}` failed ({SURVEY_ADVICE})"
            )
        if encryption.startswith("aes-"):
            return EncryptionStatus(True, f"ZFS encrypts {dataset} with {encryption}")
        statuses = [
            self._inspect_device_file(each)
            if each.is_relative_to("/dev")
            else self._inspect_backing_path(each)
            for each in self._survey.list_pool_devices(dataset.partition("/")[0])
        ]
        if statuses and all(each.is_encrypted for each in statuses):
            return _require_all(statuses)
        return EncryptionStatus(False, f"the ZFS dataset {dataset} has encryption={encryption}")

    def _inspect_device_file(self, path: Path) -> EncryptionStatus:
        device = self._find_device(path)
        if device is None:
            return EncryptionStatus(False, f"{path} is not in /sys/class/block")
        return self._inspect_device(device)

    def _find_device(self, path: Path) -> Path | None:
        """Return the directory of a device in sysfs, without the need for its file in /dev."""
        devices = self._root / "sys/class/block"
        if path.parent.name == "mapper":
            mapped = devices.glob("dm-*")
            return next((d for d in mapped if read_attribute(d / "dm/name") == path.name), None)
        device = devices / resolve(path).name
        return device if file_status.exists(device) else None

    def _inspect_device(self, link: Path) -> EncryptionStatus:
        """Judge a block device, which is encrypted by dm-crypt or by all devices below it."""
        device = link.resolve()
        if file_status.exists(device / "partition"):
            return self._inspect_device(device.parent)
        own = self._inspect_mapping(device) if file_status.exists(device / "dm") else None
        if own is not None and own.is_encrypted:
            return own
        lower = self._inspect_lower_layer(device)
        return lower if lower.is_encrypted or own is None else own

    def _inspect_lower_layer(self, device: Path) -> EncryptionStatus:
        if lower_devices := sorted(device.glob("slaves/*")):
            return _require_all(map(self._inspect_device, lower_devices))
        if backing_file := read_attribute(device / "loop/backing_file"):
            return self._inspect_backing_path(Path(backing_file))
        if device.name.startswith("zram"):
            writeback = read_attribute(device / "backing_dev")
            if writeback in ("", "none"):
                return EncryptionStatus(True, f"{device.name} is in memory")
            return self._inspect_device_file(Path(writeback))
        return EncryptionStatus(False, f"/dev/{device.name} is written without dm-crypt")

    def _inspect_mapping(self, device: Path) -> EncryptionStatus | None:
        """Judge a device of the device mapper by itself, or return None if it is not dm-crypt."""
        name = f"/dev/mapper/{read_attribute(device / 'dm/name')}"
        ciphers = self._survey.find_ciphers(device)
        if ciphers is None:
            if not _CRYPT_UUID.match(read_attribute(device / "dm/uuid")):
                return None
            if self._is_null_cipher_in_use():
                problem = f"a null cipher is in use, and only root can read the cipher of {name}"
                return EncryptionStatus(False, f"{problem} ({SURVEY_ADVICE})")
        elif not any(ciphers):
            return None
        elif not all(ciphers):
            return EncryptionStatus(False, f"only a part of {name} is encrypted")
        elif any(_NULL_CIPHER in each for each in ciphers):
            return EncryptionStatus(False, f"{name} has a null cipher")
        return EncryptionStatus(True, f"dm-crypt encrypts {name}")

    def _is_null_cipher_in_use(self) -> bool:
        """Return whether any part of the kernel, such as dm-crypt or IPsec, holds a null cipher."""
        for entry in (self._root / "proc/crypto").read_text("ascii").split("\n\n"):
            fields = dict(re.findall(r"(?m)^(\w+) *: (.*)$", entry))
            # The registration of an algorithm holds its first reference.
            if _NULL_CIPHER in fields.get("name", "") and fields.get("refcnt") != "1":
                return True
        return False


def resolve(path: Path) -> Path:
    """Return an absolute path without symbolic links. Unlike Path.resolve, accept a loop."""
    return Path(os.path.realpath(path))


def _require_all(statuses: Iterable[EncryptionStatus]) -> EncryptionStatus:
    reasons = []
    for each in statuses:
        if not each.is_encrypted:
            return each
        reasons.append(each.reason)
    return EncryptionStatus(True, ", and ".join(dict.fromkeys(reasons)))
