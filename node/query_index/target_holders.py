"""Finds the aliases and forwarding accounts that have a target with a given user name."""

from __future__ import annotations

import re
from bisect import bisect_left, insort
from collections.abc import Collection, Iterable

from mailraft.wire.addresses import MailAddress, fold
from mailraft.wire.name_search import get_domain

_KEY_MAX_CHARS = 64
_PUNCTUATION = re.compile(r"[\W_]")


class TargetHolders:
    """Maps the local parts of targets to the names that have those targets."""

    def __init__(self) -> None:
        self._keys: dict[str, frozenset[tuple[str, str]]] = {}
        # Each element has the key and the domain of a target, and its holder.
        self._sorted: list[tuple[str, str, str]] = []

    def __contains__(self, holder: str) -> bool:
        return holder in self._keys

    def replace(self, holder: str, targets: Iterable[str]) -> None:
        """Record the current targets of a name."""
        old = self._keys.pop(holder, frozenset())
        new = frozenset(
            (_make_key(MailAddress.parse(fold(each)).local_part), get_domain(each))
            for each in targets
        )
        for key in old - new:
            del self._sorted[bisect_left(self._sorted, (*key, holder))]
        for key in new - old:
            insort(self._sorted, (*key, holder))
        if new:
            self._keys[holder] = new

    def find(self, user: str, domains: Collection[str] = ()) -> set[str]:
        """Return the holders of the targets that may be a folded user name or its extensions.

        If there are `domains`, a target must be in one of them.
        """
        key = _make_key(user)
        start, end = (bisect_left(self._sorted, (each, "")) for each in (key, key + "\U0010ffff"))
        return {
            holder
            for _, domain, holder in self._sorted[start:end]
            if not domains or domain in domains
        }


def _make_key(local_part: str) -> str:
    # A node does not know the recipient delimiter, so any punctuation may begin an extension.
    return _PUNCTUATION.sub("+", f"{local_part}+"[:_KEY_MAX_CHARS])
