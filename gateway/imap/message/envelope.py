"""ENVELOPE from a header as it was written (RFC 9051 section 7.5.2): nothing in it is decoded."""

from __future__ import annotations

import functools
import re
from collections.abc import Awaitable, Callable, Generator
from typing import TypeVar

from mailraft.gateway.imap.grammar.output import NIL, listed, nil_or, string

T = TypeVar("T")
_Steps = Generator[None, None, T]  # a computation that yields where it can be interrupted

ADDRESSES_MAX = 1000
ADDRESS_FIELD_MAX_BYTES = 128 * 1024
_CACHED_MAX_BYTES = 200
_TOKENS_PER_STEP = 500
_FIELD = re.compile(
    rb"\n(date|subject|from|sender|reply-to|to|cc|bcc|in-reply-to|message-id)[ \t]*+:",
    re.IGNORECASE,
)
_FIELD_END = re.compile(rb"\n[^ \t]")
_SCAN_BYTES = 16 * 1024
_WANTED = (b"from", b"sender", b"reply-to", b"to", b"cc", b"bcc")
_TOKEN = re.compile(
    rb'"((?:[^"\\]++|\\.)*+)"?|(\[[^\]]*\]?)|([,;:<>@()])|([^\s",;:<>@()\[]+)|(\s+)', re.DOTALL
)

Address = tuple[bytes, bytes, bytes, bytes]
"""Name, route, mailbox, host. An empty host begins a group, and nothing at all ends it."""


def envelope(header: bytes) -> bytes:
    """Return the ENVELOPE of a header without interruption."""
    return _run(_envelope(header))


async def paced_envelope(header: bytes, checkpoint: Callable[[], Awaitable[None]]) -> bytes:
    """Return the ENVELOPE of a header of any size, and await `checkpoint` between the steps."""
    steps = _envelope(header)
    try:
        while True:
            await checkpoint()
            next(steps)
    except StopIteration as finished:
        result: bytes = finished.value
        return result


def addresses(value: bytes) -> list[Address]:
    """Parse an address list (RFC 5322 section 3.4) as far as it is readable."""
    return _run(_addresses(value))


def _run(steps: _Steps[T]) -> T:
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        result: T = finished.value
        return result


def _envelope(header: bytes) -> _Steps[bytes]:
    fields = yield from _first_fields(b"\n" + header)
    people = []
    for name in _WANTED:
        value = fields.get(name, b"")
        if len(value) <= _CACHED_MAX_BYTES:
            people.append(_cached_address_list(value))
        else:
            people.append(_address_list((yield from _addresses(value))))
            yield
    for at in (1, 2):  # Sender and Reply-To default to From
        if people[at] == NIL:
            people[at] = people[0]
    return listed(
        [
            nil_or(fields.get(b"date", b"")),
            string(fields[b"subject"]) if b"subject" in fields else NIL,
            *people,
            nil_or(fields.get(b"in-reply-to", b"")),
            nil_or(fields.get(b"message-id", b"")),
        ]
    )


def _first_fields(header: bytes) -> _Steps[dict[bytes, bytes]]:
    """Return the unfolded value of the first field of each name that an envelope has."""
    fields: dict[bytes, bytes] = {}
    start = 0
    while start < len(header):
        stop = header.find(b"\n", start + _SCAN_BYTES)
        stop = len(header) if stop < 0 else stop
        for field in _FIELD.finditer(header, start, stop):
            if (name := field[1].lower()) not in fields:
                end = _FIELD_END.search(header, field.end())
                value = header[field.end() : end.start() if end else None]
                fields[name] = value.replace(b"\r\n", b"").replace(b"\n", b"").strip()
        start = stop
        if start < len(header):
            yield
    return fields


@functools.lru_cache(maxsize=10_000)  # the same people write again and again
def _cached_address_list(value: bytes) -> bytes:
    return _address_list(addresses(value))


def _address_list(found: list[Address]) -> bytes:
    if not found:
        return NIL
    return b"(" + b"".join(listed(nil_or(part) for part in each) for each in found) + b")"


def _addresses(value: bytes) -> _Steps[list[Address]]:
    reader = _Addresses()
    for number, token in enumerate(_TOKEN.finditer(value, 0, ADDRESS_FIELD_MAX_BYTES), 1):
        reader.take(token)
        if len(reader.found) >= ADDRESSES_MAX:
            break
        if not number % _TOKENS_PER_STEP:
            yield
    else:
        if len(value) > ADDRESS_FIELD_MAX_BYTES:
            reader.discard()  # the beginning of an address would name somebody else
    reader.end()
    if reader.in_group:
        reader.found.append((b"", b"", b"", b""))
    return reader.found


class _Addresses:
    def __init__(self) -> None:
        self.found: list[Address] = []
        self._depth = 0  # of comments
        self.in_group = False
        self.discard()

    def discard(self) -> None:
        """Forget the current address, and begin the next."""
        self._words: list[bytes] = []  # of a name, or of an address without one
        self._comment: list[bytes] = []
        self._angle: list[bytes] | None = None  # what is between < and >
        self._closed = False

    def take(self, token: re.Match[bytes]) -> None:
        sign = token[3] or b""
        if sign == b"(" or self._depth:
            self._depth += (sign == b"(") - (sign == b")")
            if self._depth and not (sign == b"(" and self._depth == 1):
                self._comment.append(token[0])
        elif sign == b"<":
            self._angle = []
        elif self._angle is not None and not self._closed:
            self._closed = sign == b">"
            if not self._closed and not token[5]:
                self._angle.append(token[0] if token[1] is None else _unquoted(token[1]))
        elif sign == b",":
            self.end()
        elif sign == b":" and not self.in_group:
            self.found.append((b"", b"", self._name() or b"group", b""))
            self.in_group = True
            self.discard()
        elif sign == b";":
            self.end()
        elif not self._closed:
            self._words.append(token[0] if token[1] is None else _unquoted(token[1]))
        if sign == b";" and not self._depth and self.in_group and not self._words:
            self.found.append((b"", b"", b"", b""))
            self.in_group = False

    def end(self) -> None:
        """An address is over, if there was one."""
        if self._angle is not None:
            route, mailbox, host = _split(self._angle)
            name = self._name() or b"".join(self._comment).strip()
            self.found.append((name, route, mailbox, host))
        elif any(each.strip() for each in self._words):
            route, mailbox, host = _split([each for each in self._words if each.strip()])
            self.found.append((b"".join(self._comment).strip(), route, mailbox, host))
        self.discard()

    def _name(self) -> bytes:
        return b" ".join(b"".join(self._words).split())


def _unquoted(value: bytes) -> bytes:
    return b"\\".join([each.replace(b"\\", b"") for each in value.split(b"\\\\")])


def _split(words: list[bytes]) -> tuple[bytes, bytes, bytes]:
    """Route, mailbox and host. One without @ says so: MISSING_DOMAIN, as other servers have it."""
    route = b""
    if words and words[0] == b"@" and b":" in words:
        at = words.index(b":")
        route, words = b"".join(words[:at]), words[at + 1 :]
    if b"@" in words:
        at = len(words) - 1 - words[::-1].index(b"@")
        mailbox, host = b"".join(words[:at]), b"".join(words[at + 1 :])
    else:
        mailbox, host = b"".join(words), b""
    return route, mailbox or b"MISSING_MAILBOX", host or b"MISSING_DOMAIN"
