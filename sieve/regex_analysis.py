"""Derives from a regular expression what every match contains, and how long a match can be.

The first lets a test skip most expressions, and the second lets it search a long text in pieces.
Both are conservative: syntax that is not understood yields no knowledge.
"""

from __future__ import annotations

import math
import re
from itertools import groupby
from typing import Final, NamedTuple

from mailraft.sieve.literal_search import LITERAL_MAX_CHARS, Clauses

# `max_chars` assumes that no character class is repeated this many times in a row.
RUN_CHARS: Final = 256
_CLAUSES_MAX: Final = 4
_DEPTH_MAX: Final = 16  # Each level of groups copies the literals within it.

# These are the tokens of a valid expression in the syntax of RE2, as `posix_regex` writes it.
_TOKEN: Final = re.compile(
    r"\\x\{(?P<code>[0-9a-f]++)\}"
    r"|(?P<assertion>\\[bB]|[$^])"
    r"|(?P<set>\\[wW]|\.|\[(?>(?:\[:[a-z]++:\]|[^\]])++)\])"
    r"|\{(?P<least>0|[1-9][0-9]{0,3})(?P<range>,(?P<most>0|[1-9][0-9]{0,3})?)?\}"
    r"|(?P<operator>[*+?|(){])"
    r"|\\?(?P<character>.)",
    re.DOTALL,
)
_REPETITIONS: Final = {"*": (0, math.inf), "+": (1, math.inf), "?": (0, 1)}


class RegexTraits(NamedTuple):
    """What is known about the matches of an expression.

    No match is longer than `max_chars`, which may be infinite, unless the text has a run of
    RUN_CHARS characters that match one of the expressions in `repeated`. `literal_chars` is the
    number of characters in the expression that continue a literal word.
    """

    clauses: Clauses = ()
    max_chars: float = math.inf
    repeated: frozenset[str] = frozenset()
    literal_chars: int = 0


class _Item(NamedTuple):
    """A part of an expression. `atom` is its source if it matches exactly one character."""

    clauses: Clauses = ()
    max_chars: float = 0
    atom: str = ""
    character: str = ""


def analyze_regex(pattern: str) -> RegexTraits:
    """Return the traits of an expression that RE2 has accepted."""
    # Each open group has a list of alternatives, and each alternative is a list of items.
    groups: list[list[list[_Item]]] = [[[]]]
    repeated: set[str] = set()
    literal_chars = 0
    for token in _TOKEN.finditer(pattern):
        items, operator = groups[-1][-1], token["operator"]
        if operator == "(" and len(groups) < _DEPTH_MAX:
            groups.append([[]])
        elif operator == ")" and len(groups) > 1:
            group = _join_alternatives(groups.pop())
            groups[-1][-1].append(group)
        elif operator == "|":
            groups[-1].append([])
        elif items and (operator in _REPETITIONS or token["least"]):
            items[-1] = _repeat(items[-1], *_parse_repetition(token), repeated)
        elif operator or token["least"]:
            return RegexTraits()
        elif token["assertion"]:
            items.append(_Item())
        elif token["set"]:
            items.append(_Item((), 1, token[0]))
        else:
            literal_chars += bool(items and items[-1].character)
            character = token["character"] or chr(int(token["code"], 16))
            items.append(_Item(((character,),), 1, token[0], character))
    if len(groups) > 1:
        return RegexTraits()
    whole = _join_alternatives(groups[0])
    return RegexTraits(whole.clauses, whole.max_chars, frozenset(repeated), literal_chars)


def _parse_repetition(token: re.Match[str]) -> tuple[int, float]:
    if token["operator"]:
        return _REPETITIONS[token["operator"]]
    least = int(token["least"])
    return least, float(token["most"] or math.inf) if token["range"] else least


def _repeat(item: _Item, least: int, most: float, repeated: set[str]) -> _Item:
    if most == math.inf and item.atom not in ("", "."):
        repeated.add(item.atom)
        most = RUN_CHARS
    return _Item(item.clauses if least else (), most and item.max_chars and most * item.max_chars)


def _join_alternatives(alternatives: list[list[_Item]]) -> _Item:
    max_chars = max(sum(item.max_chars for item in items) for items in alternatives)
    choices = [_list_clauses(items) for items in alternatives]
    if len(choices) == 1:
        return _Item(choices[0], max_chars)
    if not all(choices):
        return _Item((), max_chars)
    # Whichever alternative matches, the text satisfies its first clause, and also its last.
    unions = (tuple(each for clauses in choices for each in clauses[i]) for i in (0, -1))
    return _Item(tuple(dict.fromkeys(unions)), max_chars)


def _list_clauses(items: list[_Item]) -> Clauses:
    """Return the most selective clauses of a sequence, which are those with long literals."""
    clauses: list[tuple[str, ...]] = []
    for is_literal, run in groupby(items, lambda item: bool(item.character)):
        if is_literal:
            clauses.append(("".join(item.character for item in run)[:LITERAL_MAX_CHARS],))
        else:
            clauses += (clause for item in run for clause in item.clauses)
    clauses.sort(key=lambda clause: -min(map(len, clause)))
    return tuple(clauses[:_CLAUSES_MAX])
