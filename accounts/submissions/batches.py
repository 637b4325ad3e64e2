"""Finds one of the submissions that share a Message-ID, by its recipients.

A service may send one message in many batches, and most bounces return only the Message-ID. Each
submission therefore has a document of its own, whose name begins with a hash of the Message-ID and
whose content has a hash of each recipient. A common list would need a read before every send, and
concurrent sends would conflict.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Set
from contextlib import aclosing
from typing import Final

from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.records import SubmissionRecord
from mailraft.client import AsyncClient, Consistency, PutDocument, errors
from mailraft.wire import limits, submissions
from mailraft.wire.addresses import fold

PREFIX: Final = f"{submissions.PREFIX}batches/"
BATCHES_MAX: Final = 10_000  # A search ends after the latest submissions with one Message-ID.
_HASH_BYTES: Final = 8


def format_name(record: SubmissionRecord) -> str:
    """Return the name of the document of a submission. Later submissions sort first."""
    return _format_prefix(record.message_id) + record.submission_id


def build_put(record: SubmissionRecord) -> PutDocument:
    """Return the change that lets `find_batch` find a new record."""
    hashes = [_hash_address(fold(each.address)) for each in record.recipients]
    content = struct.pack(f">{len(hashes)}Q", *hashes)
    expiry_ms = records.compute_index_expiry_ms(record)
    return PutDocument(format_name(record), content, expire_time_ms=expiry_ms)


async def find_batch(
    client: AsyncClient, account_id: str, message_id: str, addresses: Set[str]
) -> SubmissionRecord | None:
    """Return the latest submission that has a Message-ID and one of some folded addresses.

    A submission that alone has the Message-ID is returned whatever its recipients are. Raises
    LimitReachedError if the search has to end early.
    """
    # This also finds the submissions of mailraft 0.7.0, which have no document here.
    latest = await records.find_by_message_id(client, account_id, message_id)
    if latest is None or any(fold(each.address) in addresses for each in latest.recipients):
        return latest
    wanted = set(map(_hash_address, addresses))
    prefix = _format_prefix(message_id)
    documents = client.list_documents(
        account_id,
        prefix,
        with_content=True,
        page_size=limits.PAGE_SIZE_MAX,
        consistency=Consistency.LEASE,
    )
    others = 0
    async with aclosing(documents):
        async for document in documents:
            submission_id = document.name.removeprefix(prefix)
            if _has_any(document.content, wanted):
                return await records.read_record(client, account_id, submission_id)
            others += submission_id != latest.submission_id
            if others and not wanted:
                break
            if others == BATCHES_MAX:
                raise errors.LimitReachedError("too many submissions have this Message-ID")
    return None if others else latest


async def is_only_batch(client: AsyncClient, account_id: str, record: SubmissionRecord) -> bool:
    """Return whether it is known that no other submission has the Message-ID of a record."""
    documents = client.list_documents(
        account_id, _format_prefix(record.message_id), page_size=2, consistency=Consistency.LEASE
    )
    is_listed = False
    async with aclosing(documents):
        async for document in documents:
            if document.name != format_name(record):
                return False
            is_listed = True
    return is_listed


def _format_prefix(message_id: str) -> str:
    return f"{PREFIX}{records.hash_message_id(message_id)}/"


def _hash_address(address: str) -> int:
    digest = hashlib.sha256(address.encode(errors="replace")).digest()
    return int.from_bytes(digest[:_HASH_BYTES])


def _has_any(content: bytes, wanted: set[int]) -> bool:
    return not wanted.isdisjoint(struct.unpack_from(f">{len(content) // _HASH_BYTES}Q", content))
