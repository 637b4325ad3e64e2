"""Runs the IMAP commands whose responses imapclient misreads, on imapclient's own connection.

imapclient cannot parse a keyword or an unquoted mailbox name with `[`, and turns those that consist
of digits into numbers. It also rejects 8-bit names, and takes the sequence number of an unsolicited
FETCH response for a UID.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from imapclient import IMAPClient
from imapclient.exceptions import IMAPClientAbortError, IMAPClientError
from imapclient.response_parser import parse_fetch_response

_QUOTED = rb'"((?:[^"\\]|\\.)*)"'
# Some servers do not escape a backslash that is their hierarchy delimiter.
_LIST = re.compile(rb'\(([^)]*)\) +(?:NIL|"\\?(.)") +(?:%b|([^" ][^ ]*))' % _QUOTED, re.IGNORECASE)
_ASTRING = re.compile(rb'%b|([^" ]+)' % _QUOTED)
_FLAG_LIST = re.compile(rb'(?<=[( ]FLAGS \()[^()"]+(?=\))', re.IGNORECASE)
_STATUS_ITEMS = ("EXISTS", "UIDVALIDITY", "UIDNEXT", "HIGHESTMODSEQ")


class ListedMailbox(NamedTuple):
    """A LIST or LSUB response. The attributes are in lower case."""

    attributes: frozenset[bytes]
    delimiter: bytes | None


def list_mailboxes(
    client: IMAPClient, command: str = "LIST"
) -> tuple[dict[bytes, ListedMailbox], list[bytes]]:
    """Return the mailboxes by name, and the responses that could not be parsed."""
    mailboxes, malformed = {}, []
    for first, *_ in _run(client, command, command, '""', '"*"'):
        line, literal = first if isinstance(first, tuple) else (first, None)
        if match := _LIST.match(line):
            name = literal if literal is not None else match[4] or _unescape(match[3])
            mailboxes[name] = ListedMailbox(frozenset(match[1].lower().split()), match[2])
        else:
            malformed.append(line)
    return mailboxes, malformed


def examine(client: IMAPClient, name: bytes) -> dict[bytes, int]:
    """Open a mailbox read-only and return its numeric status items."""
    connection = _get_connection(client)
    if b"\r" in name or b"\n" in name:
        _examine_as_literal(connection, name)
    else:
        try:
            _check("EXAMINE", *connection.select(b'"%b"' % _escape(name), readonly=True))
        except IMAPClientError as error:
            # Strict servers accept 8-bit names only in a literal.
            if name.isascii() or isinstance(error, IMAPClientAbortError):
                raise
            _examine_as_literal(connection, name)
    responses = connection.untagged_responses
    status = {each.encode(): responses.get(each, [None])[-1] for each in _STATUS_ITEMS}
    return {name: int(value) for name, value in status.items() if value and value.isdigit()}


def fetch(
    client: IMAPClient, uids: Sequence[int], items: Sequence[str]
) -> dict[int, dict[bytes, Any]]:
    """Run UID FETCH and return the data items by UID. Messages without a response are omitted."""
    requested, fetched = set(uids), dict[int, dict[bytes, Any]]()
    arguments = "FETCH", ",".join(map(str, uids)), f"({' '.join(items)})"
    connection = _get_connection(client)
    connection.untagged_responses.pop("UIDFETCH", None)
    responses = list(_iter_parsed(_run(client, "FETCH", "UID", *arguments)))
    for data in _iter_parsed(_take_responses(connection, "UIDFETCH")):
        # This response begins with the UID instead of the sequence number (RFC 9586 section 3.3).
        responses.append({**data, b"UID": data[b"SEQ"]})  # noqa: PERF401
    for data in responses:
        # A response to UID FETCH always has the UID (RFC 9051 section 6.4.9).
        if (uid := data.get(b"UID")) in requested:
            fetched.setdefault(uid, {}).update(data)
    return fetched


def _iter_parsed(responses: Iterable[list[Any]]) -> Iterator[dict[bytes, Any]]:
    """Yield the data items of each FETCH response."""
    for response in responses:
        quoted = [_quote_flags(piece) for piece in response]
        # A malformed response must not affect the other messages.
        with suppress(IMAPClientError, ValueError):
            parsed = parse_fetch_response(quoted, normalise_times=False, uid_is_key=False)
            yield from parsed.values()


def _quote_flags(piece: Any) -> Any:
    """Turn the flags in one piece of a FETCH response into strings. A literal is not changed."""
    if isinstance(piece, tuple):
        line, literal = piece
        return _quote_flags(line), literal
    return _FLAG_LIST.sub(_quote_atoms, piece)


def _quote_atoms(atoms: re.Match[bytes]) -> bytes:
    return b" ".join(b'"%b"' % _escape(each) for each in atoms[0].split())


def get_acl(client: IMAPClient, name: bytes) -> list[tuple[str, str]]:
    """Run GETACL and return its pairs of an identifier and rights (RFC 4314 section 3.6)."""
    arguments = []
    if name.isascii() and name.decode().isprintable():
        arguments.append(f'"{_escape(name).decode()}"')
    else:
        _get_connection(client).literal = name
    strings: list[bytes] = []
    for piece in next(_run(client, "ACL", "GETACL", *arguments), []):
        line, *literal = piece if isinstance(piece, tuple) else (piece,)
        found = [each[2] or _unescape(each[1]) for each in _ASTRING.finditer(line)]
        strings += found[:-1] + literal if literal else found  # A literal replaces its length.
    if len(strings) % 2 == 0:
        raise IMAPClientError("the ACL response cannot be parsed")
    texts = [each.decode(errors="replace") for each in strings]
    return list(zip(texts[1::2], texts[2::2], strict=True))


def _get_connection(client: IMAPClient) -> Any:
    """Return the imaplib connection, for which imapclient has no public accessor."""
    return client._imap


def _run(client: IMAPClient, response_name: str, *command: str) -> Iterator[list[Any]]:
    """Run an IMAP command and yield each untagged response with the given name.

    A response is a list in imaplib's format: one tuple per literal, followed by the rest of the
    line.
    """
    connection = _get_connection(client)
    connection.untagged_responses.pop(response_name, None)
    _check(response_name, *connection._simple_command(*command))
    yield from _take_responses(connection, response_name)


def _take_responses(connection: Any, response_name: str) -> Iterator[list[Any]]:
    pieces = []
    for piece in connection.untagged_responses.pop(response_name, ()):
        pieces.append(piece)
        if not isinstance(piece, tuple):
            yield pieces
            pieces = []


def _examine_as_literal(connection: Any, name: bytes) -> None:
    # imaplib's method `select` cannot send a literal, so this keeps its state in the same way.
    connection.untagged_responses = {}
    connection.is_readonly = True
    connection.state = "AUTH"
    connection.literal = name
    _check("EXAMINE", *connection._simple_command("EXAMINE"))
    connection.state = "SELECTED"


def _check(command: str, status: str, text: Sequence[bytes]) -> None:
    if status != "OK":
        raise IMAPClientError(f"{command} failed: {text[-1].decode(errors='replace')}")


def _escape(name: bytes) -> bytes:
    return re.sub(rb'["\\]', rb"\\\g<0>", name)


def _unescape(name: bytes) -> bytes:
    return re.sub(rb'\\(["\\])', rb"\1", name)
