"""Applies the deduplication by request ID to the deliveries that a forced recovery has lost.

An MTA that got no reply from the old site repeats the delivery at the new one, before or after the
restore. The bytes do not always reveal that, because the trace fields depend on the recipients.
The same holds for a client that creates a mailbox, whose path may have changed since.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

from mailraft.client import AsyncClient
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.wire import errors

_REQUEST_ID_BYTES: Final = 16
_MESSAGE: Final = record_pb2.OBJECT_KIND_MESSAGE
_MAILBOX: Final = record_pb2.OBJECT_KIND_MAILBOX
# Gateways begin every message with this field.
GATEWAY_PREFIX: Final = b"Return-Path: <"
# The accounts of a shard share this limit. More calls would only queue at its leader, where they
# can time out and delay new mail.
CONCURRENT_CALLS_MAX: Final = 32


class DeliveryIndex:
    """The request IDs that have created messages and mailboxes, in a temporary SQLite database."""

    def __init__(self) -> None:
        self._call_slots = asyncio.Semaphore(CONCURRENT_CALLS_MAX)
        self._database = sqlite3.connect("")
        self._database.execute(
            "CREATE TABLE requests (account TEXT, kind INT, number INT, request BLOB, "
            "PRIMARY KEY (account, kind, number)) WITHOUT ROWID"
        )

    def close(self) -> None:
        self._database.close()

    def load(self, view: View, modseqs: Mapping[str, int]) -> None:
        """Add the objects of some accounts that were stored after a MODSEQ. Raises EngineError."""
        rows = _scan_requests(view, modseqs)
        self._database.executemany("INSERT OR REPLACE INTO requests VALUES (?, ?, ?, ?)", rows)

    def find_request_id(self, account_id: str, message: int) -> bytes:
        """Return the ID of the request that has stored a message, or b"" if it is unknown."""
        query = "SELECT request FROM requests WHERE account = ? AND kind = ? AND number = ?"
        row = self._database.execute(query, (account_id, _MESSAGE, message)).fetchone()
        return b"" if row is None else bytes(row[0])

    def list_mailbox_requests(self, account_id: str) -> list[tuple[int, bytes]]:
        """Return the number of each mailbox with the ID of the request that has created it."""
        query = "SELECT number, request FROM requests WHERE account = ? AND kind = ?"
        return self._database.execute(query, (account_id, _MAILBOX)).fetchall()

    async def is_repeated(self, client: AsyncClient, account_id: str, request_id: bytes) -> bool:
        """Return whether the cluster has executed a request too."""
        async with self._call_slots:
            with suppress(errors.RequestIdTooOldError):
                return await client.wait_committed(account_id, request_id)
        return False

    async def reserve(self, client: AsyncClient, account_id: str, request_id: bytes) -> None:
        """Make gateways treat a later retry of a restored delivery as a duplicate."""
        async with self._call_slots:
            with suppress(errors.RequestIdReusedError, errors.RequestIdTooOldError):
                await client.write_documents(account_id, [], request_id=request_id)


def _scan_requests(view: View, modseqs: Mapping[str, int]) -> Iterator[tuple[str, int, int, bytes]]:
    start = keys.request_bucket(0)
    name_offset = len(start) + _REQUEST_ID_BYTES
    for key, value in view.scan(start, keys.SHARD_CLOCK):
        account_id = key[name_offset:].decode(errors="replace")
        if account_id not in modseqs:
            continue
        record = record_pb2.RequestRecord.FromString(value)
        delivered = command_pb2.RecipientReply.FromString(record.recipient_reply).message
        reply = command_pb2.Reply.FromString(record.reply)
        request_id = key[len(start) : name_offset]
        for each in (delivered, *reply.append.messages):
            if each.modseq > modseqs[account_id]:
                yield account_id, _MESSAGE, each.message, request_id
        # The reply to an update has the mailbox too, but at a later MODSEQ.
        if reply.state.modseq == reply.mailbox.created_modseq > modseqs[account_id]:
            yield account_id, _MAILBOX, reply.mailbox.mailbox, request_id
