"""The conditions of a search filter that the search index can decide, and its interface.

The index (node/search_index) reports which messages satisfy each condition. TextFilter combines
these verdicts for many messages at once, so that a search reads only the records of possible
matches.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Generator, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, reduce
from typing import Protocol

from mailraft.mime.folding import build_matcher
from mailraft.mime.message_text import SearchableText
from mailraft.v1 import message_pb2, search_pb2
from mailraft.wire.derived_text import get_header_values

# A search yields None where it may be paused, or work that must be awaited before it resumes.
Pause = Awaitable[None] | None
# A set of message numbers, or a bitmap of ranges of message numbers.


@dataclass(frozen=True)
class TextCondition:
    """The condition that the body or a header field of a message contains a search string."""

    value: str
    in_body: bool
    field_name: str = ""  # In lower case. If it is empty, any header field can match.

    @cached_property
    def contains(self) -> Callable[[str], bool]:
        """The predicate that tests whether one folded text contains the search string."""
        return build_matcher(self.value)

    def matches(self, text: SearchableText) -> bool:
        contains, wanted = self.contains, self.field_name
        if self.in_body:
            return contains(text.body)
        return any(contains(value) for name, value in text.fields if not wanted or name == wanted)


def parse_text_conditions(node: search_pb2.MessageFilter) -> tuple[list[TextCondition], bool]:
    """Return the text conditions of a `text` or `header` filter, any of which makes it match.

    The second result is True if the filter can also match the parsed metadata of a message.
    """
    if node.HasField("header"):
        name = node.header.name.lower()
        if get_header_values(message_pb2.Derived(), name) is not None:
            return [], True
        return [TextCondition(node.header.value, in_body=False, field_name=name)], False
    in_body = TextCondition(node.text.value, in_body=True)
    match node.text.field:
        case search_pb2.TEXT_FIELD_BODY:
            return [in_body], False
        case search_pb2.TEXT_FIELD_WHOLE:
            return [TextCondition(node.text.value, in_body=False), in_body], False
        case search_pb2.TEXT_FIELD_ANY | search_pb2.TEXT_FIELD_UNSPECIFIED:
            return [in_body], True
        case _:
            return [], True


@dataclass(slots=True)
class TextVerdicts:
    """The results that the search index has delivered so far for one search page."""

    # The numbers of the messages for which all conditions are decided.
    decided: set[int] = field(default_factory=set)
    # For each condition, the numbers of the messages that are known to satisfy it.
    hits: defaultdict[TextCondition, set[int]] = field(default_factory=lambda: defaultdict(set))

    def get(self, condition: TextCondition, number: int) -> bool | None:
        """Return whether a message satisfies a condition, or None if that is not known."""
        return number in self.hits[condition] if number in self.decided else None

    def update(self, other: TextVerdicts) -> None:
        """Add the verdicts of `other`, which must describe the same messages."""
        for condition, numbers in other.hits.items():
            self.hits[condition] |= numbers
        self.decided |= other.decided


@dataclass(frozen=True, slots=True)
class _Node:
    """A node of a filter: an operator with its operands, or a condition."""

    kind: str
    children: tuple[_Node, ...] = ()
    conditions: tuple[TextCondition, ...] = ()
    is_open: bool = False  # The node may match even if none of its text conditions does.


class TextFilter:
    """Evaluates a valid filter for many messages at once, from its text conditions alone.

    The caller guarantees that it lists only messages that satisfy the condition `implied`.
    """

    def __init__(
        self,
        root: search_pb2.MessageFilter,
        verdicts: TextVerdicts,
        implied: search_pb2.MessageFilter | None = None,
    ) -> None:
        self.verdicts, self._implied = verdicts, implied
        self.conditions: list[TextCondition] = []
        self.node_count = 0
        self._root = self._parse(root)
        self.conditions = list(dict.fromkeys(self.conditions))

    def select(self, numbers: set[int]) -> tuple[set[int], set[int]]:
        """Return the messages that certainly match, and those that possibly or certainly match."""
        undecided = numbers - self.verdicts.decided

        def look_up(condition: TextCondition) -> tuple[set[int], set[int]]:
            hits = numbers & self.verdicts.hits[condition]
            return hits, hits | undecided

        return _evaluate(self._root, numbers, set(), look_up)

    def select_ranges(self, bitmaps: Mapping[TextCondition, int], all_ranges: int) -> int:
        """Return the bitmap of the ranges of messages that may contain a match of the filter.

        `bitmaps` has, for each condition, the ranges that may contain a message that satisfies it.
        """
        return _evaluate(self._root, all_ranges, 0, lambda condition: (0, bitmaps[condition]))[1]

    def _parse(self, node: search_pb2.MessageFilter) -> _Node:
        self.node_count += 1
        kind = node.WhichOneof("condition")
        match kind:
            case "all_of" | "any_of" | "none_of":
                return _Node(kind, tuple(map(self._parse, getattr(node, kind).filters)))
            case "header" | "text":
                conditions, is_open = parse_text_conditions(node)
                self.conditions += conditions
                return _Node(kind, conditions=tuple(conditions), is_open=is_open)
            case _:
                return _Node("implied") if node == self._implied else _Node("other", is_open=True)


def _evaluate[Members: (set[int], int)](
    node: _Node,
    everything: Members,
    nothing: Members,
    look_up: Callable[[TextCondition], tuple[Members, Members]],
) -> tuple[Members, Members]:
    """Return the members that certainly match a node, and those that possibly or certainly do."""
    if node.kind == "implied":
        return everything, everything
    operands = [_evaluate(each, everything, nothing, look_up) for each in node.children]
    operands += map(look_up, node.conditions)
    if node.is_open:
        operands.append((nothing, everything))
    combine = operator.and_ if node.kind == "all_of" else operator.or_
    certain = reduce(combine, [each[0] for each in operands])
    possible = reduce(combine, [each[1] for each in operands])
    if node.kind == "none_of":
        return everything ^ possible, everything ^ certain
    return certain, possible


class TextIndex(Protocol):
    """The search index of one account, as one search page uses it."""

    @property
    def filter(self) -> TextFilter: ...

    def decide(self, numbers: Collection[int]) -> Iterator[Pause]:
        """Add the verdicts on those of the messages that are indexed to `filter.verdicts`.

        The caller may stop iterating at any time, which leaves some messages undecided.
        """

    def list_candidates(
        self, chunks_max: int, messages_max: int
    ) -> Generator[Pause, None, set[int] | None]:
        """Return a set of numbers that contains every message of the account that matches.

        Returns None if that would take more than `chunks_max` reads of the index, or too much time,
        or if the set would be larger than `messages_max`.
        """

    def is_expired(self) -> bool:
        """Return whether the page has used up its time and should end."""

    def restart_timer(self) -> None:
        """Give the page its full time again."""
