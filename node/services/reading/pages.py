"""A cache of the pages of ListMessages, for mailboxes whose messages have not changed.

The cache never changes a response. A call is authorized, waits for its consistency level and finds
its mailbox before it consults the cache, and the fields `state` and `served` are never cached.

Writes do not invalidate pages, so the cache costs them nothing. Instead, each page is stored with
the version of its mailbox, and a read compares that with the current version.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from typing import NamedTuple
from weakref import WeakValueDictionary

from cachetools import LRUCache
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.queries import mailbox_history
from mailraft.node.services.read_levels import AccountReadView
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire.memory import process_budget

CACHE_BYTES_DEFAULT = 64 * 1024 * 1024
# Larger pages are not cached. They come from exports and synchronizations, which read each page
# once and would evict the pages of many other users.
PAGE_BYTES_MAX = 256 * 1024
# The approximate memory that an entry uses besides its page, including its key and its version.
_OVERHEAD_BYTES = 1_536


@dataclass(slots=True, weakref_slot=True)
class _MailboxState:
    """What the cache knew about a mailbox when one of its pages was last requested."""

    # A difference in any of these values means that the pages have changed.
    validators: tuple[object, ...]
    account_modseq: int
    version: int = 0  # This is raised whenever the pages may have changed.
    reads: int = 0  # The number of requests for pages of this version.


class PageSlot(NamedTuple):
    """The key of a page in the cache, and the version of the mailbox at which it is read."""

    key: Hashable
    mailbox: _MailboxState
    version: int


class _CachedPage(NamedTuple):
    mailbox: _MailboxState  # This reference keeps the state, and thus its version counter, alive.
    version: int
    serialized: bytes


class PageCache(Collector):
    """A node-wide LRU cache of serialized pages, limited to `max_bytes`. A limit of 0 disables it.

    It is also the Prometheus collector of its own metrics.
    """

    def __init__(self, max_bytes: int = CACHE_BYTES_DEFAULT) -> None:
        self.hits = self.misses = 0
        self._pages = LRUCache[Hashable, _CachedPage](
            max_bytes, lambda page: len(page.serialized) + _OVERHEAD_BYTES
        )
        self._page_bytes_max = min(PAGE_BYTES_MAX, max_bytes - _OVERHEAD_BYTES)
        # The state of each mailbox, by account and number, for as long as it has a page.
        self._mailboxes = WeakValueDictionary[tuple[str, int], _MailboxState]()
        process_budget.register("page_cache", self, lambda self: self._pages.currsize, max_bytes)

    def find_slot(
        self,
        request: pb.ListMessagesRequest,
        snapshot: AccountReadView,
        mailbox: record_pb2.MailboxRecord,
    ) -> PageSlot | None:
        """Return the slot for a request's page, or None if the page is not to be cached.

        The caller must not have awaited anything since it obtained `snapshot`.
        """
        # Where a filtered page ends depends on the work that it was allowed to do.
        if self._page_bytes_max <= 0 or request.HasField("filter"):
            return None
        account_id = request.account_id
        state = self._mailboxes.get((account_id, mailbox.mailbox))
        validators, modseq = (
            (*identify_history(snapshot, mailbox), mailbox.highest_modseq),
            snapshot.account.modseq,
        )
        if state is None:
            state = self._mailboxes[account_id, mailbox.mailbox] = _MailboxState(validators, modseq)
        elif state.validators != validators or (
            state.account_modseq != modseq
            and mailbox_history.may_have_updated_messages(
                snapshot.view, account_id, mailbox.mailbox, state.account_modseq, modseq
            )
        ):
            is_volatile = state.reads == 1
            state.validators, state.account_modseq = validators, modseq
            state.version, state.reads = state.version + 1, 0
            # Storing pages would only slow down a mailbox that changes between any two reads.
            if is_volatile:
                state.reads, self.misses = 1, self.misses + 1
                return None
        state.account_modseq, state.reads = modseq, state.reads + 1
        start = request.WhichOneof("start")
        key = (
            account_id,
            mailbox.mailbox,
            request.order,
            request.view,
            request.page_size,
            request.page_token,
            start and getattr(request, start),
        )
        return PageSlot(key, state, state.version)

    def get(self, slot: PageSlot) -> bytes | None:
        """Return a page as a ListMessagesResponse without `state` and `served`, or else None."""
        page = self._pages.get(slot.key)
        if page is None or page.version != slot.version:
            self.misses += 1
            return None
        self.hits += 1
        return page.serialized

    def put(self, slot: PageSlot, serialized: bytes) -> None:
        """Store a page that was read from the state for which find_slot() returned `slot`."""
        if len(serialized) <= self._page_bytes_max:
            self._pages[slot.key] = _CachedPage(slot.mailbox, slot.version, serialized)

    def collect(self) -> Iterable[Metric]:
        lookups = CounterMetricFamily(
            "mailraft_page_cache_lookups",
            "Unfiltered pages of ListMessages that were looked up in the page cache, by outcome: "
            "hit or miss.",
            labels=("outcome",),
        )
        lookups.add_metric(("hit",), self.hits)
        lookups.add_metric(("miss",), self.misses)
        yield lookups
        yield GaugeMetricFamily(
            "mailraft_page_cache_bytes",
            "Approximate memory that the page cache uses, in bytes.",
            self._pages.currsize,
        )


def identify_history(
    snapshot: AccountReadView, mailbox: record_pb2.MailboxRecord
) -> tuple[object, ...]:
    """Return the values that must be equal for two MODSEQs of a mailbox to be comparable."""
    account = snapshot.account
    return (
        snapshot.replica.cache_token,
        account.restore_epoch,
        account.creation_index,
        mailbox.uid_validity,
    )
