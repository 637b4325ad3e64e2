"""Records which passwords of a passwd-file were imported, so that only changes are applied.

The record is a private file next to the passwd-file. It is not stored in the account, because a
digest allows offline guessing, and more roles may read documents than password hashes.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

from mailraft.common import private_files
from mailraft.common.errors import SettingsError
from mailraft.v1.account_pb2 import Account


class PasswordImportState:
    """The digest of the password field that was last imported into each account."""

    def __init__(self, source: Path) -> None:
        """Read the state of a passwd-file. Raises SettingsError if it is unreadable or invalid."""
        self._is_regular_file = source.is_file()
        self.path = Path(f"{source.resolve()}.import.json")
        self._digests: dict[str, str] = {}
        try:
            self._digests = dict(json.loads(self.path.read_bytes()))
        except FileNotFoundError:
            pass
        except (OSError, ValueError, TypeError) as error:
            raise SettingsError(
                f"the import state {self.path} cannot be read: {error}",
                "delete the file to import all passwords again",
            ) from None

    def is_imported(self, account: Account, field: str) -> bool:
        """Return whether the last import into the account had this password field."""
        return self._digests.get(_identify(account)) == _compute_digest(account, field)

    def record(self, account: Account, field: str) -> None:
        """Record that a password field was imported into the account."""
        self._digests[_identify(account)] = _compute_digest(account, field)

    def save(self, *, dry_run: bool) -> list[str]:
        """Write the state, or return a warning, because the source may be a read-only mount."""
        consequence = "so a repeated import will overwrite passwords that were changed in mailraft"
        if not self._is_regular_file:
            return [f"the source is not a regular file, {consequence}"]
        try:
            private_files.check_writable(self.path.parent)
            if self._digests and not dry_run:
                private_files.replace(self.path, json.dumps(self._digests).encode())
        except OSError as error:
            return [f"{self.path} cannot be written ({error.strerror}), {consequence}"]
        return []


def _identify(account: Account) -> str:
    """Return a key that differs for a recreated account, and for one of another cluster."""
    return f"{account.account_id} {account.incarnation} {account.created_time_ms}"


def _compute_digest(account: Account, field: str) -> str:
    return hashlib.sha256(json.dumps([_identify(account), field]).encode()).hexdigest()
