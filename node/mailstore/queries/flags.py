"""Lists the UIDs, MODSEQs and flags of many messages of a mailbox as columns."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import cast

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.wire import limits

# These bound the time that one step spends on the event loop. Each range costs a seek.
STEP_MESSAGES, STEP_RANGES = 400, 100
# A page ends with the flag set that exceeds this total size, so that it fits in one response.
FLAG_SETS_MAX_BYTES = 1024 * 1024

# No keyword contains white space, so this one can mark where the keywords of a message end.
_SEPARATOR = "\n"
_SEPARATOR_RECORD = record_pb2.MessageRecord(keywords=[_SEPARATOR]).SerializeToString()
# A flag set is held as one string: the keywords between spaces, and this suffix, which no keyword
# contains, if the message has the Deleted flag.
_DELETED = "\\"


class FlagListing:
    """One page of the flags of the messages in ascending UID ranges, which is read in steps.

    The page ends early if the account changes between two steps. It therefore shows a single state
    without a pinned view, which could not read records in batches.

    `uids`, `modseqs` and `flag_set_indexes` have one item per message.
    """

    def __init__(
        self,
        view: View,
        account_id: str,
        mailbox: record_pb2.MailboxRecord,
        ranges: Sequence[tuple[int, int]],
    ) -> None:
        self._view, self._mailbox = view, mailbox
        self._prefix = account_key_prefix(account_id)
        self._account = view.get(keys.account_record(self._prefix))
        self._unread = list(reversed(ranges))  # The next range is the last item.
        self._indexes: dict[str, int] = {}
        self._flag_sets_bytes = 0
        self.uids: list[int] = []
        self.modseqs: list[int] = []
        self.flag_set_indexes: list[int] = []

    @property
    def flag_sets(self) -> list[tuple[list[str], bool]]:
        """The distinct pairs of keywords and Deleted flag, to which `flag_set_indexes` refer."""
        return [(each.removesuffix(_DELETED).split(), _DELETED in each) for each in self._indexes]

    @property
    def next_uid(self) -> int:
        """The UID at which the next page starts, or 0 if all ranges have been read."""
        return self._unread[-1][0] if self._unread else 0

    def read_step(self) -> bool:
        """Add the next messages to the page, and return whether another step must follow."""
        if self._view.get(keys.account_record(self._prefix)) != self._account:
            return False
        if rows := self._scan(min(STEP_MESSAGES, limits.FLAGS_PAGE_SIZE_MAX - len(self.uids))):
            records = self._read_records([target for _, target in rows])
            self._add(_parse_uids(rows), *self._parse(records))
        return (
            bool(self._unread)
            and len(self.uids) < limits.FLAGS_PAGE_SIZE_MAX
            and self._flag_sets_bytes <= FLAG_SETS_MAX_BYTES
        )

    def _scan(self, count: int) -> list[tuple[bytes, bytes]]:
        """Take up to `count` rows of the UID index from the unread ranges."""
        rows: list[tuple[bytes, bytes]] = []
        prefix, number = self._prefix, self._mailbox.mailbox
        for _ in range(min(STEP_RANGES, len(self._unread))):
            first, last = self._unread.pop()
            start, end = keys.uid(prefix, number, first), keys.uid(prefix, number, last) + b"\0"
            rows += islice(self._view.scan(start, end), count + 1 - len(rows))
            if len(rows) > count:
                self._unread.append((keys.parse_uid(rows.pop()[0]), last))
                break
        return rows

    def _read_records(self, targets: Sequence[bytes]) -> list[bytes]:
        """Return the serialized record of each message that an index row refers to."""
        record_keys = keys.message_records(self._prefix, targets)
        first, last = min(record_keys), max(record_keys)
        span = keys.parse_message_number(last) - keys.parse_message_number(first)
        # A scan takes about half as long per record as a lookup, and the messages of a mailbox
        # often have nearly consecutive numbers.
        if 2 * span < 3 * len(targets):
            records = list(map(dict(self._view.scan(first, last + b"\0")).get, record_keys))
        else:
            records = self._view.get_many(record_keys)
        assert all(records), "an index row refers to a missing message"
        return cast("list[bytes]", records)

    def _parse(self, records: list[bytes]) -> tuple[list[int], list[str]]:
        """Return the MODSEQ and the flag set of each message in this mailbox."""
        # Protobuf parses concatenated messages as one, whose repeated fields hold the items of all
        # of them in order. That takes half the time of parsing each record.
        merged = record_pb2.MessageRecord.FromString(_SEPARATOR_RECORD.join(records))
        flag_sets = " ".join(["", *merged.keywords[:], ""]).split(_SEPARATOR)
        memberships = merged.memberships[:]
        if len(memberships) > len(records):  # Some messages are also in other mailboxes.
            number = self._mailbox.mailbox
            memberships = [each for each in memberships if each.mailbox == number]
        assert len(flag_sets) == len(memberships) == len(records), (
            "a message record is inconsistent"
        )
        if self._mailbox.deleted_messages:
            flag_sets = [
                keywords + _DELETED if membership.deleted else keywords
                for keywords, membership in zip(flag_sets, memberships, strict=True)
            ]
        return [each.modseq for each in memberships], flag_sets

    def _add(self, uids: Sequence[int], modseqs: list[int], flag_sets: list[str]) -> None:
        count = len(uids)
        for each in dict.fromkeys(flag_sets):
            if each in self._indexes:
                continue
            if self._flag_sets_bytes > FLAG_SETS_MAX_BYTES:
                count = flag_sets.index(each)
                self._unread.append((uids[count], uids[-1]))  # Only `next_uid` reads this.
                break
            self._indexes[each] = len(self._indexes)
            self._flag_sets_bytes += len(each)
        self.uids += uids[:count]
        self.modseqs += modseqs[:count]
        self.flag_set_indexes += map(self._indexes.__getitem__, flag_sets[:count])


def _parse_uids(rows: Sequence[tuple[bytes, bytes]]) -> Sequence[int]:
    span = range(keys.parse_uid(rows[0][0]), keys.parse_uid(rows[-1][0]) + 1)
    return span if len(span) == len(rows) else keys.parse_uids(rows)
