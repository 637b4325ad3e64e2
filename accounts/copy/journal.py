"""Records in the target which of its messages are copies, so that a killed run can resume.

The contents cannot tell: a message without an original may be the copy of one that has been
expunged since, or mail that was delivered to the target.

The ids of the originals are written atomically with their copies, to the document `last`. The ids
of the copies are not known by then, but the copies were created at the MODSEQ of that document. The
next write moves these pairs to a numbered document.

A document of the journal also identifies the current run, and the writes of an older run fail.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final, Protocol

from mailraft.accounts.copy.index import CopyIndex
from mailraft.accounts.copy.target import CopyTarget
from mailraft.client import AsyncClient, Consistency, DeleteDocument, DocumentChange, PutDocument
from mailraft.wire import tokens
from mailraft.wire.documents import JOURNAL

_PREFIX: Final = f"{JOURNAL.prefix}messages-"
_LAST: Final = f"{_PREFIX}last"  # This name sorts after the numbered ones.
PAIRS_PER_DOCUMENT: Final = 1_000
_NO_ORIGINAL: Final = "-"


class AppendJournal(Protocol):
    """Records in the target of a copy which originals have been appended to it."""

    def build_changes(self, original_ids: Sequence[str]) -> list[DocumentChange]:
        """Return the changes that must be written atomically with the copies of some originals."""

    def add(self, pairs: Sequence[tuple[str, str]]) -> None:
        """Add the ids of originals and their copies, after the last changes have been written."""

    async def flush(self) -> None:
        """Save whatever must be recorded before a copy is expunged."""


class CopyJournal:
    """The journal in a fenced target. It records nothing in any other target."""

    def __init__(self, target: CopyTarget) -> None:
        self._target = target
        self._number = 0  # The number of the document that receives new pairs.
        self._lines: list[str] = []
        self._is_saved = True

    async def read(self, index: CopyIndex) -> AsyncIterator[tuple[str, str]]:
        """Yield the ids of each original and its copy, in the order in which they were copied.

        The unmatched messages in the index must be those of the target.
        """
        self._number, self._lines, self._is_saved = 0, [], True
        if not self._target.is_fenced:
            return
        client, account_id = self._target.client, self._target.account_id
        async for document in client.list_documents(account_id, _PREFIX, with_content=True):
            words = document.content.decode().split()
            if document.name == _LAST:
                pairs = _find_copies(index, words, tokens.decode_etag(document.etag).modseq)
                self.add(pairs)
            else:
                pairs = list(zip(words[::2], words[1::2], strict=True))
                self._number = int(document.name.removeprefix(_PREFIX)) + 1
            for pair in pairs:
                yield pair

    def build_changes(self, original_ids: Sequence[str]) -> list[DocumentChange]:
        """Return the changes that must be written atomically with the copies of some originals."""
        if not self._target.is_fenced:
            return []
        return [*self._build_pairs(), PutDocument(_LAST, " ".join(original_ids).encode())]

    def add(self, pairs: Sequence[tuple[str, str]]) -> None:
        """Add the ids of originals and their copies, after the last changes have been written."""
        if self._target.is_fenced:
            if len(self._lines) >= PAIRS_PER_DOCUMENT:
                self._number, self._lines = self._number + 1, []
            self._lines += [f"{original_id} {copy_id}" for original_id, copy_id in pairs]
            self._is_saved = False

    async def flush(self) -> None:
        """Save the latest pairs, which `read` cannot recover once one of the copies is expunged."""
        if not self._is_saved:
            await self._target.write_documents([*self._build_pairs(), DeleteDocument(_LAST)])
            self._is_saved = True

    def _build_pairs(self) -> list[PutDocument]:
        if self._is_saved:
            return []
        return [PutDocument(f"{_PREFIX}{self._number:08d}", "\n".join(self._lines).encode())]


async def count_own_messages(client: AsyncClient, account_id: str) -> int:
    """Return how many messages of a target the journal does not list as copies.

    The result is exact only if the account does not change during the call.
    """
    account = await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
    count = account.usage.messages
    if not account.documents:
        return count
    async for document in client.list_documents(account_id, _PREFIX, with_content=True):
        words = document.content.decode().split()
        if document.name == _LAST:
            count -= len(words)
        else:  # The copies of messages that were expunged since are no longer in the account.
            count -= len([_ async for _ in client.iter_selected_messages(account_id, words[1::2])])
    return max(count, 0)


def _find_copies(
    index: CopyIndex, original_ids: Sequence[str], modseq: int
) -> list[tuple[str, str]]:
    created = (each.id for each in index.iter_unmatched() if each.created_modseq == modseq)
    copy_ids = sorted(created, key=tokens.parse_message_id)
    if len(copy_ids) != len(original_ids):
        # Someone has expunged one of the copies, so the others are replaced.
        original_ids = [_NO_ORIGINAL] * len(copy_ids)
    return list(zip(original_ids, copy_ids, strict=True))
