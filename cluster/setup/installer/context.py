"""The options, state and report that the steps of one installation share."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Literal

from .host import Host
from .manifest import Manifest
from .paths import STATE_DIRECTORY
from .state import State

DEFAULT_TIMEOUT_S = 300.0


@dataclass(frozen=True, slots=True)
class InstallOptions:
    """The options of the command line, which `--help` describes."""

    dry_run: bool = False
    on_conflict: Literal["fail", "keep", "replace"] = "fail"
    storage_only: bool = False
    allow_older: bool = False
    skip_quorum_check: bool = False
    timeout_s: float = DEFAULT_TIMEOUT_S


@dataclass(slots=True)
class Installation:
    """One run of the installer. `emit` receives each line of the report as it arises."""

    host: Host
    manifest: Manifest
    state: State
    options: InstallOptions
    emit: Callable[[str], None]
    changes: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def announce(self, change: str) -> bool:
        """Report a change, and return whether to make it, which is false in a dry run."""
        self.changes.append(change)
        self.emit(f"would {change}" if self.options.dry_run else change)
        return not self.options.dry_run

    def note(self, text: str) -> None:
        self.notes.append(text)
        self.emit(f"note: {text}")

    def save_state(self) -> None:
        if not self.options.dry_run:
            self.state.save(self.host)

    def back_up(self, path: str) -> None:
        """Save a copy of a file that is about to lose content which no bundle has."""
        content = self.host.read(path)
        if content is not None:
            stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(self.host.now()))
            copy = f"{STATE_DIRECTORY}/replaced/{stamp}{path}"
            self.host.write(copy, content, 0o600)
            self.note(f"the previous {path} is saved as {copy}")


def compute_fingerprint(contents: Iterable[bytes | None]) -> str:
    """Return a digest of the contents of several files, where None stands for a missing file."""
    digests = (hashlib.sha256(each or b"").digest() for each in contents)
    return hashlib.sha256(b"".join(digests)).hexdigest()
