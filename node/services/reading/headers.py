"""Header blocks of stored messages, as they were written."""

from __future__ import annotations

from mailraft.mime.line_ends import crlf_size
from mailraft.mime.raw_fields import find_empty_line
from mailraft.node.mailstore.errors import Refused
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import Call
from mailraft.node.services.reading import blob_source
from mailraft.v1 import message_pb2
from mailraft.wire import tokens

HEADER_MAX_BYTES = 64 * 1024
# Of one page: messages, and what is unpacked and verified for them.
PAGE_MESSAGES_MAX = 250
PAGE_READ_MAX_BYTES = 16 * 1024 * 1024


def block_of(raw: bytes) -> bytes:
    """With its empty line. Empty where it is too long."""
    if end := find_empty_line(raw, 0, HEADER_MAX_BYTES):
        return raw[:end]
    return raw if len(raw) <= HEADER_MAX_BYTES else b""


class Headers:
    """Those of one page."""

    def __init__(self, replica: Replica, account_id: str, call: Call) -> None:
        self._replica, self._account_id, self._call = replica, account_id, call
        self._read = self._read_bytes = 0

    @property
    def spent(self) -> bool:
        return self._read >= PAGE_MESSAGES_MAX or self._read_bytes >= PAGE_READ_MAX_BYTES

    async def add_to(self, message: message_pb2.Message) -> None:
        """What the view HEADER has beyond BASIC, unless it went meanwhile. Raises BLOB_CORRUPT."""
        number = tokens.parse_message_id(message.id)
        await self._call.step.give_way()
        try:
            row = queries.body_of_message(self._replica.view, self._account_id, number)
        except Refused:
            return
        first = blob_source.bodies_of(row)[0]
        self._read += 1
        self._read_bytes += first.size_bytes
        raw = await blob_source.opened(self._replica, first, self._call)
        message.header = block_of(raw)
        if len(raw) == row.size_bytes:
            message.crlf_size_bytes = crlf_size(raw)
