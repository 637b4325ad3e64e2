"""Reads pages of events from the feed of a shard, and validates positions in that feed."""

from __future__ import annotations

import struct

from mailraft.internal.v1.feed_pb2 import FeedRecord
from mailraft.internal.v1.record_pb2 import AccountRecord
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import feed_records
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.services import validate
from mailraft.node.services.watching.feed_events import convert_record, convert_submission_record
from mailraft.v1 import feed_pb2 as pb
from mailraft.wire import feed
from mailraft.wire.slots import compute_slot

# A page ends after the record with which it reaches this number of objects, mailboxes and
# recipients.
PAGE_ITEMS = 400

# A position has the feed's ID, the number of forced recoveries, the next sequence number, and the
# time of the previous record. The ID and the time are cut to 32 bits.
_POSITION = struct.Struct(">IBQI")
_MASK = 0xFFFF_FFFF


class FeedReader:
    """A position in the feed of a shard, which is initially its end."""

    def __init__(
        self, view: View, history: int, slots: range, event_filter: feed.EventFilter
    ) -> None:
        self._slots = slots
        self._filter = event_filter
        self._feed_id = feed_records.read_feed_id(view) & _MASK
        self._history = history
        self._sequence = feed_records.read_next_sequence(view)
        self._previous_ms = feed_records.read_time_ms(view, max(self._sequence - 1, 0)) or 0

    def encode_position(self) -> bytes:
        return _POSITION.pack(
            self._feed_id, self._history, self._sequence, self._previous_ms & _MASK
        )

    def seek(self, view: View, position: bytes) -> None:
        """Continue from a saved position, or raise STATE_TOO_OLD. The view must be up to date."""
        if len(position) != _POSITION.size:
            raise validate.bad_field_error("position", "must be from an earlier response")
        feed_id, history, sequence, previous_ms = _POSITION.unpack(position)
        self.check_history(history)
        end = feed_records.read_next_sequence(view)
        if feed_id != self._feed_id or not 0 < sequence <= end:
            raise feed.make_invalid_cursor_error("a shard was restored")
        # Disks that were rolled back to a snapshot assign the same numbers to other changes.
        stored_ms = feed_records.read_time_ms(view, sequence - 1)
        if stored_ms is not None and stored_ms & _MASK != previous_ms:
            raise feed.make_invalid_cursor_error("a shard was restored")
        self._sequence = sequence
        self._previous_ms = previous_ms
        self._check_retained(view)

    def check_history(self, history: int) -> None:
        """Raise STATE_TOO_OLD unless the reader belongs to this history of the shard."""
        if history != self._history:
            raise feed.make_invalid_cursor_error(
                "a shard was recovered after losing its majority, and may have lost changes"
            )

    def has_more(self, view: View) -> bool:
        return self._sequence < feed_records.read_next_sequence(view)

    def read_page(self, view: View) -> list[pb.FeedEvent]:
        """Advance by a bounded number of records, and return their matching events."""
        self._check_retained(view)
        events: list[pb.FeedEvent] = []
        items = 0
        end = feed_records.read_next_sequence(view)
        for sequence, record in feed_records.scan(view, self._sequence, end):
            self._sequence = sequence + 1
            self._previous_ms = record.time_ms
            name = record.account_id
            if compute_slot(name) in self._slots and self._filter.matches_account(name):
                converted = self._convert(view, record)
                events += filter(self._filter.matches_event, converted)
                items += len(converted) if record.submission_changes else 0
            items += bool(record.submission_changes)
            for each in record.objects[:]:
                items += 1 + len(each.mailboxes) + len(each.removed_from)
            if items >= PAGE_ITEMS:
                break
        return events

    def _convert(self, view: View, record: FeedRecord) -> list[pb.FeedEvent]:
        if not record.submission_changes:
            return list(convert_record(record))
        if not self._filter.includes_submissions:
            return []
        # A certificate names accounts by their IDs, so it may belong to the ID's new owner.
        return list(convert_submission_record(record, is_redacted=_has_successor(view, record)))

    def _check_retained(self, view: View) -> None:
        if self.has_more(view) and feed_records.read_time_ms(view, self._sequence) is None:
            raise feed.make_invalid_cursor_error("the changes after it have expired")


def _has_successor(view: View, record: FeedRecord) -> bool:
    """Return whether the account ID of a record now belongs to another incarnation."""
    stored = view.get(keys.account_record(account_key_prefix(record.account_id)))
    if stored is None:
        return False
    account = AccountRecord.FromString(stored)
    current = (account.restore_epoch, account.creation_index)
    return current != (record.restore_epoch, record.creation_index)
