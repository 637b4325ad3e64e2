"""Reads the raw headers of stored messages for the HEADER view."""

from __future__ import annotations

from mailraft.mime.line_ends import crlf_size
from mailraft.mime.raw_fields import find_empty_line
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import blob_source
from mailraft.v1 import message_pb2
from mailraft.wire import tokens

HEADER_MAX_BYTES = 64 * 1024
# These limit the messages in one page, and the bytes that are decompressed and verified for them.
PAGE_MESSAGES_MAX = 250
PAGE_READ_MAX_BYTES = 16 * 1024 * 1024


def extract_header(raw: bytes) -> bytes:
    """Return a message up to and including its first empty line, or all of it if it has none.

    Return b"" if that would be longer than HEADER_MAX_BYTES.
    """
    if end := find_empty_line(raw, 0, HEADER_MAX_BYTES):
        return raw[:end]
    return raw if len(raw) <= HEADER_MAX_BYTES else b""


class HeaderReader:
    """Adds raw headers to the messages of one response page, within the page's read budget."""

    def __init__(self, replica: Replica, account_id: str, call: HandlerCall) -> None:
        self._replica, self._account_id, self._call = replica, account_id, call
        self._read_count = self._read_bytes = 0

    @property
    def is_exhausted(self) -> bool:
        return self._read_count >= PAGE_MESSAGES_MAX or self._read_bytes >= PAGE_READ_MAX_BYTES

    async def add_to(self, message: message_pb2.Message) -> None:
        """Set the header and CRLF size of a message, unless it has been expunged in the meantime.

        Fails with BLOB_CORRUPT if the stored body is corrupt.
        """
        number = tokens.parse_message_id(message.id)
        await self._call.step.checkpoint()
        try:
            row = queries.get_message_body(self._replica.view, self._account_id, number)
        except MailstoreError:
            return
        first = blob_source.list_bodies(row)[0]
        self._read_count += 1
        stored, summary = blob_source.read_local_or_summary(self._replica, row, self._call)
        if summary is not None:
            self._read_bytes += summary.ByteSize()
            message.header, message.crlf_size_bytes = summary.header, summary.crlf_size_bytes
            return
        self._read_bytes += first.size_bytes
        raw = await blob_source.read_body(self._replica, first, self._call, stored)
        message.header = extract_header(raw)
        if len(raw) == row.size_bytes:
            message.crlf_size_bytes = crlf_size(raw)
