"""Parses search keys (RFC 9051 section 6.4.4) into a tree, without recursion."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from dataclasses import field as dataclass_field
from datetime import date

from mailraft.gateway.imap.grammar.scanner import CommandScanner, SequenceSet
from mailraft.gateway.mailboxes.imap_errors import BadError, NoError

# This bounds the time for parsing a search. Operators and parentheses count as keys.
KEYS_MAX = 4_096
CHARSETS = ("US-ASCII", "UTF-8")
_FLAGS = ("ANSWERED", "DELETED", "DRAFT", "FLAGGED", "SEEN")
_TEXTS = ("BCC", "BODY", "CC", "FROM", "SUBJECT", "TEXT", "TO")
_DATES = (
    *("BEFORE", "ON", "SINCE", "SENTBEFORE", "SENTON", "SENTSINCE"),
    *("SAVEDBEFORE", "SAVEDON", "SAVEDSINCE"),
)
_OPERAND_COUNTS = {"NOT": 1, "OR": 2}
_OBJECT_ID = re.compile(r"[A-Za-z0-9_-]{1,255}")  # RFC 8474 section 7 defines this syntax.


@dataclass(frozen=True, slots=True)
class SearchKey:
    """A search key. `name` is the RFC's name in upper case, or AND, FLAG or SET.

    AND, OR and NOT have operands in `keys`. FLAG has the flag in `text`. SET has `numbers`.
    A tree can be thousands of levels deep: use `walk`, and do not hash or compare it.
    """

    name: str
    keys: tuple[SearchKey, ...] = ()
    text: str = ""
    field: str = ""
    day: date | None = None
    number: int = 0
    numbers: SequenceSet | None = None


class BadCharsetError(NoError):
    """The search names a charset that is not supported."""

    def __init__(self) -> None:
        supported = " ".join(CHARSETS)
        super().__init__(f"Supported charsets are {supported}", f"BADCHARSET ({supported})")


# This stands for the keys of a command with SAVE and an unsupported charset. The handler rejects
# that command, because it has to empty the saved result (RFC 5182 section 2.1).
BAD_CHARSET = SearchKey("BADCHARSET")


@dataclass(slots=True)
class _OpenOperator:
    """An operator whose operands are still being parsed."""

    name: str
    operands: list[SearchKey] = dataclass_field(default_factory=list)


def walk(key: SearchKey) -> Iterator[SearchKey]:
    """Yield all keys of a tree in the order in which they were written."""
    pending = [key]
    while pending:
        key = pending.pop()
        yield key
        pending += reversed(key.keys)


def replace_leaves(root: SearchKey, replacement: Callable[[SearchKey], SearchKey]) -> SearchKey:
    """Return the tree with a replacement for each key that has no operands."""
    built: list[SearchKey] = []
    for key in reversed(list(walk(root))):
        operands = tuple(built.pop() for _ in key.keys)
        built.append(SearchKey(key.name, operands) if operands else replacement(key))
    return built[0]


def parse_charset(scanner: CommandScanner) -> None:
    """Read the name of a charset. Raise BadCharsetError if it is not supported."""
    if scanner.read_text().upper() not in CHARSETS:
        raise BadCharsetError
    scanner.expect_space()


def parse_search_keys(scanner: CommandScanner) -> SearchKey:
    """Parse the rest of the command as search keys, all of which have to match."""
    stack = [_OpenOperator("AND")]
    for _ in range(KEYS_MAX):
        if scanner.skip(b"("):
            stack.append(_OpenOperator("AND"))
            continue
        name = "SET" if scanner.is_at_sequence_set() else scanner.read_atom()
        if name in _OPERAND_COUNTS:
            stack.append(_OpenOperator(name))
        else:
            stack[-1].operands.append(_parse_leaf(scanner, name))
            _close_operators(scanner, stack)
            if len(stack) == 1 and scanner.at_end:
                return _flatten(_build(stack[0]))
        scanner.expect_space()
    raise BadError(f"A search is limited to {KEYS_MAX} keys", "LIMIT")


def _close_operators(scanner: CommandScanner, stack: list[_OpenOperator]) -> None:
    """Replace each operator on the parser stack that has all its operands with a search key."""
    while len(stack) > 1:
        top = stack[-1]
        count = _OPERAND_COUNTS.get(top.name)
        if not (len(top.operands) == count if count else scanner.skip(b")")):
            return
        stack.pop()
        stack[-1].operands.append(_build(top))


def _build(operator: _OpenOperator) -> SearchKey:
    first = operator.operands[0]
    if operator.name == "NOT":
        return _negate(first)
    return (
        SearchKey(operator.name, tuple(operator.operands)) if len(operator.operands) > 1 else first
    )


def _negate(key: SearchKey) -> SearchKey:
    return key.keys[0] if key.name == "NOT" else SearchKey("NOT", (key,))


def _flatten(root: SearchKey) -> SearchKey:
    """Merge each OR within an OR, and each AND within an AND, into the outer key."""
    # This holds each remaining key with the number of its operands.
    order: list[tuple[SearchKey, int]] = []
    pending = [root]
    while pending:
        key = pending.pop()
        nested, count = list(reversed(key.keys)), 0
        while nested:
            operand = nested.pop()
            if operand.name == key.name:
                nested += reversed(operand.keys)
            else:
                pending.append(operand)
                count += 1
        order.append((key, count))
    built: list[SearchKey] = []
    for key, count in reversed(order):
        if count:
            built[-count:] = [SearchKey(key.name, tuple(built[-count:]))]
        else:
            built.append(key)
    return built[0]


def _parse_leaf(scanner: CommandScanner, name: str) -> SearchKey:
    if name == "SET":
        return SearchKey("SET", numbers=scanner.read_sequence_set(by_uid=False))
    if name in ("ALL", "SAVEDATESUPPORTED"):
        return SearchKey("ALL")
    if name in ("RECENT", "OLD"):
        return SearchKey("RECENT") if name == "RECENT" else _negate(SearchKey("RECENT"))
    if name == "NEW":
        return SearchKey("AND", (SearchKey("RECENT"), _negate(SearchKey("FLAG", text="\\Seen"))))
    if name.removeprefix("UN") in _FLAGS:
        key = SearchKey("FLAG", text="\\" + name.removeprefix("UN").capitalize())
        return _negate(key) if name.startswith("UN") else key
    parse_argument = _ARGUMENT_PARSERS.get(name)
    if parse_argument is None:
        raise BadError(f"Unknown search key {name}")
    scanner.expect_space()
    return parse_argument(scanner, name)


def _parse_keyword(scanner: CommandScanner, name: str) -> SearchKey:
    key = SearchKey("FLAG", text=scanner.read_atom())
    return key if name == "KEYWORD" else _negate(key)


def _parse_text(scanner: CommandScanner, name: str) -> SearchKey:
    text = scanner.read_text()
    return SearchKey(name, text=text) if text else SearchKey("ALL")


def _parse_header(scanner: CommandScanner, name: str) -> SearchKey:
    field = scanner.read_text()
    scanner.expect_space()
    text = scanner.read_text()
    return SearchKey(name, field=field, text=text) if field else _negate(SearchKey("ALL"))


def _parse_object_id(scanner: CommandScanner, name: str) -> SearchKey:
    text = scanner.read_text()
    if not _OBJECT_ID.fullmatch(text):
        raise BadError(f"{name} requires 1 to 255 letters, digits, underscores or hyphens")
    return SearchKey(name, text=text)


def _parse_interval(scanner: CommandScanner, name: str) -> SearchKey:
    seconds = scanner.read_number(2**40)
    if not seconds:  # RFC 5032 section 3 requires a positive interval.
        raise BadError(f"{name} requires an interval of at least one second")
    return SearchKey(name, number=seconds)


def _parse_modseq(scanner: CommandScanner, name: str) -> SearchKey:
    """Parse the argument of a MODSEQ search key.

    The optional entry name and type are skipped, because all flags of a message share one MODSEQ.
    """
    if scanner.peek(b'"'):
        scanner.read_string()
        scanner.expect_space()
        scanner.read_atom()
        scanner.expect_space()
    return SearchKey(name, number=scanner.read_number(2**63 - 1))


_ARGUMENT_PARSERS: dict[str, Callable[[CommandScanner, str], SearchKey]] = {
    **dict.fromkeys(("KEYWORD", "UNKEYWORD"), _parse_keyword),
    **dict.fromkeys(_TEXTS, _parse_text),
    **dict.fromkeys(("EMAILID", "THREADID"), _parse_object_id),
    **dict.fromkeys(("OLDER", "YOUNGER"), _parse_interval),
    **dict.fromkeys(_DATES, lambda scanner, name: SearchKey(name, day=scanner.read_date())),
    **dict.fromkeys(
        ("LARGER", "SMALLER"),
        lambda scanner, name: SearchKey(name, number=scanner.read_number(2**63 - 1)),
    ),
    "UID": lambda scanner, _: SearchKey("SET", numbers=scanner.read_sequence_set(by_uid=True)),
    "HEADER": _parse_header,
    "MODSEQ": _parse_modseq,
}
