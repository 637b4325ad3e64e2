"""The gateway's cache of mailboxes: their UIDs, and small values of their messages.

Each command first reads the MODSEQ of the mailbox at the consistency level LEASE. It uses an index
only after all changes up to that MODSEQ have been applied to the index.

STORE and APPEND need no separate read if their write returns the MODSEQ that directly follows the
last one that the session has read. A FETCH of one body gets the MODSEQ together with the body.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Set
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

from mailraft.client import AsyncClient, Consistency, errors
from mailraft.gateway.mailboxes import flags, uids
from mailraft.v1 import change_pb2, mailbox_pb2, message_service_pb2
from mailraft.wire import limits
from mailraft.wire.memory import process_budget

# An index that is behind by more pages of changes than this is cleared and rebuilt.
PAGES_MAX: Final = 10
# These estimate the memory overhead of an index, of a UID range and of a cached value.
_INDEX_BYTES, _RANGE_BYTES, _VALUE_BYTES = 2_000, 130, 120

MessageChange = change_pb2.MailboxChange | message_service_pb2.KeywordChange
"""The UID, MODSEQ and flags of a changed message, from a change listing or from a write."""

# Only these values can change. All others are constant for the lifetime of a UID.
MUTABLE_COLUMNS: Final[dict[str, Callable[[MessageChange], bytes]]] = {
    "FLAGS": lambda change: flags.format_list(change.keywords, change.deleted),
    "MODSEQ": lambda change: b"(%d)" % change.modseq,
}


class MailboxIndex:
    """The cache of one mailbox. No entry is older than `modseq`, and any entry may be missing.

    first_unseen is a UID, 0 if a search found none, or None if it is unknown. An entry can be newer
    than `modseq`, if the message changed just before the entry was read.
    """

    def __init__(
        self, account: str, mailbox: mailbox_pb2.Mailbox, on_use: Callable[[MailboxIndex], None]
    ) -> None:
        self._mailbox, self._on_use = (account, mailbox.id, mailbox.uid_validity), on_use
        self.modseq = mailbox.highest_modseq
        self._newest_read_modseq = 0
        self.clear()

    def clear(self) -> None:
        """Discard all cached UIDs and per-message values of the mailbox."""
        self.ranges: uids.Ranges | None = None
        self.first_unseen: int | None = None
        self._columns: dict[str, dict[int, bytes]] = {}
        self._columns_bytes = 0

    @property
    def size_bytes(self) -> int:
        """The estimated memory use of the index in bytes."""
        return _INDEX_BYTES + _RANGE_BYTES * len(self.ranges or ()) + self._columns_bytes

    @property
    def newest_modseq(self) -> int:
        """An upper bound on the MODSEQs of the cached flags."""
        return max(self.modseq, self._newest_read_modseq)

    def record_read_modseq(self, modseq: int) -> None:
        """Record the highest MODSEQ among flags that were read for this index."""
        self._newest_read_modseq = max(self._newest_read_modseq, modseq)

    def get_column(self, name: str) -> Mapping[int, bytes]:
        """Return the cached values with the given name, by UID.

        The mapping is valid only until the caller's next await.
        """
        return self._columns.get(name, {})

    def store_columns(self, columns: Mapping[str, Mapping[int, bytes]], modseq: int) -> None:
        """Add values that were read from the store to the index.

        `modseq` is the MODSEQ that the index had before the values were read. If the index has
        advanced since, flags and MODSEQs are discarded, because they may be out of date.
        """
        for name, values in columns.items():
            if name not in MUTABLE_COLUMNS or modseq == self.modseq:
                self._put(name, values)
        self._on_use(self)

    def store_uids(self, ranges: uids.Ranges, first_unseen: int | None, modseq: int) -> None:
        """Cache the UID ranges and the first unseen UID, if the index is still at `modseq`."""
        if modseq == self.modseq:
            self.ranges, self.first_unseen = ranges, first_unseen
            self._on_use(self)

    async def catch_up(self, mail: AsyncClient, modseq: int) -> None:
        """Bring the index up to a MODSEQ that the store has reported for the mailbox.

        This needs no request if another connection has already done so. The index is cleared if the
        changes are too many or no longer available.
        """
        if self.modseq < modseq and (self._columns or self.ranges is not None):
            since = until = self.modseq
            changed: list[MessageChange] = []
            expunged_ranges: uids.Ranges = []
            with suppress(errors.StateTooOldError):
                for _ in range(PAGES_MAX):
                    page = await mail.list_mailbox_changes(
                        *self._mailbox,
                        until,
                        page_size=limits.PAGE_SIZE_MAX,
                        consistency=Consistency.SESSION,
                    )
                    changed += page.changed
                    expunged_ranges += uids.from_flat(page.vanished_ranges)
                    until = page.new_modseq
                    if not page.more:
                        self.apply_changes(since, until, changed, uids.merge(expunged_ranges))
                        break
        if self.modseq < modseq:
            self.clear()
            self.modseq = modseq
        self._on_use(self)

    def apply_changes(
        self, since: int, until: int, changes: Iterable[MessageChange], expunged_ranges: uids.Ranges
    ) -> None:
        """Apply all changes and expunges between the MODSEQs `since` and `until` to the index.

        They are ignored if they would leave a gap, or if the index already includes them.
        """
        if not since <= self.modseq < until:
            return
        if not since and self.modseq:  # A listing from MODSEQ 0 does not report expunges.
            return
        self.modseq = until
        changed = {each.uid: each for each in changes}
        expunged = set(uids.iter_numbers(expunged_ranges))
        for uid in changed.keys() & expunged:
            del changed[uid]
        for column in self._columns.values():
            self._drop(column, expunged)
        for name, value in MUTABLE_COLUMNS.items():
            if name in self._columns:
                self._put(name, {uid: value(each) for uid, each in changed.items()})
        if self.ranges is not None:
            self.ranges = uids.subtract(
                uids.unite(self.ranges, uids.from_numbers(changed)), expunged_ranges
            )
        if first := self.first_unseen:
            unseen = [uid for uid, each in changed.items() if flags.SEEN not in each.keywords]
            if first not in changed and not uids.intersect([(first, first)], expunged_ranges):
                unseen.append(first)
            self.first_unseen = min((uid for uid in unseen if uid <= first), default=None)
        self._on_use(self)

    def _put(self, name: str, values: Mapping[int, bytes]) -> None:
        column = self._columns.setdefault(name, {})
        self._drop(column, values.keys())
        column.update(values)
        self._columns_bytes += sum(map(len, values.values())) + _VALUE_BYTES * len(values)

    def _drop(self, column: dict[int, bytes], dropped: Set[int]) -> None:
        present = column.keys() & dropped
        self._columns_bytes -= sum(map(len, map(column.pop, present))) + _VALUE_BYTES * len(present)


class MailboxIndexCache:
    """The cached indexes of all mailboxes, within one memory limit.

    Above `max_bytes`, the least recently used indexes are cleared.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes, self._bytes = max_bytes, 0
        self._by_key: WeakValueDictionary[tuple[str, str, str, int, bool], MailboxIndex] = (
            WeakValueDictionary()
        )
        self._sizes: OrderedDict[MailboxIndex, int] = OrderedDict()
        process_budget.register("imap_cache", self, lambda self: self._bytes, max_bytes)

    def get_or_create(
        self,
        account: str,
        mailbox: mailbox_pb2.Mailbox,
        incarnation: str = "",
        is_shared: bool = False,
    ) -> MailboxIndex:
        """Return the index that all connections to this incarnation of the account share.

        Grantees have another index than the owner, because they see other object identifiers.
        """
        key = account, incarnation, mailbox.id, mailbox.uid_validity, is_shared
        return self._by_key.setdefault(key, MailboxIndex(account, mailbox, self._record_use))

    def _record_use(self, index: MailboxIndex) -> None:
        if index.size_bytes > self._max_bytes // 2:  # One large mailbox must not evict all others.
            index.clear()
        self._bytes += index.size_bytes - self._sizes.pop(index, 0)
        self._sizes[index] = index.size_bytes
        while self._bytes > self._max_bytes:
            oldest, size_bytes = self._sizes.popitem(last=False)
            oldest.clear()
            self._bytes -= size_bytes
