"""Records in an account what the restores after a forced recovery have already dealt with.

The contents of the account cannot tell, because its user may have deleted a restored message. The
entries of messages are written atomically with their copies. Each write creates the next numbered
document, so of two concurrent restores, only one stores a message.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Self

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, PutDocument
from mailraft.wire.documents import RESTORE_MARKERS

ENTRIES_PER_DOCUMENT_MAX: Final = 10_000
_PREFIX: Final = f"{RESTORE_MARKERS.prefix}lost-"
_KEY_BYTES: Final = 16
_ENTRY: Final = struct.Struct(f">{_KEY_BYTES}sQ")
_ALL_VERSIONS: Final = 2**64 - 1


class LedgerEntry(NamedTuple):
    """A message, a mailbox or a document, whose versions up to a MODSEQ need no restore."""

    key: bytes
    modseq: int = _ALL_VERSIONS


def derive_key(*parts: object) -> bytes:
    """Return the key under which a ledger records a message, a mailbox or a document."""
    return hashlib.sha256("\n".join(map(str, parts)).encode()).digest()[:_KEY_BYTES]


class RestoreLedger:
    """The ledger of one account. A new instance is that of an account without one."""

    def __init__(self) -> None:
        self._modseqs: dict[bytes, int] = {}
        self._next_number = 0

    @classmethod
    async def read(cls, client: AsyncClient, account_id: str) -> Self:
        """Read the ledger of an account. Raises MailraftError."""
        ledger = cls()
        async for document in client.list_documents(
            account_id, _PREFIX, with_content=True, consistency=Consistency.LINEARIZABLE
        ):
            # A later entry for a key always has the higher MODSEQ.
            ledger._modseqs.update(_ENTRY.iter_unpack(document.content))
            ledger._next_number = int(document.name.removeprefix(_PREFIX)) + 1
        return ledger

    def __contains__(self, entry: LedgerEntry) -> bool:
        return entry.modseq <= self._modseqs.get(entry.key, -1)

    def get_modseq(self, key: bytes) -> int:
        """Return the MODSEQ up to which the versions of an object need no restore, or 0."""
        return self._modseqs.get(key, 0)

    def build_change(self, entries: Sequence[LedgerEntry]) -> PutDocument:
        """Return the change that adds entries. It fails if another restore has added any since."""
        content = b"".join(_ENTRY.pack(*each) for each in entries)
        return PutDocument(f"{_PREFIX}{self._next_number:08d}", content, if_absent=True)

    def confirm(self, entries: Sequence[LedgerEntry]) -> None:
        """Take note that the change for some entries has been written."""
        self._modseqs.update(entries)
        self._next_number += 1

    async def record(
        self, client: AsyncClient, account_id: str, entries: Iterable[LedgerEntry]
    ) -> None:
        """Add those entries that the ledger lacks. Raises EtagMismatchError or MailraftError."""
        new = [each for each in entries if each not in self]
        for start in range(0, len(new), ENTRIES_PER_DOCUMENT_MAX):
            batch = new[start : start + ENTRIES_PER_DOCUMENT_MAX]
            await write_once(client.write_documents, account_id, [self.build_change(batch)])
            self.confirm(batch)
