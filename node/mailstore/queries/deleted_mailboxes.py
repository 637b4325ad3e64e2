"""Hides messages of deleted mailboxes while these are still being cleared.

The mailbox is gone at once; its messages leave it a thousand at a time. Until then a message
record may still name it: readers pass over such memberships, and over a message that has no other.
Every read of a message record goes through message() or stored_message(), but those of a mailbox'
own index, since a mailbox that is there is not being cleared.
"""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys

Cleared = frozenset[int]  # numbers of mailboxes that are being cleared
_NONE: Cleared = frozenset()
ROWS_MAX = 1_000  # of one part: about 10 ms


def being_cleared(view: View, prefix: bytes, account: record_pb2.AccountRecord) -> Cleared:
    """Of an account: nearly always none, which costs nothing."""
    if not account.doomed_mailboxes:
        return _NONE
    start = keys.doomed_mailbox(prefix)
    rows = view.scan(start, keys.after(start[:-4]))
    return frozenset(int.from_bytes(key[-4:]) for key, _ in rows)


def stored_message(stored: bytes, cleared: Cleared) -> bytes | None:
    """The same as `message`, not opened: nearly always the very bytes that are stored."""
    if not cleared:
        return stored
    record = message(stored, cleared)
    return None if record is None else record.SerializeToString()


def message(stored: bytes, cleared: Cleared) -> record_pb2.MessageRecord | None:
    """A stored message as readers see it; None when it is in no mailbox that is there."""
    record = record_pb2.MessageRecord.FromString(stored)
    if cleared:
        kept = [each for each in record.memberships if each.mailbox not in cleared]
        del record.memberships[:]
        record.memberships.extend(kept)
        if not kept:
            return None
    return record


# ---- how much they hold --------------------------------------------------------------------------


class Part(NamedTuple):
    """Messages of a deleted mailbox, first to last UID, that no other mailbox holds. One of several
    deleted mailboxes counts in the highest, which is cleared last.
    """

    first: int
    last: int
    messages: int
    size_bytes: int


def count_on(view: View, prefix: bytes, cleared: Cleared, mailbox: int, parts: list[Part]) -> bool:
    """Counts the next part, highest UIDs first, and anew what is left of one that is half cleared;
    whether the parts are the whole mailbox now.
    """
    whole = keys.uid_mailbox(prefix, mailbox)
    lowest, _ = next(view.scan(whole, keys.after(whole)), (b"", b""))
    if not lowest:
        parts.clear()
        return True
    first = keys.uid_of(lowest)
    while parts and parts[-1].last < first:
        parts.pop()
    if parts and parts[-1].first < first:
        parts.append(_count(view, prefix, cleared, mailbox, parts.pop().last + 1))
    if not parts:
        parts.append(_count(view, prefix, cleared, mailbox, None))
    elif parts[-1].first > first:
        parts.append(_count(view, prefix, cleared, mailbox, parts[-1].first))
    return parts[-1].first == first


def _count(view: View, prefix: bytes, cleared: Cleared, mailbox: int, below: int | None) -> Part:
    whole = keys.uid_mailbox(prefix, mailbox)
    end = keys.after(whole) if below is None else keys.uid(prefix, mailbox, below)
    rows = list(islice(view.scan(whole, end, reverse=True), ROWS_MAX))
    messages = size_bytes = 0
    for stored in view.get_many(keys.messages_named(prefix, [message for _, message in rows])):
        assert stored is not None, "an index row names a message that is not there"
        record = record_pb2.MessageRecord.FromString(stored)
        held_by = {each.mailbox for each in record.memberships}
        if held_by <= cleared and max(held_by) == mailbox:
            messages += 1
            size_bytes += record.size_bytes
    return Part(keys.uid_of(rows[-1][0]), keys.uid_of(rows[0][0]), messages, size_bytes)
