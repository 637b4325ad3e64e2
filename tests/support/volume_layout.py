"""Simulates the parts of /proc, /sys and /etc that describe the disks of a host."""

from __future__ import annotations

from pathlib import Path

import pytest

from mailraft.cluster.volumes import policy, survey

LUKS = "CRYPT-LUKS2-5c1d0f6e8a3b4c2d9e7f1a2b3c4d5e6f-mail"
LVM = "LVM-Yx3kq0bTfWm1ZrA7cVd9sLh2NpE5uGj8"


class VolumeLayout:
    """A host whose root file system is on the unencrypted partition sda1."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.outputs: dict[str, str] = {}  # The programs that work, by their first two words.
        self._numbers: dict[str, str] = {}
        self._mounts: list[str] = []
        monkeypatch.setattr(policy, "SYSTEM_ROOT", root)
        monkeypatch.setattr(policy, "HOST_POLICY_FILE", root / "etc/mailraft-volumes.toml")
        monkeypatch.setattr(survey, "_run", self._run)
        self.set_null_cipher_users(0)
        self.add_device("sda")
        self.add_partition("sda1", "sda")
        self.mount("/", "sda1", parent=0)

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(f"{text}\n")

    def add_device(self, name: str, *lower: str, directory: str = "sys/devices/block") -> None:
        number = self._numbers[name] = f"254:{len(self._numbers)}"
        device = self.root / directory / name
        (device / "slaves").mkdir(parents=True)
        self._link(f"sys/class/block/{name}", device)
        self._link(f"sys/dev/block/{number}", device)
        for each in lower:
            self._link(f"{directory}/{name}/slaves/{each}", self.root / "sys/class/block" / each)

    def add_partition(self, name: str, disk: str) -> None:
        self.add_device(name, directory=f"sys/devices/block/{disk}")
        self.write(f"sys/class/block/{name}/partition", "1")

    def add_mapping(self, device: str, name: str, uuid: str, *lower: str) -> None:
        self.add_device(device, *lower)
        self.write(f"sys/class/block/{device}/dm/name", name)
        self.write(f"sys/class/block/{device}/dm/uuid", uuid)

    def add_luks(self, device: str, name: str = "mail") -> None:
        """Add an unlocked LUKS volume on a disk of its own."""
        self.add_device(f"disk-{device}")
        self.add_mapping(device, name, LUKS, f"disk-{device}")

    def add_btrfs_device(self, device: str) -> None:
        self._link(f"sys/fs/btrfs/0b5e/devices/{device}", self.root / "sys/class/block" / device)

    def mount(
        self,
        point: str | Path,
        source: str,
        kind: str = "ext4",
        options: str = "rw",
        *,
        root: str = "/",
        parent: int = 1,
    ) -> int:
        """Mount a device or another source, and return the ID of the mount."""
        mount_id = len(self._mounts) + 1
        number = self._numbers.get(source, f"0:{mount_id}")
        escaped = str(point).replace(" ", "\\040")
        self._mounts.append(
            f"{mount_id} {parent} {number} {root} {escaped} rw shared:1 - {kind} {source} {options}"
        )
        self.write("proc/self/mountinfo", "\n".join(self._mounts))
        return mount_id

    def set_swap(self, path: str | Path, kind: str = "partition") -> None:
        self.write(
            "proc/swaps", f"Filename\tType\tSize\tUsed\tPriority\n{path} {kind}\t1020\t0\t-2"
        )

    def set_null_cipher_users(self, count: int) -> None:
        entries = {"xts(aes)": 2, "ecb(cipher_null)": 1 + count, "cipher_null": 1}
        lines = (f"name         : {name}\nrefcnt       : {n}\n" for name, n in entries.items())
        self.write("proc/crypto", "\n".join(lines))

    def save_survey(self) -> None:
        """Save the programs' answers, and let them fail afterwards, as they do for a service."""
        survey.Survey(self.root).save()
        self.outputs.clear()

    def _link(self, path: str, target: Path) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).symlink_to(target)

    def _run(self, program: str, command: str, *_: str) -> list[str]:
        return self.outputs.get(f"{program} {command}", "").splitlines()
