"""Reads pages of events from the feed of a shard, and validates positions in that feed."""

from __future__ import annotations

import struct

from mailraft.internal.v1.feed_pb2 import FeedRecord
from mailraft.internal.v1.record_pb2 import (
    CHANGE_KIND_DESTROYED,
    OBJECT_KIND_ACCOUNT,
    AccountRecord,
    AccountTombstone,
)
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import feed_records
from mailraft.node.mailstore.accounts import tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.services import validate
from mailraft.node.services.watching.feed_events import convert_record, convert_submission_record
from mailraft.v1 import feed_pb2 as pb
from mailraft.wire import feed, rename_history, tokens
from mailraft.wire.slots import compute_slot

# A page ends after the record with which it reaches this number of objects, mailboxes and
# recipients.
PAGE_ITEMS = 400

# A position has the feed's ID, the number of forced recoveries, the next sequence number, and the
# time of the previous record. The ID and the time are cut to 32 bits.
_POSITION = struct.Struct(">IBQI")
_START_BYTES = 6  # From feature level 8, the time of the consumer's first call follows.
_MASK = 0xFFFF_FFFF


class FeedReader:
    """A position in the feed of a shard, which is initially its end.

    The reader follows the accounts that are renamed after `start_ms`, which its position keeps. To
    a consumer that starts after a rename, the old name means only the next account with that name.
    """

    def __init__(
        self,
        view: View,
        history: int,
        slots: range,
        event_filter: feed.EventFilter,
        start_ms: int = 0,
    ) -> None:
        self._start_ms = start_ms
        self._slots = slots
        self._filter = event_filter
        self._feed_id = feed_records.read_feed_id(view) & _MASK
        self._history = history
        self._sequence = feed_records.read_next_sequence(view)
        self._previous_ms = feed_records.read_time_ms(view, max(self._sequence - 1, 0)) or 0

    def encode_position(self) -> bytes:
        position = _POSITION.pack(
            self._feed_id, self._history, self._sequence, self._previous_ms & _MASK
        )
        if self._start_ms:
            position += self._start_ms.to_bytes(_START_BYTES)
        return position

    def seek(self, view: View, position: bytes) -> None:
        """Continue from a saved position, or raise STATE_TOO_OLD. The view must be up to date."""
        if len(position) not in (_POSITION.size, _POSITION.size + _START_BYTES):
            raise validate.bad_field_error("position", "must be from an earlier response")
        feed_id, history, sequence, previous_ms = _POSITION.unpack_from(position)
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
        saved_ms = int.from_bytes(position[_POSITION.size :])
        # A time from a clock that was ahead would hide all renames until then.
        self._start_ms = min(saved_ms, self._start_ms or saved_ms)
        self._check_retained(view)

    def check_history(self, history: int) -> None:
        """Raise STATE_TOO_OLD unless the reader belongs to this history of the shard."""
        if history != self._history:
            raise feed.make_invalid_cursor_error(
                "a shard was restored, or recovered after losing its majority, and may have lost "
                "changes"
            )

    def has_more(self, view: View) -> bool:
        return self._sequence < feed_records.read_next_sequence(view)

    def read_page(self, view: View) -> pb.WatchFeedRangeResponse:
        """Advance by a bounded number of records, and return their events and the new position."""
        self._check_retained(view)
        page = pb.WatchFeedRangeResponse()
        items = 0
        end = feed_records.read_next_sequence(view)
        for sequence, record in feed_records.scan(view, self._sequence, end):
            self._sequence = sequence + 1
            self._previous_ms = record.time_ms
            if compute_slot(record.account_id) in self._slots and self._may_match(record):
                converted = self._convert(view, record)
                matching = list(filter(self._filter.matches_event, converted))
                if matching and self._matches_account(record):
                    page.events.extend(matching)
                elif _is_account_deletion(record) and self._matches_account(record):
                    # Otherwise a rename would look like an absence of mail.
                    page.account_deletions.extend(converted)
                items += len(converted) if record.submission_changes else 0
            items += bool(record.submission_changes)
            for each in record.objects[:]:
                items += 1 + len(each.mailboxes) + len(each.removed_from)
            if items >= PAGE_ITEMS:
                break
        page.position = self.encode_position()
        return page

    def _may_match(self, record: FeedRecord) -> bool:
        return bool(record.rename_history) or self._filter.matches_account(record.account_id)

    def _matches_account(self, record: FeedRecord) -> bool:
        if self._filter.matches_account(record.account_id):
            return True
        history = rename_history.decode(record.rename_history)
        renames = [each for each in history if not each.precedes(self._start_ms)]
        return self._filter.follows_renames(renames, record.account_id)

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


def _is_account_deletion(record: FeedRecord) -> bool:
    if len(record.objects) != 1:
        return False
    changed = record.objects[0]
    return changed.object == OBJECT_KIND_ACCOUNT and changed.change == CHANGE_KIND_DESTROYED


def _has_successor(view: View, record: FeedRecord) -> bool:
    """Return whether another account has had the account ID of a record since."""
    prefix = account_key_prefix(record.account_id)
    latest: AccountRecord | AccountTombstone
    if stored := view.get(keys.account_record(prefix)):
        latest = AccountRecord.FromString(stored)
    else:
        latest = tombstones.read(view, prefix) or AccountTombstone()
    incarnation = (record.restore_epoch, record.creation_index)
    if (latest.restore_epoch, latest.creation_index) == incarnation:
        return False
    # An account that was renamed back is a new incarnation, but has the same owner.
    renames = rename_history.decode(feed_records.read_rename_history(view, prefix))
    own = {each.old_incarnation for each in renames if each.old_name == record.account_id}
    return tokens.encode_incarnation(*incarnation) not in own
