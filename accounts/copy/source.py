"""The interface through which a reconciler reads a live account or a backup."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

from mailraft.accounts.copy.index import CopyIndex
from mailraft.client import AsyncClient, errors
from mailraft.v1 import document_pb2, mailbox_pb2, message_pb2


class DamagedMessageError(Exception):
    """The source has lost the body of a message for good, so the message is skipped and listed."""


@dataclass(frozen=True, slots=True)
class SourceScan:
    """What a source has found at the start of a pass, apart from its messages."""

    # If the source is still in this state after the pass, the target equals it.
    state: str
    mailboxes: Sequence[mailbox_pb2.Mailbox]  # The mailboxes to copy, oldest first.
    inbox: mailbox_pb2.Mailbox
    documents: Collection[str]  # The names of all documents, or of those that may have changed.
    is_complete: bool  # The scan covers everything, and not only the changes since the last one.


class CopySource(Protocol):
    """An account whose data is copied."""

    @property
    def identity(self) -> str:
        """A text that distinguishes the account from others, even those with the same name."""

    async def scan(self, index: CopyIndex, *, everything: bool) -> SourceScan | None:
        """Bring the originals in the index up to date, and return the rest of the account.

        Returns None if `everything` is false and nothing has changed since the last scan.
        """

    async def read_small_bodies(self, messages: Sequence[message_pb2.Message]) -> dict[str, bytes]:
        """Return the bytes of those messages that are cheaper to read together, by message id."""

    async def read_body(self, message: message_pb2.Message) -> bytes | None:
        """Return the bytes of a message, or None if it has been expunged since the scan.

        Raises DamagedMessageError.
        """

    async def read_documents(self, names: Sequence[str]) -> dict[str, document_pb2.Document]:
        """Return those of the documents that exist, with their content, by name."""


async def fetch_live_body(client: AsyncClient, account_id: str, message_id: str) -> bytes | None:
    """Return the bytes of a message in the cluster, or None if it has been expunged.

    A lost body raises BlobCorruptError. The copy must not go on to delete such a message, because a
    backup or a node that returns can still repair it.
    """
    try:
        return await client.fetch_body(account_id, message_id)
    except errors.MessageNotFoundError:
        return None
    except errors.BlobCorruptError as error:
        raise errors.BlobCorruptError(
            f"message {message_id} of {account_id} cannot be read ({error.message}); repair it "
            "from a backup or expunge it, and repeat the command; `mailraft check repair` lists "
            "the lost messages",
            detail=error.detail,
        ) from error
