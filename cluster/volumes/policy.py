"""Applies the settings `require_encryption` and `trusted_volumes` to a process or a command."""

from __future__ import annotations

import json
import os
import resource
import tempfile
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mailraft.cluster.volumes.directories import (
    MailDirectory,
    check_directory,
    list_temporary_directories,
)
from mailraft.cluster.volumes.encryption import EncryptionInspector, EncryptionStatus
from mailraft.common.errors import SettingsError
from mailraft.common.temporary_files import is_writable_directory

# Every user who runs a command must be able to read this file, which rules out /etc/mailraft.
HOST_POLICY_FILE = Path("/etc/mailraft-volumes.toml")
SYSTEM_ROOT = Path("/")
_TRUE = ("1", "true", "yes", "on", "t", "y")  # The settings of processes accept the same words.
_FALSE = ("0", "false", "no", "off", "f", "n")


@dataclass(frozen=True, slots=True)
class VolumePolicy:
    """The two settings, as a process or a command has received them."""

    require_encryption: bool = False
    trusted_volumes: Sequence[Path] = ()

    def inspect(self, directory: MailDirectory) -> str:
        """Return how a directory is encrypted. Raises ClusterError if it is not."""
        return check_directory(directory, self.trusted_volumes, SYSTEM_ROOT)

    def inspect_swap(self) -> EncryptionStatus:
        """Return whether all swap is encrypted. Raises OSError."""
        return EncryptionInspector(self.trusted_volumes, SYSTEM_ROOT).inspect_swap()

    def check(self, directories: Iterable[MailDirectory]) -> None:
        """Raise ClusterError if encryption is required, and a directory does not have it."""
        if self.require_encryption:
            for each in directories:
                self.inspect(each)

    def enforce(
        self, directories: Iterable[MailDirectory], *, has_temporary_files: bool = True
    ) -> None:
        """Check the directories, and keep this process from writing mail anywhere else."""
        if not self.require_encryption:
            return
        self.check(directories)
        if has_temporary_files:
            self._use_checked_temporary_directory()
        _disable_core_dumps()

    def _use_checked_temporary_directory(self) -> None:
        directories = list_temporary_directories(os.environ)
        self.check(directories)
        for each in directories:
            # Python and SQLite would silently fall back to a directory that was not checked.
            if not is_writable_directory(each.path):
                raise SettingsError(
                    f"the {each.purpose} {each.path} is not a writable directory",
                    "create it, or name a directory on an encrypted volume in TMPDIR",
                )
        # Without TMPDIR, Python would choose /tmp, and SQLite /var/tmp.
        tempfile.tempdir = str(directories[0].path.absolute())
        os.environ["TMPDIR"] = tempfile.tempdir


def load_command_policy(variables: Mapping[str, str] = os.environ) -> VolumePolicy:
    """Read the host's policy for commands, which variables override. Raises SettingsError."""
    values = _read_host_policy()
    if word := variables.get("MAILRAFT_REQUIRE_ENCRYPTION", "").lower():
        if word not in (*_TRUE, *_FALSE):
            raise SettingsError(f"MAILRAFT_REQUIRE_ENCRYPTION must be true or false, not {word!r}")
        values["require_encryption"] = word in _TRUE
    if text := variables.get("MAILRAFT_TRUSTED_VOLUMES"):
        try:
            values["trusted_volumes"] = json.loads(text)
        except ValueError:
            values["trusted_volumes"] = None
    paths = values.get("trusted_volumes", [])
    if not isinstance(paths, list) or not all(str(each).startswith("/") for each in paths):
        source = "MAILRAFT_TRUSTED_VOLUMES" if text else HOST_POLICY_FILE
        raise SettingsError(
            f"bad setting trusted_volumes in {source}: must be a list of absolute paths, "
            'such as ["/srv"]'
        )
    return VolumePolicy(values.get("require_encryption", False), [Path(each) for each in paths])


def _read_host_policy() -> dict[str, Any]:
    try:
        values = tomllib.loads(HOST_POLICY_FILE.read_text("utf-8-sig"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise SettingsError(f"cannot read {HOST_POLICY_FILE}: {error}") from error
    # A misspelled name would otherwise turn the checks off.
    if unknown := sorted(values.keys() - {"require_encryption", "trusted_volumes"}):
        raise SettingsError(f"bad setting {unknown[0]} in {HOST_POLICY_FILE}: unknown setting")
    if not isinstance(values.get("require_encryption", False), bool):
        raise SettingsError(
            f"bad setting require_encryption in {HOST_POLICY_FILE}: must be true or false"
        )
    return values


def _disable_core_dumps() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # The kernel ignores that limit if it pipes dumps to a program. This leaves the memory out.
    with suppress(FileNotFoundError):  # The kernel was built without core dumps.
        Path("/proc/self/coredump_filter").write_text("0", "ascii")
