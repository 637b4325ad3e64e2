"""Records in an account what the restores after a forced recovery have already dealt with.

The contents of the account cannot tell, because its user may have deleted a restored message. The
keys of messages are written atomically with their copies. Each write creates the next numbered
document, so of two concurrent restores, only one stores a message.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import Final, Self

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, PutDocument
from mailraft.wire.documents import RESTORE_MARKERS

_PREFIX: Final = f"{RESTORE_MARKERS.prefix}lost-"
_KEY_BYTES: Final = 16
KEYS_PER_DOCUMENT_MAX: Final = 10_000


def derive_key(*parts: object) -> bytes:
    """Return the key under which a ledger records a message, a mailbox or a document."""
    return hashlib.sha256("\n".join(map(str, parts)).encode()).digest()[:_KEY_BYTES]


class RestoreLedger:
    """The ledger of one account. A new instance is that of an account without one."""

    def __init__(self) -> None:
        self._keys: set[bytes] = set()
        self._next_number = 0

    @classmethod
    async def read(cls, client: AsyncClient, account_id: str) -> Self:
        """Read the ledger of an account. Raises MailraftError."""
        ledger = cls()
        async for document in client.list_documents(
            account_id, _PREFIX, with_content=True, consistency=Consistency.LINEARIZABLE
        ):
            content = document.content
            starts = range(0, len(content), _KEY_BYTES)
            ledger._keys.update(content[start : start + _KEY_BYTES] for start in starts)
            ledger._next_number = int(document.name.removeprefix(_PREFIX)) + 1
        return ledger

    def __contains__(self, key: bytes) -> bool:
        return key in self._keys

    def build_change(self, keys: Sequence[bytes]) -> PutDocument:
        """Return the change that adds keys. It fails if another restore has added any meanwhile."""
        return PutDocument(f"{_PREFIX}{self._next_number:08d}", b"".join(keys), if_absent=True)

    def confirm(self, keys: Sequence[bytes]) -> None:
        """Take note that the change for some keys has been written."""
        self._keys.update(keys)
        self._next_number += 1

    async def record(self, client: AsyncClient, account_id: str, keys: Iterable[bytes]) -> None:
        """Add those keys that the ledger lacks. Raises EtagMismatchError or MailraftError."""
        new = [each for each in keys if each not in self._keys]
        for start in range(0, len(new), KEYS_PER_DOCUMENT_MAX):
            batch = new[start : start + KEYS_PER_DOCUMENT_MAX]
            await write_once(client.write_documents, account_id, [self.build_change(batch)])
            self.confirm(batch)
