"""Keeps the flags that ListFlags has read from large mailboxes, for the next gateway that asks.

Reading a record for each message is most of the cost of a listing. The cache never changes a
response: a read first applies the changes of the mailbox since the cached MODSEQ.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable, Sequence
from itertools import pairwise

from cachetools import LRUCache

from mailraft.internal.v1.record_pb2 import MailboxRecord
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import changes_mailbox
from mailraft.node.mailstore.queries.flags import FlagListing
from mailraft.node.mailstore.rules import UINT32_MAX
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import limits
from mailraft.wire.memory import process_budget

CACHE_BYTES = 32 * 1024 * 1024
MESSAGES_MIN = 1_000  # A smaller mailbox is listed quickly without the cache.
# These bound the time that one update of a cached mailbox spends on the event loop.
MESSAGES_MAX, CHANGES_MAX = 250_000, 250
FLAG_SETS_MAX_BYTES = 256 * 1024
# These estimate the memory for a mailbox, for a message, and for a flag set or a keyword.
_MAILBOX_BYTES, _MESSAGE_BYTES, _OBJECT_BYTES = 1_500, 17, 100


class CachedFlags:
    """The flags of all messages of a mailbox up to the UID `last_uid`, at the MODSEQ `modseq`."""

    def __init__(self, modseq: int) -> None:
        self.modseq, self.last_uid = modseq, 0
        self._uids, self._modseqs, self._numbers = array("I"), array("Q"), array("I")
        self._flag_sets: dict[tuple[tuple[str, ...], bool], int] = {}
        self._flag_sets_bytes = 0

    @property
    def size_bytes(self) -> int:
        return _MAILBOX_BYTES + _MESSAGE_BYTES * len(self._uids) + self._flag_sets_bytes

    @property
    def is_worth_keeping(self) -> bool:
        return bool(self._uids) and self._flag_sets_bytes <= FLAG_SETS_MAX_BYTES

    def build_page(self, first: int, last: int) -> pb.ListFlagsResponse:
        """Return the first page of a UID range that ends at or before `last_uid`."""
        start, end = bisect_left(self._uids, first), bisect_right(self._uids, last)
        stop = min(end, start + limits.FLAGS_PAGE_SIZE_MAX)
        numbers, flag_sets = self._numbers[start:stop].tolist(), list(self._flag_sets)
        indexes = {number: index for index, number in enumerate(dict.fromkeys(numbers))}
        return pb.ListFlagsResponse(
            uids=self._uids[start:stop].tolist(),
            modseqs=self._modseqs[start:stop].tolist(),
            flag_set_indexes=list(map(indexes.__getitem__, numbers)),
            flag_sets=[
                pb.FlagSet(keywords=keywords, deleted=deleted)
                for keywords, deleted in map(flag_sets.__getitem__, indexes)
            ],
            next_uid=self._uids[stop] if stop < end else 0,
        )

    def extend(self, listing: FlagListing, mailbox: MailboxRecord) -> None:
        """Add a listing at the same MODSEQ that omits no message after `last_uid`."""
        start = bisect_right(listing.uids, self.last_uid)
        if start < len(listing.uids):
            numbers = [self._find_number(*each) for each in listing.flag_sets]
            self._uids.fromlist(listing.uids[start:])
            self._modseqs.fromlist(listing.modseqs[start:])
            self._numbers.fromlist([numbers[each] for each in listing.flag_set_indexes[start:]])
            is_complete = len(self._uids) == mailbox.total_messages
            self.last_uid = UINT32_MAX if is_complete else self._uids[-1]

    def catch_up(self, view: View, account_id: str, mailbox: MailboxRecord) -> bool:
        """Apply the changes of the mailbox. Return False if they are too many or have expired."""
        if self.modseq >= mailbox.highest_modseq:
            return self.modseq == mailbox.highest_modseq
        try:
            page = changes_mailbox.list_mailbox_changes(
                view, account_id, mailbox.mailbox, mailbox.uid_validity, self.modseq, CHANGES_MAX
            )
        except MailstoreError:
            return False
        if page.more:
            return False
        self._remove(page.vanished)
        for each in page.changed:
            if each.uid <= self.last_uid:
                span = slice(bisect_left(self._uids, each.uid), bisect_right(self._uids, each.uid))
                self._uids[span] = array("I", [each.uid])
                self._modseqs[span] = array("Q", [each.modseq])
                self._numbers[span] = array("I", [self._find_number(each.keywords, each.deleted)])
        self.modseq = mailbox.highest_modseq
        return self.is_worth_keeping

    def _remove(self, ascending_uids: Sequence[int]) -> None:
        if not ascending_uids:
            return
        kept = [
            slice(bisect_right(self._uids, low), bisect_left(self._uids, high))
            for low, high in pairwise([0, *ascending_uids, UINT32_MAX + 1])
        ]
        self._uids, self._modseqs, self._numbers = (
            array(column.typecode, b"".join([column[each] for each in kept]))
            for column in (self._uids, self._modseqs, self._numbers)
        )

    def _find_number(self, keywords: Iterable[str], deleted: bool) -> int:
        key = tuple(keywords), deleted
        if key not in self._flag_sets:
            self._flag_sets[key] = len(self._flag_sets)
            self._flag_sets_bytes += sum(map(len, key[0])) + _OBJECT_BYTES * (len(key[0]) + 1)
        return self._flag_sets[key]


class FlagCache:
    """The flags of the most recently listed mailboxes of a node, within CACHE_BYTES.

    A call takes an entry out while it uses it, so that no other call can change the entry.
    """

    def __init__(self) -> None:
        max_bytes = process_budget.scale(CACHE_BYTES)
        self._entries = LRUCache[Hashable, CachedFlags](max_bytes, lambda each: each.size_bytes)
        process_budget.register("flag_cache", self, lambda self: self._entries.currsize, max_bytes)

    def take(
        self, key: Hashable, view: View, account_id: str, mailbox: MailboxRecord
    ) -> CachedFlags:
        """Remove and return the up-to-date entry of a mailbox, or return an empty one."""
        entry = self._entries.pop(key, None)
        if entry is None or not entry.catch_up(view, account_id, mailbox):
            return CachedFlags(mailbox.highest_modseq)
        return entry

    def put(self, key: Hashable, entry: CachedFlags) -> None:
        """Keep an entry for later calls."""
        if entry.is_worth_keeping and entry.size_bytes <= self._entries.maxsize:
            self._entries[key] = entry


def is_cacheable(mailbox: MailboxRecord) -> bool:
    """Return whether the flags of a mailbox of this size are cached."""
    return MESSAGES_MIN <= mailbox.total_messages <= MESSAGES_MAX
