"""Records which passwords of a passwd-file were imported, so that only changes are applied.

The record is a private file next to the passwd-file. It is not stored in the account, because a
digest allows offline guessing, and more roles may read documents than password hashes.
"""

from __future__ import annotations

import hmac
import json
import secrets
from collections.abc import Iterable
from pathlib import Path

from mailraft.common import private_files
from mailraft.common.errors import SettingsError
from mailraft.common.file_status import is_file
from mailraft.v1.account_pb2 import Account


class PasswordImportState:
    """The digest of the password field that was last imported into each account."""

    def __init__(self, source: Path, users: Iterable[str]) -> None:
        """Read the state of a passwd-file with these users, or raise SettingsError."""
        self._is_regular_file = is_file(source)
        self.path = Path(f"{source.resolve()}.import.json")
        self._salt = secrets.token_bytes(16)
        self._digests: dict[str, str] = {}
        self._earlier: set[tuple[str, str]] = set()  # These are pairs of a name and a digest.
        try:
            saved = json.loads(self.path.read_bytes())
            self._salt, self._digests = bytes.fromhex(saved["salt"]), dict(saved["digests"])
            self._earlier = {(key.rsplit(" ", 2)[0], each) for key, each in self._digests.items()}
        except FileNotFoundError:
            pass
        except (OSError, ValueError, TypeError, KeyError) as error:
            raise SettingsError(
                f"the import state {self.path} cannot be read: {error}",
                "delete the file to import all passwords again",
            ) from None
        names = {each.lower() for each in users}
        self._orphaned_digests = {each for name, each in self._earlier if name.lower() not in names}

    def is_imported(self, account: Account, field: str) -> bool:
        """Return whether the last import into the account had this password field."""
        return self._digests.get(_identify(account)) == self._compute_digest(field)

    def is_inherited(self, account: Account, field: str) -> bool:
        """Return whether the field was imported into a possible predecessor of the account.

        A restore creates a new account with the same name. After a rename, the old name is no
        longer in the file.
        """
        if _identify(account) in self._digests:
            return False
        digest = self._compute_digest(field)
        return (account.account_id, digest) in self._earlier or digest in self._orphaned_digests

    def was_imported_as(self, name: str, field: str) -> bool:
        """Return whether an earlier run has imported the field into any account with this name."""
        return (name, self._compute_digest(field)) in self._earlier

    def record(self, account: Account, field: str) -> None:
        """Record that a password field was imported into the account."""
        self._digests[_identify(account)] = self._compute_digest(field)

    def save(self, *, dry_run: bool) -> list[str]:
        """Write the state, or return a warning, because the source may be a read-only mount."""
        consequence = "so a repeated import will overwrite passwords that were changed in mailraft"
        if not self._is_regular_file:
            return [f"the source is not a regular file, {consequence}"]
        try:
            private_files.check_writable(self.path.parent)
            if self._digests and not dry_run:
                saved = {"salt": self._salt.hex(), "digests": self._digests}
                private_files.replace(self.path, json.dumps(saved).encode())
        except OSError as error:
            return [f"{self.path} cannot be written ({error.strerror}), {consequence}"]
        return []

    def _compute_digest(self, field: str) -> str:
        return hmac.digest(self._salt, json.dumps(field).encode(), "sha256").hex()


def _identify(account: Account) -> str:
    """Return a key that differs for a recreated account, and for one of another cluster."""
    return f"{account.account_id} {account.incarnation} {account.created_time_ms}"
