"""The stored form of an account's pending lessons.

A lesson is the document `learning/lessons/BLOB_ID`, whose content is "spam" or "ham". All copies of
a message share the blob id, so a later lesson replaces an earlier one, also if a client moves with
COPY and EXPUNGE. The blob of an expunged message stays readable while the message can be undeleted.

An account with lessons has exactly one queue entry, so one gateway at a time posts them. Every
write of lessons also rewrites `learning/version`. The entry is removed only on the condition that
this document is unchanged, so no lesson is left without an entry.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import Final

from mailraft.accounts.queue.entries import EntryRef, build_entry, now_ms
from mailraft.accounts.retry import write_once
from mailraft.client import (
    AsyncClient,
    CheckDocument,
    Consistency,
    DocumentChange,
    PutDocument,
    errors,
)
from mailraft.wire import limits
from mailraft.wire.documents import LESSONS

KIND: Final = "learn"
PREFIX: Final = LESSONS.prefix
LESSONS_PREFIX: Final = PREFIX + "lessons/"
VERSION_DOCUMENT: Final = PREFIX + "version"
# This is the default undelete window, after which the message may be unreadable anyway.
AGE_MAX_MS: Final = 7 * 86_400_000
# A gateway drops and counts an old lesson. The store removes it if no gateway learns any more.
_LIFETIME_MS: Final = 2 * AGE_MAX_MS
LESSONS_PER_WRITE_MAX: Final = limits.DOCUMENTS_PER_CALL_MAX - 2
_CONFLICTS_MAX: Final = 8


class Verdict(enum.StrEnum):
    """The class to which a user has assigned a message."""

    SPAM = "spam"
    HAM = "ham"


def parse_verdict(content: bytes) -> Verdict:
    """Return the verdict in the document of a lesson."""
    return Verdict.SPAM if content == Verdict.SPAM.encode() else Verdict.HAM


def build_entry_ref(account_id: str, incarnation: str) -> EntryRef:
    """Return the location of the queue entry for the lessons of an account."""
    return EntryRef(account_id, incarnation, KIND, "lessons")


async def store_lessons(
    client: AsyncClient, ref: EntryRef, verdicts: Mapping[str, Verdict]
) -> None:
    """Atomically store up to LESSONS_PER_WRITE_MAX verdicts by blob id, and their queue entry.

    Raises the errors of write_documents.
    """
    expiry_ms = now_ms() + _LIFETIME_MS
    changes: Sequence[DocumentChange] = [
        PutDocument(VERSION_DOCUMENT, expire_time_ms=expiry_ms),
        *(
            PutDocument(LESSONS_PREFIX + blob_id, verdict.encode(), expire_time_ms=expiry_ms)
            for blob_id, verdict in verdicts.items()
        ),
    ]
    # Replacing an existing entry would void its claim, and let two gateways post in any order.
    entry = build_entry(ref, {})
    create = PutDocument(entry.name, entry.content, due_time_ms=entry.due_time_ms, if_absent=True)
    for _ in range(_CONFLICTS_MAX):
        found = await client.get_documents(
            ref.account_id, [ref.name], consistency=Consistency.LEASE
        )
        guard = CheckDocument(ref.name) if found else create
        try:
            await write_once(client.write_documents, ref.account_id, [*changes, guard])
        except errors.EtagMismatchError:
            continue
        return
    raise errors.OverloadedError("the spam learning queue of the account keeps changing")
