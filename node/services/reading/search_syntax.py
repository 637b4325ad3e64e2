"""Parses the structure of a search string: its terms, operators and groups (see SearchString).

A search box sends whatever has been typed so far, so no text is a syntax error. An operator without
an operand is a word, and the end of the text closes every group.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Final, NamedTuple

from mailraft.node.mailstore.errors import bad_field_error
from mailraft.v1.search_pb2 import FilterList, MessageFilter

TEXT_MAX_BYTES: Final = 2_048
TERMS_MAX: Final = 64
DEPTH_MAX: Final = 8

# Phones and word processors replace the ASCII quotation mark.
_QUOTES: Final = '"\u201c\u201d\u201e'
_PHRASE: Final = re.compile(rf'"([^"]*)"|[{_QUOTES}]([^{_QUOTES}]*)[{_QUOTES}]')
_FIELD: Final = re.compile(r"([A-Za-z_0-9]+):(\s*)(?=\S)")
_MINUS: Final = re.compile(r"-(?=[^\s)}-])")
_CLOSERS: Final = {"(": ")", "{": "}"}

# This takes the name of a field, which is "" for plain text, and its value.
TermBuilder = Callable[[str, str], MessageFilter]


class _Kind(enum.Enum):
    WORD = enum.auto()
    PHRASE = enum.auto()
    OPEN = enum.auto()
    CLOSE = enum.auto()
    AND = enum.auto()
    OR = enum.auto()
    NOT = enum.auto()


_OPERATORS: Final = {"AND": _Kind.AND, "OR": _Kind.OR, "|": _Kind.OR, "NOT": _Kind.NOT}
_OPERAND_STARTS: Final = (_Kind.WORD, _Kind.PHRASE, _Kind.OPEN, _Kind.NOT)


class _Token(NamedTuple):
    kind: _Kind
    text: str = ""
    field: str = ""


def parse(
    text: str, fields: Container[str], header_fields: Container[str], build_term: TermBuilder
) -> MessageFilter | None:
    """Return the filter for a search string, or None if it has no terms. Raises BAD_FIELD.

    `fields` has the names that may precede a colon. After those in `header_fields`, a space may
    follow the colon, as it does in a header.
    """
    if len(text.encode()) > TEXT_MAX_BYTES:
        raise bad_field_error(f"search: must be at most {TEXT_MAX_BYTES} bytes long")
    tokens = _mark_operators(list(_split(text, fields, header_fields)))
    if sum(each.kind in (_Kind.WORD, _Kind.PHRASE) for each in tokens) > TERMS_MAX:
        raise bad_field_error(f"search: must have at most {TERMS_MAX} terms")
    return combine("all_of", _Parser(tokens, build_term).parse_sequence(""))


def combine(operator: str, operands: Iterable[MessageFilter | None]) -> MessageFilter | None:
    """Join conditions with "all_of" or "any_of", or return None if there are none."""
    present = [each for each in operands if each is not None]
    if len(present) <= 1:
        return present[0] if present else None
    combined = MessageFilter()
    for each in present:
        getattr(combined, operator).filters.extend(getattr(each, operator).filters or [each])
    return combined


def _split(text: str, fields: Container[str], header_fields: Container[str]) -> Iterator[_Token]:
    closers: list[str] = []
    while text := text.lstrip():
        if closers and text[0] == closers[-1]:
            yield _Token(_Kind.CLOSE, closers.pop())
            text = text[1:]
            continue
        if _MINUS.match(text):
            yield _Token(_Kind.NOT, "-")
            text = text[1:]
        field = ""
        match = _FIELD.match(text)
        if match and match[1].lower() in (header_fields if match[2] else fields):
            field = match[1].lower()
            text = text[match.end() :]
        if text[0] in _CLOSERS:
            closers.append(_CLOSERS[text[0]])
            if len(closers) > DEPTH_MAX:
                raise bad_field_error(f"search: groups can be nested at most {DEPTH_MAX} deep")
            yield _Token(_Kind.OPEN, text[0], field)
            text = text[1:]
        elif match := _PHRASE.match(text):
            yield _Token(_Kind.PHRASE, (match[1] or match[2] or "").strip(), field)
            text = text[match.end() :]
        else:
            word = _read_word(text, closers[-1] if closers else "")
            yield _Token(_Kind.WORD, word.strip(_QUOTES), field)
            text = text[len(word) :]


def _read_word(text: str, closer: str) -> str:
    """Return the first word, which ends at the closer of its group unless it has opened its own."""
    word = text.split(maxsplit=1)[0]
    if word.partition("(")[0] in _OPERATORS:
        return word.partition("(")[0]
    depth = 0
    for position, character in enumerate(word):
        if _CLOSERS.get(character) == closer:
            depth += 1
        elif character == closer:
            if not depth:
                return word[:position]
            depth -= 1
    return word


def _mark_operators(tokens: list[_Token]) -> list[_Token]:
    """Turn the words AND, OR and NOT into operators where an operand follows them.

    notmuch also accepts them in lower case. They are common words, so that applies only before a
    term with a field.
    """
    marked = [_Token(_Kind.CLOSE)]
    precedes_field = False
    for token in reversed(tokens):
        kind = token.kind
        if kind is _Kind.WORD and not token.field and marked[-1].kind in _OPERAND_STARTS:
            kind = _OPERATORS.get(token.text.upper() if precedes_field else token.text, kind)
        if token.field or kind not in (_Kind.OPEN, _Kind.NOT):
            precedes_field = bool(token.field)
        marked.append(token._replace(kind=kind))
    return marked[:0:-1]


class _Parser:
    """A recursive descent parser. A `field` applies to the terms that have none of their own."""

    def __init__(self, tokens: list[_Token], build_term: TermBuilder) -> None:
        self._remaining = tokens[::-1]
        self._build_term = build_term

    def parse_sequence(self, field: str) -> list[MessageFilter | None]:
        """Return the operands up to the end of the current group."""
        operands = []
        while self._remaining and not self._accept(_Kind.CLOSE):
            operands.append(self._parse_disjunction(field))
        return operands

    def _parse_disjunction(self, field: str) -> MessageFilter | None:
        operands = [self._parse_conjunction(field)]
        while self._accept(_Kind.OR):
            operands.append(self._parse_conjunction(field))
        return combine("any_of", operands)

    def _parse_conjunction(self, field: str) -> MessageFilter | None:
        operands = [self._parse_negation(field)]
        while self._accept(_Kind.AND):
            operands.append(self._parse_negation(field))
        return combine("all_of", operands)

    def _parse_negation(self, field: str) -> MessageFilter | None:
        is_negated = False
        while self._accept(_Kind.NOT):
            is_negated = not is_negated
        operand = self._parse_operand(field)
        if operand is None or not is_negated:
            return operand
        return MessageFilter(none_of=FilterList(filters=[operand]))

    def _parse_operand(self, field: str) -> MessageFilter | None:
        token = self._remaining.pop()
        field = token.field or field
        if token.kind is _Kind.OPEN:
            return combine("all_of" if token.text == "(" else "any_of", self.parse_sequence(field))
        value = token.text
        if token.kind is _Kind.WORD:
            # Text matches as a substring, so the wildcards of other syntaxes add nothing.
            value = value.removeprefix("+").strip("*")
        return self._build_term(field, value) if value else None

    def _accept(self, kind: _Kind) -> bool:
        """Skip the next token if it has a kind, and return whether it had."""
        if not self._remaining or self._remaining[-1].kind is not kind:
            return False
        self._remaining.pop()
        return True
