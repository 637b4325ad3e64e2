"""Reduces the change records of an account to what a delegate of single mailboxes may see.

The delegate must have had the same rights at the earlier state (services/rights/states.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries.changes import state_too_old_error
from mailraft.node.mailstore.rights.delegate import Delegate

_MAILBOX = record_pb2.OBJECT_KIND_MAILBOX
_MESSAGE = record_pb2.OBJECT_KIND_MESSAGE
_CREATED = record_pb2.CHANGE_KIND_CREATED
_UPDATED = record_pb2.CHANGE_KIND_UPDATED
_DESTROYED = record_pb2.CHANGE_KIND_DESTROYED
_UNKNOWN_DEPARTURE = "the removed messages are no longer known; resynchronize in full"


class _CommandEffects(NamedTuple):
    """What one command did to the readable mailboxes."""

    modseq: int
    time_ms: int
    has_readable_mailbox: bool
    departed: set[int]  # The messages that left one of them.


class VisibleChanges:
    """The change log of an account in one view, as a delegate sees it."""

    def __init__(self, view: View, prefix: bytes, delegate: Delegate) -> None:
        self._view = view
        self._prefix = prefix
        self._delegate = delegate
        self.readable = delegate.list_readable_mailboxes()

    def translate(
        self, modseq: int, record: record_pb2.ChangeRecord
    ) -> Sequence[record_pb2.ObjectChange | None]:
        """Return each change of a record as the delegate sees it, or None if it is hidden.

        A message that may have entered the readable mailboxes is created, and one that has left
        them is destroyed. Raises STATE_TOO_OLD if the messages that left cannot be identified.
        """
        mailboxes = {each.number for each in record.changes if each.object == _MAILBOX}
        effects = _CommandEffects(
            modseq,
            record.time_ms,
            has_readable_mailbox=not mailboxes.isdisjoint(self.readable),
            departed=self._find_departed(modseq, record, mailboxes),
        )
        return [self._translate_change(each, effects) for each in record.changes]

    def translate_for_paging(
        self, modseq: int, record: record_pb2.ChangeRecord
    ) -> Sequence[record_pb2.ObjectChange | None]:
        """Return the translated changes in an order and at positions that show no merge of threads.

        A page can end within the result, so the positions depend only on the record and the rights.
        """
        messages = []
        mailboxes = {}
        for stored, shown in zip(record.changes, self.translate(modseq, record), strict=True):
            if stored.object == _MESSAGE and not stored.previous_thread:
                messages.append(shown)
            elif stored.object == _MAILBOX and self._delegate.can_see(stored.number):
                mailboxes[stored.number] = shown
        ordered = [*messages, *(mailboxes[each] for each in sorted(mailboxes))]
        # The other changes must still count towards the limit of a scan.
        return ordered + [None] * (len(record.changes) - len(ordered))

    def read_departed(self, number: int) -> record_pb2.MessageRecord:
        """Return a message that was moved away or expunged, or raise STATE_TOO_OLD."""
        if stored := self._view.get(keys.message_record(self._prefix, number)):
            return record_pb2.MessageRecord.FromString(stored)
        expunged = self._read_expunged(number)
        if not expunged.HasField("message"):
            raise state_too_old_error(_UNKNOWN_DEPARTURE)
        return expunged.message

    def _translate_change(
        self, change: record_pb2.ObjectChange, effects: _CommandEffects
    ) -> record_pb2.ObjectChange | None:
        if change.object == _MAILBOX:
            return change if self._shows_mailbox(change, effects.modseq) else None
        if change.object != _MESSAGE or change.previous_thread or not effects.has_readable_mailbox:
            return None
        stored = self._view.get(keys.message_record(self._prefix, change.number))
        message = record_pb2.MessageRecord.FromString(stored or b"")
        memberships = [each for each in message.memberships if each.mailbox in self.readable]
        if change.number in effects.departed:
            kind = _UPDATED if memberships else _DESTROYED
        elif all(each.modseq < effects.modseq for each in memberships):
            return None
        elif change.change == _CREATED:
            kind = _CREATED
        else:
            was_readable = any(each.saved_ms < effects.time_ms for each in memberships)
            kind = _UPDATED if was_readable else _CREATED
        return record_pb2.ObjectChange(object=_MESSAGE, number=change.number, change=kind)

    def _shows_mailbox(self, change: record_pb2.ObjectChange, modseq: int) -> bool:
        if not self._delegate.can_see(change.number):
            return False
        if change.change != _UPDATED:
            return True
        stored = self._view.get(keys.mailbox_record(self._prefix, change.number))
        mailbox = record_pb2.MailboxRecord.FromString(stored or b"")
        has_new_counts = change.number in self.readable and mailbox.highest_modseq >= modseq
        return has_new_counts or mailbox.object_modseq >= modseq

    def _find_departed(
        self, modseq: int, record: record_pb2.ChangeRecord, mailboxes: set[int]
    ) -> set[int]:
        """Return the messages that a command took out of the readable mailboxes.

        Most vanished rows hold only a UID, so the messages are deduced from the change record.
        """
        vanished = Counter[int]()
        named = set()
        for mailbox in sorted(mailboxes & self.readable):
            start = keys.vanished_record(self._prefix, mailbox, modseq)
            end = keys.vanished_record(self._prefix, mailbox, modseq + 1)
            for _, value in self._view.scan(start, end):
                if value:
                    named.add(int.from_bytes(value))
                else:
                    vanished[mailbox] += 1
        if not vanished:
            return named
        candidates = [
            each.number
            for each in record.changes
            if each.object == _MESSAGE and each.change != _CREATED and not each.previous_thread
        ]
        if len(candidates) in vanished.values() or mailboxes <= self.readable:
            return set(candidates)
        return self._find_expunged(modseq, candidates, vanished.total())

    def _find_expunged(self, modseq: int, candidates: list[int], count: int) -> set[int]:
        """Return those candidates whose expunge explains `count` vanished UIDs."""
        found = []
        for number in candidates:
            expunged = self._read_expunged(number)
            if expunged.modseq == modseq:
                memberships = expunged.message.memberships
                found += [number for each in memberships if each.mailbox in self.readable]
        if len(found) != count:
            raise state_too_old_error(_UNKNOWN_DEPARTURE)
        return set(found)

    def _read_expunged(self, number: int) -> record_pb2.ExpungedRecord:
        stored = self._view.get(keys.expunged_record(self._prefix, number))
        return record_pb2.ExpungedRecord.FromString(stored or b"")
