"""Matching of mailbox names against the patterns of LIST and LSUB (RFC 9051 section 6.3.9)."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

from mailraft.accounts.special_use import INBOX
from mailraft.client.paths import SEPARATOR
from mailraft.gateway.mailboxes import names

# Both limits apply to the sum over all patterns of a command, each with the reference.
PATTERNS_MAX_CHARS = 32 * 1024
WILDCARD_PATTERNS_MAX_CHARS = 8 * 1024
_WILDCARDS = re.compile(r"[*%]+")
_INBOX_PREFIX = re.compile(r"(i|in|inb|inbo|inbox)(?=[*%/])", re.IGNORECASE | re.ASCII)


class MailboxPatterns:
    """The compiled patterns of a LIST or LSUB command.

    Matching a mailbox name takes time linear in the length of the name. `ignored_count` is the
    number of patterns that exceeded the length limits.
    """

    def __init__(self, reference: str, patterns: Sequence[str]) -> None:
        canonical, self.ignored_count = _accept_within_limits(reference, patterns)
        wild = {each for each in canonical if _WILDCARDS.search(each)}
        self._heads = {_WILDCARDS.split(each, 1)[0] for each in canonical}
        self._exact = canonical - wild
        self._automaton = _PatternAutomaton(wild)
        # INBOX is the only name that is case-insensitive.
        upper = {each.upper() for each in canonical if each.isascii()}
        self._matches_inbox = INBOX in upper or _PatternAutomaton(
            each for each in upper if _WILDCARDS.search(each)
        ).accepts(INBOX)
        self._below_inbox = _PatternAutomaton(
            prefix[0].upper() + each[prefix.end() :]
            for each in wild
            if (prefix := _INBOX_PREFIX.match(each))
        )

    def may_match_along(self, prefix: str) -> bool:
        """Return False if no pattern matches a name with this prefix, or a superior of one."""
        prefix = names.normalize(prefix)
        return any(prefix.startswith(each) or each.startswith(prefix) for each in self._heads)

    def match(self, path: str) -> str | None:
        """Return the normalized name if a pattern matches all of it, and None otherwise."""
        if path == INBOX:
            return path if self._matches_inbox else None
        path = names.normalize(path)
        if path.startswith(INBOX + SEPARATOR) and self._below_inbox.accepts(path):
            return path
        return path if path in self._exact or self._automaton.accepts(path) else None


def _accept_within_limits(reference: str, patterns: Sequence[str]) -> tuple[set[str], int]:
    """Return the canonical patterns that fit within the length limits, and the number of others.

    A pattern that the server does not accept must not fail the command (RFC 9051 section 6.3.9).
    """
    accepted: set[str] = set()
    ignored_count = len(patterns)
    chars_left, wildcard_chars_left = PATTERNS_MAX_CHARS, WILDCARD_PATTERNS_MAX_CHARS
    for pattern in patterns:
        if len(reference) + len(pattern) > chars_left:
            continue
        chars_left -= len(reference) + len(pattern)
        canonical = names.normalize(reference + pattern)
        if canonical not in accepted and _WILDCARDS.search(canonical):
            if len(canonical) > wildcard_chars_left:
                continue
            wildcard_chars_left -= len(canonical)
        accepted.add(canonical)
        ignored_count -= 1
    return accepted, ignored_count


class _PatternAutomaton:
    """A nondeterministic automaton with one bit per pattern position (the shift-and algorithm).

    A regular expression would backtrack, which a user could exploit to block the event loop.
    """

    def __init__(self, patterns: Iterable[str]) -> None:
        positions: defaultdict[str, int] = defaultdict(int)
        self._initial = self._final = 0
        bit = 1
        for pattern in patterns:
            self._initial |= bit
            for char in _WILDCARDS.sub(lambda run: "*" if "*" in run[0] else "%", pattern):
                positions[char] |= bit
                bit <<= 1
            self._final |= bit
            bit <<= 1
        self._stars = positions.pop("*", 0)
        self._wildcards = self._stars | positions.pop("%", 0)
        self._literals = dict(positions)
        self._trailing_stars = self._stars & (self._final >> 1)

    def accepts(self, path: str) -> bool:
        # A wildcard may match nothing, so the position after an active one is active too.
        active = self._initial | (self._initial & self._wildcards) << 1
        for char in path:
            if not active or active & self._trailing_stars:
                break
            repeating = self._stars if char == SEPARATOR else self._wildcards
            active = (active & self._literals.get(char, 0)) << 1 | active & repeating
            active |= (active & self._wildcards) << 1
        return bool(active & self._final)
