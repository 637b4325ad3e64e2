"""Parses the message queries of the CLI: IMAP SEARCH and doveadm conditions, IDs and UIDs.

A message must match all conditions. `or` and `not` are prefix operators:

    from bob since 2026-01-01 unseen
    mailbox Trash savedbefore 30d
    or from bob from carol not flagged
    M1v M20                             message IDs
    17 20:25                            UIDs in the given mailbox, or else in the INBOX
"""

from __future__ import annotations

import difflib
import re
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import typer

from mailraft.cluster.cli.quantities import parse_size_bytes, parse_time_ms
from mailraft.cluster.errors import SettingsError
from mailraft.v1 import search_pb2
from mailraft.v1.search_pb2 import FilterList, HeaderMatch, MessageFilter, TextMatch, TimeRange

# The JMAP keywords for IMAP flags (RFC 8621 section 4.1.1). Deleted is absent because it is stored
# per mailbox.
FLAGS = {
    "seen": "$seen",
    "read": "$seen",
    "flagged": "$flagged",
    "answered": "$answered",
    "draft": "$draft",
    "forwarded": "$forwarded",
}
DELETED = "deleted"
DAY_MS = 86_400_000

_TEXTS = {
    "from": search_pb2.TEXT_FIELD_FROM,
    "to": search_pb2.TEXT_FIELD_TO,
    "cc": search_pb2.TEXT_FIELD_CC,
    "bcc": search_pb2.TEXT_FIELD_BCC,
    "subject": search_pb2.TEXT_FIELD_SUBJECT,
    "body": search_pb2.TEXT_FIELD_BODY,
    "text": search_pb2.TEXT_FIELD_WHOLE,
}
# For each date condition: the timestamp that it tests, and the comparison.
_TIMES = {
    f"{prefix}{comparison}": (kind, comparison)
    for prefix, kind in (("", "received"), ("sent", "sent"), ("saved", "saved"))
    for comparison in ("since", "before", "on")
}
_SIZES = ("larger", "smaller")
_MAILBOX = ("mailbox", "in")
_KEYWORDS = ("keyword", "unkeyword")
_WITHOUT_ARGUMENT = (
    "all",
    "attachment",
    DELETED,
    f"un{DELETED}",
    *FLAGS,
    *(f"un{each}" for each in FLAGS),
)
_OTHER_KEYWORDS = ("not", "or", "uid", "header")
_WORDS = (*_OTHER_KEYWORDS, *_MAILBOX, *_TEXTS, *_TIMES, *_SIZES, *_KEYWORDS, *_WITHOUT_ARGUMENT)
_ID = re.compile(r"M[0-9a-v]+")
_UIDS = re.compile(r"\d{1,10}(:(\d{1,10}|\*))?(,\d{1,10}(:(\d{1,10}|\*))?)*")
_UID_MAX = 2**32 - 1


@dataclass(slots=True)
class MessageQuery:
    """A parsed message query.

    `mailbox` is the path or ID as the user typed it. If it is empty, a search covers all mailboxes
    and UIDs refer to the INBOX. `uids` holds inclusive ranges.
    """

    mailbox: str = ""
    ids: list[str] = field(default_factory=list)
    uids: list[tuple[int, int]] = field(default_factory=list)
    conditions: list[MessageFilter] = field(default_factory=list)
    matches_all: bool = False  # The query contains the word `all`.

    def build_filter(self, mailbox_id: Callable[[str], str]) -> MessageFilter | None:
        """Combine all conditions into one filter, replacing mailbox names with their IDs.

        A condition on a mailbox for which `mailbox_id` returns "" matches no message.
        """
        if not self.conditions:
            return None
        combined = MessageFilter(all_of=FilterList(filters=self.conditions))
        _resolve(combined, mailbox_id)
        return combined


def normalize_keyword(text: str) -> str:
    r"""Return the stored form of a flag or keyword: \Seen, seen and $seen all become $seen.

    The Deleted flag is not a keyword, because it is stored per mailbox; it is returned as DELETED.
    """
    word = text.lower()
    flag = word.removeprefix("\\").removeprefix("$")
    return flag if flag == DELETED else FLAGS.get(flag, word)


def parse(words: Sequence[str]) -> MessageQuery:
    """Parse the words of a message query. Raises SettingsError if the query is invalid."""
    reader = _QueryParser(list(reversed(words)))
    query = MessageQuery()
    while reader.remaining:
        reader.add_to(query)
    if (query.ids or query.uids) and (query.conditions or query.matches_all):
        raise SettingsError("message IDs or UIDs cannot be combined with search conditions")
    return query


class _QueryParser:
    """A recursive descent parser for queries.

    `remaining` holds the unread words in reverse order.
    """

    def __init__(self, remaining: list[str]) -> None:
        self.remaining = remaining

    def add_to(self, query: MessageQuery) -> None:
        """Parse one top-level term into `query`.

        IDs and UIDs are valid only at this level, not inside `not` or `or`.
        """
        word = self._read_word()
        if word == "all":
            query.matches_all = True
        elif word in _MAILBOX and not query.mailbox:
            query.mailbox = self._read_value(word)
        elif word == "uid":
            query.uids += _parse_uids(self._read_value(word))
        elif _UIDS.fullmatch(word):
            query.uids += _parse_uids(word)
        elif _ID.fullmatch(word):
            query.ids.append(word)
        else:
            query.conditions.append(self._parse_condition(word))

    def _read_word(self) -> str:
        """Consume and return the next word in operator position, as opposed to an operand."""
        word = self.remaining.pop()
        if word.lower() in _WORDS:
            return word.lower()
        if (word[:1] == "(" and word != "(") or " " in word:  # The user quoted several words.
            self.remaining += reversed(_split(word))
            return self._read_word() if self.remaining else word
        name, colon, value = word.partition(":")
        if colon and name.lower() in _WORDS:  # from:bob
            self.remaining.append(value)
            return name.lower()
        return word

    def _read_value(self, operator: str) -> str:
        if not self.remaining:
            raise SettingsError(f"`{operator}` needs an argument")
        return self.remaining.pop()

    def _read_operand(self, operator: str) -> MessageFilter:
        if not self.remaining:
            raise SettingsError(
                f"`{operator}` must be followed by its conditions, but one is missing"
            )
        return self._parse_condition(self._read_word())

    def _parse_condition(self, word: str) -> MessageFilter:
        if word == "(":
            inner = []
            while self.remaining and self.remaining[-1] != ")":
                inner.append(self._read_operand(word))
            if not self.remaining:
                raise SettingsError("a `)` is missing")
            self.remaining.pop()
            return MessageFilter(all_of=FilterList(filters=inner))
        if word == "not":
            return MessageFilter(none_of=FilterList(filters=[self._read_operand(word)]))
        if word == "or":
            operands = [self._read_operand(word), self._read_operand(word)]
            return MessageFilter(any_of=FilterList(filters=operands))
        if word in _WITHOUT_ARGUMENT:
            return _build_flag_filter(word)
        if word == "uid" or _UIDS.fullmatch(word) or _ID.fullmatch(word):
            raise SettingsError("IDs and UIDs cannot be used after `not` or `or`, or inside ( )")
        if word not in _WORDS:
            suggestions = difflib.get_close_matches(word, _WORDS, 1)
            hint = (
                f"did you mean `{suggestions[0]}`?"
                if suggestions
                else "see: mailraft mail search --help"
            )
            raise SettingsError(f"{word!r} is not a search condition", hint)
        if word == "header":
            name = self._read_value(word)
            return MessageFilter(header=HeaderMatch(name=name, value=self._read_value(word)))
        return _build_value_filter(word, self._read_value(word))


def _split(text: str) -> list[str]:
    """Split text into words as a shell does, treating each parenthesis as a word."""
    reader = shlex.shlex(text, posix=True, punctuation_chars="()")
    reader.whitespace_split, reader.commenters = True, ""
    try:
        words = list(reader)
    except ValueError as error:
        raise SettingsError(f"cannot parse {text!r}: {error}") from None
    # shlex returns adjacent parentheses as one token.
    return [part for word in words for part in (word if word.strip("()") == "" else [word])]


def _build_flag_filter(word: str) -> MessageFilter:
    if word == "all":
        return MessageFilter(size_min_bytes=0)
    if word == "attachment":
        return MessageFilter(has_attachment=True)
    if word.endswith(DELETED):
        return MessageFilter(deleted=word == DELETED)
    if word in FLAGS:
        return MessageFilter(has_keyword=FLAGS[word])
    return MessageFilter(not_keyword=FLAGS[word.removeprefix("un")])


def _build_value_filter(word: str, value: str) -> MessageFilter:
    if word in _MAILBOX:
        return MessageFilter(in_mailbox_id=value)
    if word in _KEYWORDS and normalize_keyword(value) == DELETED:
        return MessageFilter(deleted=word == "keyword")
    if word == "keyword":
        return MessageFilter(has_keyword=normalize_keyword(value))
    if word == "unkeyword":
        return MessageFilter(not_keyword=normalize_keyword(value))
    if word in _TEXTS:
        return MessageFilter(text=TextMatch(field=_TEXTS[word], value=value))
    try:
        if word == "larger":
            return MessageFilter(size_min_bytes=parse_size_bytes(value) + 1)
        if word == "smaller":
            return MessageFilter(size_below_bytes=parse_size_bytes(value))
        kind, comparison = _TIMES[word]
        at_ms = parse_time_ms(value)
    except typer.BadParameter as error:
        raise SettingsError(f"{word}: {error.message}") from None
    if comparison == "on":
        at_ms -= at_ms % DAY_MS
        span = TimeRange(from_ms=at_ms, below_ms=at_ms + DAY_MS)
    else:
        span = TimeRange(from_ms=at_ms) if comparison == "since" else TimeRange(below_ms=at_ms)
    condition = MessageFilter()
    getattr(condition, kind).CopyFrom(span)
    return condition


def _parse_uids(text: str) -> list[tuple[int, int]]:
    """Parse a comma-separated UID set, such as 17,20:25,30:*, into inclusive ranges."""
    if not _UIDS.fullmatch(text):
        raise SettingsError(f"{text!r} is not a UID or UID range", "examples: 17, 20:25, 30:*")
    pairs = []
    for part in text.split(","):
        first, colon, last = part.partition(":")
        bounds = [int(first), _UID_MAX if last == "*" else int(last) if colon else int(first)]
        pairs.append((min(bounds), max(bounds)))
    return pairs


def _resolve(condition: MessageFilter, mailbox_id: Callable[[str], str]) -> None:
    kind = condition.WhichOneof("condition")
    if kind == "in_mailbox_id":
        condition.in_mailbox_id = mailbox_id(condition.in_mailbox_id)
        if not condition.in_mailbox_id:
            condition.none_of.filters.append(_build_flag_filter("all"))
    elif kind in ("all_of", "any_of", "none_of"):
        for each in getattr(condition, kind).filters:
            _resolve(each, mailbox_id)
