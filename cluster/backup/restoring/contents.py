"""Tracks the body hashes of an account's messages, so that a restore can match messages by
content.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

from mailraft.client import AsyncClient
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import record_pb2
from mailraft.v1 import message_pb2
from mailraft.wire import errors, tokens

# Fetches the hashes of an account's messages; returns None if the nodes are too old to report them.
FetchHashes = Callable[[], Awaitable[Sequence[pb.MessageContent] | None]]


class AccountContents:
    """The body hashes of one account's current messages.

    A body is downloaded only if the nodes do not report its hash and the size and date match.
    """

    def __init__(self, client: AsyncClient, account_id: str, fetch_hashes: FetchHashes) -> None:
        self._client, self._account_id, self._fetch_hashes = client, account_id, fetch_hashes
        self._hashes: dict[str, bytes] = {}
        # (sha256, internal time) of messages that can be undeleted.
        self.expunged = Counter[tuple[bytes, int]]()

    async def read(self) -> None:
        """Fetch the hashes of the account's current messages. Raises MailraftError."""
        contents = await self._fetch_hashes() or ()
        self._hashes |= {
            tokens.format_message_id(each.message): each.sha256
            for each in contents
            if not each.expunged
        }
        self.expunged = Counter(
            (each.sha256, each.internal_time_ms) for each in contents if each.expunged
        )

    async def is_same_message(
        self, message: message_pb2.Message, record: record_pb2.MessageRecord
    ) -> bool:
        """Return whether a live message has the same content and date as a record from the backup.

        Raises MailraftError.
        """
        size_and_time = message.size_bytes, message.internal_time_ms
        if size_and_time != (record.size_bytes, record.internal_time_ms):
            return False
        if message.id not in self._hashes:
            try:
                raw = await self._client.fetch_body(self._account_id, message.id)
            except errors.MessageNotFoundError:  # It was expunged in the meantime.
                return False
            self._hashes[message.id] = hashlib.sha256(raw).digest()
        return self._hashes[message.id] == record.sha256
