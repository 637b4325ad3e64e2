"""Parses the address lists in header fields (RFC 5322 section 3.4).

The parser is lenient, has fixed limits and never raises an exception.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import NamedTuple

from mailraft.mime.encoded_words import WORD, decode_words
from mailraft.mime.steps import Steps, run_steps

ADDRESSES_MAX = 100  # Addresses per field, as documented in message.proto.
FIELD_MAX_CHARS = 16 * 1024  # Only this much of a field is read.
TOKENS_MAX = 2_000  # Tokens per field that the fallback parser reads.
_TOKENS_PER_STEP = 500
PART_MAX_CHARS = 512  # The limit for a display name, a local part or a domain.

# The fast path matches the forms that nearly all mail has: name <local@domain>, "name"
# <local@domain> and local@domain. All quantifiers are possessive, so that no input causes
# backtracking.
_SIMPLE_ADDRESS = re.compile(
    r'(?:(?:"([^"\\]*+)"\s*+|([^\s"<>,:;()@\\][^"<>,:;()@\\]*+))?'
    r'<([^\s"<>,:;()@\\]++)@([^\s"<>,:;()@\\]++)>'
    r'|(?!=\?)([^\s"<>,:;()@\\]++)@([^\s"<>,:;()@\\]++))\s*+(?:,\s*+|$)'
)
# The fast path for undecoded fields matches one such address, if it has only ordinary characters.
_PLAIN_ADDRESS = re.compile(
    rb"""(?:"([\w .,'@()-]*+)" *+|([\w .'-]*+))<([\w.+=-]++)@([\w.-]++)>|([\w.+=-]++)@([\w.-]++)"""
)
# This matches one token for the fallback parser, at any position. An encoded word is one token
# because it may contain a comma, and so is a domain literal because IPv6 addresses contain colons.
_TOKEN = re.compile(
    r'"([^"\\]*+(?:\\.[^"\\]*+)*)"?|([<>,:;@()])'
    rf'|({WORD}|\[[^\[\]\s]*+\]|[^\s"<>,:;@()\\]++|\\.?)|\s++',
    re.DOTALL,
)
# Some senders quote or encode the display name and the address together.
_EMBEDDED_ADDRESS = re.compile(r"([^<>]*)<([^\s<>@]+)@([^\s<>@]+)>")
_ADDRESS_LAST = re.compile(r"[^\s.@] [^\s@.][^\s@]*+@[^\s@?]++\Z")
# Mailman archives obfuscate addresses like this.
_OBFUSCATED_ADDRESS = re.compile(r"([^\s@]++) at ([^\s@]++)")

# The display name, local part and domain of an address, as in the Address of message.proto. The
# domain is None if the address has none.
ParsedAddress = tuple[str, str, str | None]


def parse_addresses(text: str) -> tuple[list[ParsedAddress], bool]:
    """Parse an unfolded address field.

    Return its addresses and whether a limit cut any off.

    Display names are decoded. A group starts with an entry that has the group's name as its local
    part and an empty domain, and ends with an entirely empty entry (RFC 9051 section 7.5.2).
    """
    is_truncated = len(text) > FIELD_MAX_CHARS
    text = text[:FIELD_MAX_CHARS].strip()
    is_short = len(text) <= PART_MAX_CHARS and "=?" not in text
    parsed: list[ParsedAddress] = []
    position = 0
    while position < len(text):
        match = _SIMPLE_ADDRESS.match(text, position)
        if match is None:
            parser = _AddressListParser(parsed)
            run_steps(parser.run(text[position:]))
            return parser.parsed[:ADDRESSES_MAX], is_truncated or parser.reached_limit or len(
                parser.parsed
            ) > ADDRESSES_MAX
        if len(parsed) == ADDRESSES_MAX:
            return parsed, True
        quoted, plain, local, domain, bare_local, bare_domain = match.groups()
        name = quoted or (plain or "").rstrip()
        address = name, local or bare_local, domain or bare_domain
        parsed.append(address if is_short else _decode_address(*address))
        position = match.end()
    return parsed, is_truncated


class UndecodedAddress(NamedTuple):
    """An address as it was written, apart from quoting. Missing components are empty.

    A group starts with a marker whose `local_part` is the group's name, and ends with a marker
    whose `local_part` is empty.
    """

    name: bytes
    route: bytes
    local_part: bytes
    domain: bytes
    is_group_marker: bool


def parse_undecoded(
    value: bytes, max_addresses: int, max_bytes: int
) -> Steps[list[UndecodedAddress]]:
    """Parse an unfolded address field by the rules of `parse`, but keep its original bytes.

    Encoded words are not decoded. Only the first `max_bytes` are read, and an address that this
    limit cuts off is omitted, because its beginning could be somebody else's address.
    """
    if len(value) <= max_bytes and (match := _PLAIN_ADDRESS.fullmatch(value)):
        quoted, plain, local_part, domain, bare_local_part, bare_domain = match.groups(b"")
        name = b" ".join((quoted or plain).split())
        return [
            UndecodedAddress(name, b"", local_part or bare_local_part, domain or bare_domain, False)
        ]
    parser = _UndecodedParser(max_addresses)
    text = value[:max_bytes].decode("utf-8", "surrogateescape")
    yield from parser.run(text, is_truncated=len(value) > max_bytes)
    return parser.to_addresses()


def _decode_address(name: str, local: str, domain: str | None) -> ParsedAddress:
    return (
        decode_words(name)[:PART_MAX_CHARS],
        local[:PART_MAX_CHARS],
        domain and domain[:PART_MAX_CHARS],
    )


@dataclass(slots=True)
class _PendingAddress:
    """The tokens that have been read so far for the current address."""

    name: list[str] = field(default_factory=list)
    comment: list[str] = field(default_factory=list)
    angle_tokens: list[str] | None = None  # The tokens between "<" and ">".
    source_route: list[str] | None = None
    quoted: bool = False
    follows_address: bool = False  # True if no comma separates this text from the previous address.

    def is_empty(self) -> bool:
        return not self.name and not self.comment and self.angle_tokens is None


class _AddressListParser:
    """The fallback parser for address lists that the fast path's regular expression cannot match.

    It handles comments, groups, source routes, quoted local parts and text that is not an address.
    """

    def __init__(
        self,
        parsed: list[ParsedAddress],
        max_addresses: int = ADDRESSES_MAX,
        max_tokens: int | None = TOKENS_MAX,
    ) -> None:
        self.parsed = parsed
        self.reached_limit = False
        self._max_addresses, self._max_tokens = max_addresses, max_tokens
        self._pending = _PendingAddress()
        self._in_group = False
        self._depth = 0  # The nesting depth of comments.

    def run(self, text: str, is_truncated: bool = False) -> Steps[None]:
        """Append the addresses in `text` to the result. Omit the last one if `is_truncated`."""
        for count, match in enumerate(_TOKEN.finditer(text)):
            if len(self.parsed) >= self._max_addresses or count == self._max_tokens:
                self.reached_limit = True
                break
            if count and not count % _TOKENS_PER_STEP:
                yield
            quoted, special, atom = match.groups()
            if self._depth:
                self._add_comment_token(match[0])
            elif special is not None:
                self._handle_special(special)
            elif quoted is not None:
                self._pending.quoted = True
                self._add(unescape(quoted))
            elif atom is not None:
                self._add(atom)
            elif self._pending.angle_tokens is None and self._pending.name:
                self._pending.name.append(" ")
        if not is_truncated:
            self._finish_address()
        if self._in_group:
            self._push_group_marker(None)

    def _add_comment_token(self, token: str) -> None:
        self._depth += {"(": 1, ")": -1}.get(token, 0)
        if self._depth:
            self._pending.comment.append(token)

    def _handle_special(self, token: str) -> None:
        match token:
            case "(":
                self._depth = 1
            case "<":
                self._pending.angle_tokens = []
            case ">" if self._pending.angle_tokens is not None:
                self._finish_address()
                self._pending.follows_address = True
            case ">" | ")":
                pass
            case "," if self._pending.angle_tokens and self._pending.angle_tokens[0] == "@":
                # This comma separates the domains of a source route.
                self._pending.angle_tokens.append(token)
            case ",":
                self._finish_address()
            case ":":
                self._handle_colon()
            case ";":
                self._finish_address()
                if self._in_group:
                    self._push_group_marker(None)
                self._in_group = False
            case _:
                self._add(token)

    def _handle_colon(self) -> None:
        if self._pending.angle_tokens is not None:
            # The text so far was an obsolete source route (RFC 5322 section 4.4).
            self._pending.source_route, self._pending.angle_tokens = self._pending.angle_tokens, []
        elif not self._in_group:
            self._push_group_marker("".join(self._pending.name).strip())
            self._pending = _PendingAddress()
            self._in_group = True

    def _add(self, token: str) -> None:
        (
            self._pending.name if self._pending.angle_tokens is None else self._pending.angle_tokens
        ).append(token)

    def _finish_address(self) -> None:
        part, self._pending = self._pending, _PendingAddress()
        if part.is_empty():
            return
        phrase, comment = "".join(part.name).strip(), "".join(part.comment).strip()
        if part.angle_tokens is not None:
            self._push_address(phrase or comment, "".join(part.angle_tokens))
            if part.source_route:
                self._record_source_route("".join(part.source_route))
        elif part.follows_address and "@" not in phrase:  # The name follows: <ann@example.org> Ann
            name, local, domain = self.parsed[-1]
            self.parsed[-1] = (name or self._normalize(phrase or comment, "", "")[0], local, domain)
        elif embedded := _EMBEDDED_ADDRESS.fullmatch(self._decode(phrase)):
            self._push(embedded[1].strip(), embedded[2], embedded[3])
        elif not part.quoted and " " in phrase and _ADDRESS_LAST.search(phrase):
            self._push_words(phrase.split(), comment)
        elif comment and not part.quoted and (obfuscated := _OBFUSCATED_ADDRESS.fullmatch(phrase)):
            self._push(comment, obfuscated[1], obfuscated[2])
        elif "@" in phrase and "=?" not in phrase:
            self._push_address(comment, "".join(each for each in part.name if each != " "))
        elif part.quoted or " " in phrase or "=?" in phrase or not phrase.isascii():
            self._push(phrase or comment, "", "")
        else:
            self._push_address(comment, phrase)

    def _push_words(self, words: list[str], comment: str) -> None:
        """Append the addresses in a list of words that has no commas or angle brackets.

        The words that precede an address become its display name.
        """
        name: list[str] = []
        for word in words:
            if len(self.parsed) > self._max_addresses:
                break
            if "@" in word and "=?" not in word:
                address = (
                    word.removeprefix("[mailto:").removesuffix("]") if word[0] == "[" else word
                )
                self._push_address(" ".join(name) or comment, address)
                name = []
            else:
                name.append(word)

    def _push_address(self, name: str, address: str) -> None:
        local, _, domain = address.rpartition("@")
        self._push(name, local or domain, domain if local and domain else None)

    def _push(self, name: str, local: str, domain: str | None) -> None:
        self.parsed.append(self._normalize(name, local, domain if local else ""))

    def _push_group_marker(self, name: str | None) -> None:
        """Append the start of the group with this name, or the end of a group for None."""
        self._push("", self._decode(name or ""), "")

    def _record_source_route(self, route: str) -> None:
        """Handle the source route of the last address. Decoded addresses do not keep it."""

    def _decode(self, text: str) -> str:
        return decode_words(text)

    def _normalize(self, name: str, local: str, domain: str | None) -> ParsedAddress:
        return _decode_address(name, local, domain)


class _UndecodedParser(_AddressListParser):
    """An address list parser that keeps encoded words and source routes, and marks groups."""

    def __init__(self, max_addresses: int) -> None:
        super().__init__([], max_addresses, max_tokens=None)
        self._routes: dict[int, str] = {}
        self._group_markers: set[int] = set()

    def to_addresses(self) -> list[UndecodedAddress]:
        """Return the parsed addresses as bytes."""
        return [
            UndecodedAddress(
                b" ".join(_to_bytes(name).split()),
                _to_bytes(self._routes.get(index, "")),
                _to_bytes(local),
                _to_bytes(domain or ""),
                index in self._group_markers,
            )
            for index, (name, local, domain) in enumerate(self.parsed)
            if index < self._max_addresses or index in self._group_markers
        ]

    def _finish_address(self) -> None:
        part = self._pending
        if not part.name and part.angle_tokens is None and not part.follows_address:
            part.comment.clear()  # A comment by itself is not an address.
        super()._finish_address()

    def _push_group_marker(self, name: str | None) -> None:
        self._group_markers.add(len(self.parsed))
        # A group without a name needs one, or its start would look like its end.
        super()._push_group_marker(None if name is None else name or "group")

    def _record_source_route(self, route: str) -> None:
        if route.startswith("@"):
            self._routes[len(self.parsed) - 1] = route

    def _decode(self, text: str) -> str:
        return text

    def _normalize(self, name: str, local: str, domain: str | None) -> ParsedAddress:
        return name, local, domain


def _to_bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def unescape(quoted: str) -> str:
    """Remove the backslash from each quoted pair in the content of a quoted string."""
    return "\\".join([each.replace("\\", "") for each in quoted.split("\\\\")])
