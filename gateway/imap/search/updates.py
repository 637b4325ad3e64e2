"""Update contexts: searches whose changing results are sent to the client (RFC 5267 section
4.3).
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from mailraft.client import MailraftError
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.imap.grammar.output import ResponseWriter
from mailraft.gateway.imap.grammar.scanner import SequenceSet
from mailraft.gateway.imap.grammar.search import SearchKey, replace_leaves, walk
from mailraft.gateway.imap.mailbox.selected import MailboxChanges, SelectedMailbox
from mailraft.gateway.imap.search.matching import find_matches
from mailraft.gateway.mailboxes import uids
from mailraft.gateway.mailboxes.imap_errors import BadError, NoError

SEARCHES_MAX = 10  # This is per connection. Each search calls the store after each change.
RANGES_MAX = 100_000  # This bounds the sets of UIDs that the key of one search retains.


@dataclass(slots=True)
class _UpdateContext:
    tag: str
    key: SearchKey
    by_uid: bool
    matches: uids.Ranges
    # OLDER and YOUNGER match other messages as time passes. This is the second in which such a
    # search last ran, or None for any other search.
    searched_s: int | None
    # This sends the FETCH responses for new messages that match (RFC 5465 section 7).
    send_new: Callable[[uids.Ranges], Awaitable[None]] | None


class SearchUpdates:
    """Holds the update contexts of one connection in its selected mailbox."""

    def __init__(self, out: ResponseWriter) -> None:
        self._out = out
        self._searches: dict[str, _UpdateContext] = {}

    @property
    def has_contexts(self) -> bool:
        """Whether the client has a search whose results are kept up to date (RFC 5267)."""
        return bool(self._searches)

    def check_tag(self, tag: str) -> None:
        """Raise BadError if an update context has this tag (RFC 5267 section 4.3)."""
        if tag in self._searches:
            raise BadError("A search with RETURN (UPDATE) already has this tag")

    async def add(
        self,
        selected: SelectedMailbox,
        tag: str,
        key: SearchKey,
        by_uid: bool,
        matches: uids.Ranges,
        *,
        send_new: Callable[[uids.Ranges], Awaitable[None]] | None = None,
    ) -> None:
        """Create an update context for a search that has just run, or send NOUPDATE."""
        if len(self._searches) >= SEARCHES_MAX:
            self.reject(tag, f"A connection is limited to {SEARCHES_MAX} update contexts")
            return
        pinned: dict[SequenceSet, SearchKey] = {}
        ranges = 0
        async for each in iterate_paced(walk(key)):
            if each.numbers is not None and each.numbers not in pinned:
                pinned[each.numbers] = _pin_numbers(each, selected)
                ranges += len((pinned[each.numbers].numbers or each.numbers).ranges)
                if ranges > RANGES_MAX:
                    self.reject(tag, f"An update context is limited to {RANGES_MAX} UID ranges")
                    return
        key = replace_leaves(key, lambda each: pinned[each.numbers] if each.numbers else each)
        is_timed = any(each.name in ("OLDER", "YOUNGER") for each in walk(key))
        self._searches[tag] = _UpdateContext(
            tag, key, by_uid, matches, 0 if is_timed else None, send_new
        )

    def reject(self, tag: str, reason: str) -> None:
        """Send NOUPDATE, which notifies the client that it will get no updates for a search."""
        self._out.write_untagged(f'NO [NOUPDATE "{tag}"] {reason}')

    def cancel(self, tag: str) -> None:
        """Remove an update context. Raise NoError if none has this tag."""
        if self._searches.pop(tag, None) is None:
            raise NoError("No search with RETURN (UPDATE) has this tag")

    def clear(self) -> None:
        """Remove all update contexts, because the mailbox is being closed."""
        self._searches.clear()

    def send_vanished(self, selected: SelectedMailbox, vanished: uids.Ranges) -> None:
        """Remove expunged messages from the search results, and send the corresponding updates.

        This must happen while their sequence numbers are still valid.
        """
        for search in self._searches.values():
            self._send_difference(selected, search, uids.subtract(search.matches, vanished))

    async def send_updates(self, selected: SelectedMailbox, changes: MailboxChanges) -> None:
        """Search the new and changed messages, and report how the results have changed."""
        for search in list(self._searches.values()):
            changed = uids.from_numbers(
                [*changes.own_uids, *(each.uid for each in changes.changed)]
            )
            candidates = uids.intersect(
                uids.merge([*changed, *changes.arrived]), selected.uid_map.ranges
            )
            if search.searched_s not in (None, now_s := int(time.time())):
                candidates, search.searched_s = selected.uid_map.ranges, now_s
            if not candidates:
                continue
            try:
                matches, _ = await find_matches(selected.mail, selected, search.key, candidates)
                if search.send_new and (new := uids.intersect(matches, changes.arrived)):
                    await search.send_new(new)
            except MailraftError:
                self.cancel(search.tag)
                self.reject(search.tag, "The mail store did not respond")
                continue
            self._send_difference(
                selected, search, uids.merge([*uids.subtract(search.matches, candidates), *matches])
            )

    def _send_difference(
        self, selected: SelectedMailbox, search: _UpdateContext, current: uids.Ranges
    ) -> None:
        previous, search.matches = search.matches, current
        prefix = f'ESEARCH (TAG "{search.tag}"){" UID" * search.by_uid}'
        for word, one, other in (("REMOVEFROM", previous, current), ("ADDTO", current, previous)):
            if ranges := uids.subtract(one, other):
                numbers = ranges if search.by_uid else selected.uid_map.to_sequence_ranges(ranges)
                self._out.write_untagged(f"{prefix} {word} (0 {uids.format_set(numbers)})")


def _pin_numbers(key: SearchKey, selected: SelectedMailbox) -> SearchKey:
    """Replace sequence numbers and $ with the UIDs that they mean now (RFC 5267 section 4.3)."""
    if key.numbers is not None and (key.numbers.saved or not key.numbers.by_uid):
        resolved = selected.resolve_uids(key.numbers, any_number=True)
        return replace(key, numbers=SequenceSet(tuple(resolved), by_uid=True))
    return key
