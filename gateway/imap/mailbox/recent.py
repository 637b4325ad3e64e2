r"""Tracks the \Recent flag, which only IMAP4rev1 has (RFC 3501 section 2.3.2)."""

from __future__ import annotations

from typing import Final

from cachetools import LRUCache

_REMEMBERED_MAX: Final = 100_000

Key = tuple[str, str, int]
"""The account id, the mailbox id and the UIDVALIDITY of a mailbox."""


class Recent:
    """Remembers the first UID of each mailbox that no session of this gateway has seen.

    Messages from that UID on are recent for the next session that selects the mailbox. The flag is
    only a hint and is not worth a write to the cluster, so a restart resets it. No message is
    recent in a mailbox that was never selected on this gateway.
    """

    def __init__(self) -> None:
        self._incarnation = ""
        self._next: LRUCache[tuple[str, Key], int] = LRUCache(_REMEMBERED_MAX)

    def for_incarnation(self, incarnation: str) -> Recent:
        """Return a view of the same table that is restricted to one incarnation of an account."""
        view = Recent()
        view._incarnation, view._next = incarnation, self._next
        return view

    def first(self, key: Key, uid_next: int) -> int:
        """Return the first UID that no session has seen, or uid_next for an unknown mailbox."""
        return self._next.get((self._incarnation, key), uid_next)

    def claim(self, key: Key, uid_next: int) -> None:
        """Record that a session has seen all UIDs below uid_next."""
        entry = self._incarnation, key
        self._next[entry] = max(self._next.get(entry, 0), uid_next)
