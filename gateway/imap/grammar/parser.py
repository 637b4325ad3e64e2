"""Parses the lines and literals of an IMAP command into a dataclass of `commands`."""

from __future__ import annotations

import asyncio
import binascii
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from mailraft.gateway.imap.errors import BadError, NoError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import FetchItem, fetch_items
from mailraft.gateway.imap.grammar.notify import notify
from mailraft.gateway.imap.grammar.scanner import TAG, Piece, Scanner
from mailraft.gateway.imap.grammar.search import (
    BAD_CHARSET,
    BadCharsetError,
    Key,
    search_key,
    take_charset,
)

# A longer command is parsed in a thread, because it may take tens of milliseconds.
_INLINE_MAX_BYTES = 4_096
MODSEQ_MAX = 2**63 - 1
_SORT_KEYS = (
    *("ARRIVAL", "CC", "DATE", "FROM", "SIZE", "SUBJECT", "TO"),
    *("DISPLAYFROM", "DISPLAYTO"),
)


def tag_of(pieces: Sequence[Piece]) -> str:
    """Return the tag at the start of a command. Raises BadError if it is missing or invalid."""
    found = TAG.match(bytes(pieces[0]))
    if not found:
        raise BadError("Missing or invalid command tag")
    return found[0].decode("ascii")


async def parse_paced(pieces: Sequence[Piece], utf8: bool = False) -> c.Command:
    """Parse a command without blocking the event loop."""
    if sum(len(piece) for piece in pieces if isinstance(piece, bytes)) <= _INLINE_MAX_BYTES:
        return parse(pieces, utf8)
    return await asyncio.to_thread(parse, pieces, utf8)


def parse(pieces: Sequence[Piece], utf8: bool = False) -> c.Command:
    """Parse the lines and literals of a command.

    Raises BadError if the syntax is invalid.

    If `utf8` is true, mailbox names are in UTF-8 instead of modified UTF-7.
    """
    words = Scanner(pieces, utf8)
    words.expect(tag_of(pieces).upper().encode())
    words.space()
    name = words.atom()
    if name in ("UID", "COMPRESS"):
        words.space()
        name = f"{name} {words.atom()}"
    if name in _ALONE:
        command = _ALONE[name]
    elif name in _PARSERS:
        words.space()
        command = _PARSERS[name](words)
    else:
        raise BadError(f"Unknown command {name}")
    words.end()
    return command


def _id(words: Scanner) -> c.Command:
    if not words.skip(b"NIL"):
        words.listed(words.nil_or_string, empty=True)
    return c.Id()


def _login(words: Scanner) -> c.Command:
    name = words.text()
    words.space()
    return c.Login(name, words.text())


def _authenticate(words: Scanner) -> c.Command:
    mechanism, initial = words.atom(), None
    if words.skip(b" "):
        initial = b"" if words.skip(b"=") else base64(words.astring())
    return c.Authenticate(mechanism, initial)


def base64(line: bytes) -> bytes:
    """Decode a base64 SASL response. Raises BadError if the encoding is invalid."""
    try:
        return binascii.a2b_base64(line, strict_mode=True)
    except binascii.Error:
        raise BadError("Invalid base64 data in the authentication response") from None


def _enable(words: Scanner) -> c.Command:
    names = [words.atom()]
    while words.skip(b" "):
        names.append(words.atom())
    return c.Enable(tuple(names))


def _select(words: Scanner, read_only: bool) -> c.Command:
    mailbox = words.mailbox()
    found: list[c.Resync | None] = []
    if words.skip(b" "):
        found = words.listed(lambda: _select_option(words))
    resync = next((each for each in found if each), None)
    return c.Select(mailbox, read_only, bool(found), resync)


def _select_option(words: Scanner) -> c.Resync | None:
    option = words.atom()
    if option == "CONDSTORE":
        return None
    if option != "QRESYNC":
        raise BadError(f"Unknown SELECT parameter {option}")
    words.expect(b" (")
    uid_validity = words.number()
    words.space()
    modseq, known = words.number(MODSEQ_MAX), None
    if words.skip(b" ") and not words.peek(b"("):
        known = words.numbers(by_uid=True)
        words.skip(b" ")
    # The sequence match data is ignored, because it would only make the response shorter.
    if words.skip(b"("):
        words.numbers(by_uid=False)
        words.space()
        words.numbers(by_uid=True)
        words.expect(b")")
    words.expect(b")")
    return c.Resync(uid_validity, modseq, known)


def _create(words: Scanner) -> c.Command:
    mailbox, role = words.mailbox(), ""
    if words.skip(b" (USE "):
        uses = words.listed(words.flag, empty=True)
        words.expect(b")")
        if len({use.lower() for use in uses}) > 1:
            raise NoError("A mailbox can have only one special use", "USEATTR")
        role = "".join(uses[:1])
    return c.Create(mailbox, role)


def _rename(words: Scanner) -> c.Command:
    mailbox = words.mailbox()
    words.space()
    return c.Rename(mailbox, words.mailbox())


def _lsub(words: Scanner) -> c.Command:
    reference = words.mailbox()
    words.space()
    return c.ListMailboxes(
        reference, (words.pattern(),), frozenset({"SUBSCRIBED"}), frozenset(), (), old=True
    )


def _list(words: Scanner) -> c.Command:
    selection: list[str] = []
    extended = words.peek(b"(")
    if extended:
        selection = words.listed(words.atom, empty=True)
        words.space()
    reference = words.mailbox()
    words.space()
    extended |= words.peek(b"(")
    patterns = words.one_or_listed(words.pattern)
    returned: dict[str, tuple[str, ...]] = {}
    if words.skip(b" RETURN "):
        extended = True
        returned = dict(words.listed(lambda: _returned(words), empty=True))
    unknown = {*selection} - {"SUBSCRIBED", "REMOTE", "RECURSIVEMATCH", "SPECIAL-USE"}
    unknown |= {*returned} - {"SUBSCRIBED", "CHILDREN", "STATUS", "SPECIAL-USE"}
    if unknown or {*selection} in ({"RECURSIVEMATCH"}, {"RECURSIVEMATCH", "REMOTE"}):
        raise BadError(
            f"Invalid LIST option: {' '.join(unknown) or 'RECURSIVEMATCH requires SUBSCRIBED'}"
        )
    status = returned.get("STATUS", ())
    return c.ListMailboxes(
        reference,
        tuple(patterns),
        frozenset(selection),
        frozenset(returned),
        status,
        extended=extended,
    )


def _returned(words: Scanner) -> tuple[str, tuple[str, ...]]:
    name = words.atom()
    if name != "STATUS":
        return name, ()
    words.space()
    return name, _status_items(words)


def _status_items(words: Scanner) -> tuple[str, ...]:
    known = {
        *("MESSAGES", "UIDNEXT", "UIDVALIDITY", "UNSEEN", "DELETED", "SIZE", "RECENT"),
        *("HIGHESTMODSEQ", "MAILBOXID", "APPENDLIMIT", "DELETED-STORAGE"),
    }
    items = words.listed(words.atom)
    if unknown := {*items} - known:
        raise BadError(f"Unknown STATUS item {' '.join(unknown)}")
    return tuple(items)


def _status(words: Scanner) -> c.Command:
    mailbox = words.mailbox()
    words.space()
    return c.Status(mailbox, _status_items(words))


def _append(words: Scanner) -> c.Command:
    mailbox = words.mailbox()
    messages = []
    while not words.at_end:
        words.space()
        messages.append(_appended(words))
    if not messages:
        raise BadError("APPEND requires a message")
    return c.Append(mailbox, tuple(messages))


def _replace(words: Scanner, by_uid: bool) -> c.Command:
    numbers = words.numbers(by_uid)
    words.space()
    mailbox = words.mailbox()
    words.space()
    return c.Replace(numbers, c.Append(mailbox, (_appended(words),)))


def _appended(words: Scanner) -> c.Appended:
    flags: list[str] = []
    if words.peek(b"("):
        flags = words.listed(words.flag, empty=True)
        words.space()
    time = None
    if words.peek(b'"'):
        time = words.date_time()
        words.space()
    if words.skip(b"CATENATE "):
        parts = words.listed(lambda: _catenated(words))
    else:
        parts = [_message_data(words)]
    binary = any(is_binary for _, is_binary in parts)
    return c.Appended(tuple(part for part, _ in parts), tuple(flags), time, binary)


def _catenated(words: Scanner) -> tuple[Piece | str, bool]:
    if words.skip(b"URL "):
        return words.text(), False
    if not words.peek(b"UTF8 ("):
        words.expect(b"TEXT ")
    return _message_data(words)


def _message_data(words: Scanner) -> tuple[Piece | str, bool]:
    """Parse the data of an appended message, and return it with whether it is a literal8."""
    wrapped = words.skip(b"UTF8 (")  # RFC 6855 section 4 defines this wrapper.
    binary = words.peek(b"~")
    data = words.message_data()
    if wrapped:
        words.expect(b")")
    return data, binary


class _ReturnOptions(NamedTuple):
    """The RETURN options of SEARCH or SORT, with the arguments of PARTIAL and UPDATE."""

    names: frozenset[str] | None = None
    partial: tuple[int, int] | None = None
    update_items: tuple[FetchItem, ...] = ()


def _search(words: Scanner, by_uid: bool) -> c.Command:
    returned, part, update_items = _search_returns(words)
    key = _in_charset(words, returned) if words.skip(b"CHARSET ") else search_key(words)
    return c.Search(by_uid, key, returned, partial=part, update_items=update_items)


def _search_returns(words: Scanner) -> _ReturnOptions:
    """Parse the optional RETURN clause of a SEARCH or SORT command."""
    if not words.skip(b"RETURN "):
        return _ReturnOptions()
    options = dict(words.listed(lambda: _search_return(words), empty=True))
    if {"ALL", "PARTIAL"} <= {*options}:
        raise BadError("ALL and PARTIAL cannot be combined")
    words.space()
    return _ReturnOptions(
        frozenset({*options} - {"CONTEXT"} or {"ALL"}),
        options.get("PARTIAL", _ReturnOptions()).partial,
        options.get("UPDATE", _ReturnOptions()).update_items,
    )


def _search_return(words: Scanner) -> tuple[str, _ReturnOptions]:
    name = words.atom()
    # The grammar of RFC 5465 has no space before the list, but its example has one.
    if name == "UPDATE" and (words.peek(b" (") or words.peek(b"(")):
        words.skip(b" ")
        return name, _ReturnOptions(update_items=fetch_items(words))
    if name in ("ALL", "COUNT", "MIN", "MAX", "SAVE", "UPDATE", "CONTEXT"):
        return name, _ReturnOptions()
    if name != "PARTIAL":
        raise BadError(f"Unknown RETURN option {name}")
    words.space()
    one = words.number()
    words.expect(b":")
    first, last = sorted((one, words.number()))
    if not first:
        raise BadError("PARTIAL positions start at 1")
    return name, _ReturnOptions(partial=(first, last))


def _cancel_update(words: Scanner) -> c.Command:
    tags = [words.text()]
    while words.skip(b" "):
        tags.append(words.text())
    return c.CancelUpdate(tuple(tags))


def _set_quota(_: Scanner) -> c.Command:
    raise NoError("Only an administrator can set quotas", "NOPERM")


def _sort(words: Scanner, by_uid: bool) -> c.Command:
    returned, part, update_items = _search_returns(words)
    keys: list[str] = []
    reverse = ""
    for word in words.listed(words.atom):
        if word == "REVERSE" and not reverse:
            reverse = "-"
        elif word in _SORT_KEYS:
            keys.append(reverse + word)
            reverse = ""
        else:
            raise BadError(f"Unexpected sort key {word}")
    if not keys or reverse:
        raise BadError("REVERSE must be followed by a sort key")
    words.space()
    return c.Search(by_uid, _in_charset(words, returned), returned, tuple(keys), part, update_items)


def _in_charset(words: Scanner, returned: frozenset[str] | None = None) -> Key:
    """Parse the name of a charset and the search keys that follow it."""
    try:
        take_charset(words)
    except BadCharsetError:
        if "SAVE" not in (returned or ()):
            raise
        # The handler has to run, because it must empty the saved result (RFC 5182 section 2.1).
        words.skip_rest()
        return BAD_CHARSET
    return search_key(words)


def _thread(words: Scanner, by_uid: bool) -> c.Command:
    algorithm = words.atom()
    if algorithm not in ("REFERENCES", "REFS", "ORDEREDSUBJECT"):
        raise BadError(f"Unknown threading algorithm {algorithm}")
    words.space()
    return c.Thread(by_uid, algorithm, _in_charset(words))


def _fetch(words: Scanner, by_uid: bool) -> c.Command:
    numbers = words.numbers(by_uid)
    words.space()
    items = fetch_items(words)
    changed_since, vanished = None, False
    if words.skip(b" ("):
        vanished = words.skip(b"VANISHED ")
        words.expect(b"CHANGEDSINCE ")
        changed_since = words.number(MODSEQ_MAX)
        vanished |= words.skip(b" VANISHED")
        words.expect(b")")
    if vanished and not by_uid:
        raise BadError("VANISHED requires UID FETCH")
    return c.Fetch(numbers, items, changed_since, vanished)


def _store(words: Scanner, by_uid: bool) -> c.Command:
    numbers = words.numbers(by_uid)
    words.space()
    unchanged_since = None
    if words.skip(b"(UNCHANGEDSINCE "):
        unchanged_since = words.number(MODSEQ_MAX)
        words.expect(b") ")
    mode = "+" if words.skip(b"+") else "-" if words.skip(b"-") else ""
    words.expect(b"FLAGS")
    silent = words.skip(b".SILENT")
    words.space()
    if words.peek(b"("):
        flags = words.listed(words.flag, empty=True)
    else:
        flags = [words.flag()]
        while words.skip(b" "):
            flags.append(words.flag())
    return c.Store(numbers, mode, tuple(flags), silent, unchanged_since)


def _copy(words: Scanner, by_uid: bool, move: bool) -> c.Command:
    numbers = words.numbers(by_uid)
    words.space()
    return c.Copy(numbers, words.mailbox(), move)


_ALONE: dict[str, c.Command] = {
    "CAPABILITY": c.Capability(),
    "NOOP": c.Noop(),
    "CHECK": c.Noop(),
    "LOGOUT": c.Logout(),
    "STARTTLS": c.StartTls(),
    "COMPRESS DEFLATE": c.Compress(),
    "NAMESPACE": c.Namespace(),
    "IDLE": c.Idle(),
    "CLOSE": c.Close(expunge=True),
    "UNSELECT": c.Close(expunge=False),
    "EXPUNGE": c.Expunge(None),
}
_PARSERS: dict[str, Callable[[Scanner], c.Command]] = {
    "ID": _id,
    "LOGIN": _login,
    "AUTHENTICATE": _authenticate,
    "ENABLE": _enable,
    "SELECT": lambda words: _select(words, read_only=False),
    "EXAMINE": lambda words: _select(words, read_only=True),
    "CREATE": _create,
    "DELETE": lambda words: c.Delete(words.mailbox()),
    "RENAME": _rename,
    "SUBSCRIBE": lambda words: c.Subscribe(words.mailbox(), subscribed=True),
    "UNSUBSCRIBE": lambda words: c.Subscribe(words.mailbox(), subscribed=False),
    "LIST": _list,
    "LSUB": _lsub,
    "STATUS": _status,
    "APPEND": _append,
    "NOTIFY": notify,
    "CANCELUPDATE": _cancel_update,
    "SETQUOTA": _set_quota,
    "GETQUOTA": lambda words: c.GetQuota(words.text()),
    "GETQUOTAROOT": lambda words: c.GetQuota(None, words.mailbox()),
    "UID EXPUNGE": lambda words: c.Expunge(words.numbers(by_uid=True)),
}
for _prefix, _by_uid in (("", False), ("UID ", True)):
    _PARSERS |= {
        f"{_prefix}SEARCH": partial(_search, by_uid=_by_uid),
        f"{_prefix}SORT": partial(_sort, by_uid=_by_uid),
        f"{_prefix}THREAD": partial(_thread, by_uid=_by_uid),
        f"{_prefix}FETCH": partial(_fetch, by_uid=_by_uid),
        f"{_prefix}REPLACE": partial(_replace, by_uid=_by_uid),
        f"{_prefix}STORE": partial(_store, by_uid=_by_uid),
        f"{_prefix}COPY": partial(_copy, by_uid=_by_uid, move=False),
        f"{_prefix}MOVE": partial(_copy, by_uid=_by_uid, move=True),
    }
