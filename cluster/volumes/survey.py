"""Asks the device mapper and ZFS how they encrypt, and saves the answers for the services.

Only root can read the table of a device-mapper device, and `zfs` needs /dev/zfs, which the sandbox
of the units hides. mailraft-volumes.service therefore runs this module before each start of a
service. ExecStartPre=+ could not replace that unit, because DevicePolicy also applies to it.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from functools import cached_property
from pathlib import Path

from mailraft.common import private_files

SURVEY_FILE = "run/mailraft-volumes/survey.json"
SURVEY_ADVICE = "run `systemctl start mailraft-volumes`"
_TIMEOUT_S = 20.0
_SYSTEM_PATH = "/usr/local/sbin:/usr/sbin:/sbin"

Answers = dict[str, list[str]]


class Survey:
    """The current answers, or the saved ones if this process may not ask.

    /sys and /run are looked up below `root`.
    """

    def __init__(self, root: Path) -> None:
        self._root = root

    def find_ciphers(self, device: Path) -> list[str] | None:
        """Return the cipher of each segment of a device in sysfs, or None if they are unknown.

        A segment that does not use dm-crypt has the cipher "".
        """
        return self._ciphers.get(_identify(device))

    def find_zfs_encryption(self, dataset: str) -> str | None:
        """Return the property `encryption` of a dataset, or None if it is unknown."""
        return next(iter(self._datasets.get(dataset, ())), None)

    def list_pool_devices(self, pool: str) -> list[Path]:
        """Return the devices and files of a ZFS pool, including its logs and caches."""
        return [Path(each) for each in self._pools.get(pool, ())]

    def save(self) -> None:
        """Replace the saved answers with the current ones. They contain no key."""
        answers = {
            "ciphers": self._ask_for_ciphers(),
            "datasets": _ask_for_datasets(),
            "pools": _ask_for_pools(),
        }
        path = self._root / SURVEY_FILE
        path.parent.mkdir(parents=True, exist_ok=True)
        private_files.replace(path, json.dumps(answers).encode(), 0o644)

    @cached_property
    def _ciphers(self) -> Answers:
        return self._ask_for_ciphers() or self._load("ciphers")

    @cached_property
    def _datasets(self) -> Answers:
        return _ask_for_datasets() or self._load("datasets")

    @cached_property
    def _pools(self) -> Answers:
        return _ask_for_pools() or self._load("pools")

    def _load(self, name: str) -> Answers:
        try:
            return dict(json.loads((self._root / SURVEY_FILE).read_bytes())[name])
        except OSError, ValueError, KeyError, TypeError:
            return {}

    def _ask_for_ciphers(self) -> Answers:
        devices = list(self._root.glob("sys/class/block/dm-*"))
        if not devices:
            return {}
        by_name: Answers = {}
        for line in _run("dmsetup", "table"):
            name, _, segment = line.partition(": ")
            match segment.split():
                case [_, _, "crypt", cipher, *_]:
                    by_name.setdefault(name, []).append(cipher)
                case _:
                    by_name.setdefault(name, []).append("")
        names = {device: read_attribute(device / "dm/name") for device in devices}
        return {_identify(each): by_name[name] for each, name in names.items() if name in by_name}


def read_attribute(path: Path) -> str:
    """Return the value of an attribute in sysfs, or "" if the device does not have it."""
    try:
        return os.fsdecode(path.read_bytes()).strip()
    except FileNotFoundError, NotADirectoryError:
        return ""


def _identify(device: Path) -> str:
    """Return a key under which a later device with the same name does not find old answers."""
    return " ".join(read_attribute(device / each) for each in ("dm/name", "dm/uuid", "diskseq"))


def _ask_for_datasets() -> Answers:
    lines = _run("zfs", "get", "-H", "-t", "filesystem", "-o", "name,value", "encryption")
    return {name: values for name, *values in (line.split("\t") for line in lines)}


def _ask_for_pools() -> Answers:
    pools: Answers = {}
    for pool in _run("zpool", "list", "-H", "-o", "name"):
        lines = map(str.strip, _run("zpool", "status", "-L", "-P", pool))
        pools[pool] = [line.split()[0] for line in lines if line.startswith("/")]
    return pools


def _run(name: str, *arguments: str) -> list[str]:
    """Return the lines that a program prints, or none if it is missing or fails."""
    program = shutil.which(name, path=f"{os.environ.get('PATH', os.defpath)}:{_SYSTEM_PATH}")
    if program is None:
        return []
    try:
        result = subprocess.run(
            [program, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_TIMEOUT_S,
            check=True,
        )
    except OSError, subprocess.SubprocessError:
        return []
    return os.fsdecode(result.stdout).splitlines()


if __name__ == "__main__":
    os.umask(0o022)  # The users of all services read the file.
    Survey(Path("/")).save()
