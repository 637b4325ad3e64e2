"""Parses the lines and literals of an IMAP command into a dataclass of `commands`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import FetchItem, parse_fetch_items
from mailraft.gateway.imap.grammar.notify import parse_notify
from mailraft.gateway.imap.grammar.scanner import TAG, CommandScanner, Piece
from mailraft.gateway.imap.grammar.search import (
    BAD_CHARSET,
    BadCharsetError,
    SearchKey,
    parse_charset,
    parse_search_keys,
)
from mailraft.gateway.mailboxes.imap_errors import BadError, NoError

# A longer command is parsed in a thread, because it may take tens of milliseconds.
_INLINE_MAX_BYTES = 4_096
MODSEQ_MAX = 2**63 - 1
_SORT_KEYS = (
    *("ARRIVAL", "CC", "DATE", "FROM", "SIZE", "SUBJECT", "TO"),
    *("DISPLAYFROM", "DISPLAYTO"),
)


def parse_tag(pieces: Sequence[Piece]) -> str:
    """Return the tag at the start of a command. Raises BadError if it is missing or invalid."""
    tag_match = TAG.match(bytes(pieces[0]))
    if not tag_match:
        raise BadError("Missing or invalid command tag")
    return tag_match[0].decode("ascii")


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
    scanner = CommandScanner(pieces, utf8)
    scanner.expect(parse_tag(pieces).upper().encode())
    scanner.expect_space()
    name = scanner.read_atom()
    if name in ("UID", "COMPRESS"):
        scanner.expect_space()
        name = f"{name} {scanner.read_atom()}"
    if name in _COMMANDS_WITHOUT_ARGUMENTS:
        command = _COMMANDS_WITHOUT_ARGUMENTS[name]
    elif name in _PARSERS:
        scanner.expect_space()
        command = _PARSERS[name](scanner)
    else:
        raise BadError(f"Unknown command {name}")
    scanner.expect_end()
    return command


def _parse_id(scanner: CommandScanner) -> c.Command:
    if not scanner.skip(b"NIL"):
        scanner.read_list(scanner.read_nstring, allow_empty=True)
    return c.IdCommand()


def _parse_login(scanner: CommandScanner) -> c.Command:
    name = scanner.read_credential()
    scanner.expect_space()
    return c.LoginCommand(name, scanner.read_credential())


def _parse_authenticate(scanner: CommandScanner) -> c.Command:
    mechanism = scanner.read_atom()
    return c.AuthenticateCommand(mechanism, scanner.read_astring() if scanner.skip(b" ") else None)


def _parse_enable(scanner: CommandScanner) -> c.Command:
    names = [scanner.read_atom()]
    while scanner.skip(b" "):
        names.append(scanner.read_atom())
    return c.EnableCommand(tuple(names))


def _parse_select(scanner: CommandScanner, read_only: bool) -> c.Command:
    mailbox = scanner.read_mailbox_name()
    parameters: list[c.QresyncParameter | None] = []
    if scanner.skip(b" "):
        parameters = scanner.read_list(lambda: _parse_select_parameter(scanner))
    resync = next((each for each in parameters if each), None)
    return c.SelectCommand(mailbox, read_only, bool(parameters), resync)


def _parse_select_parameter(scanner: CommandScanner) -> c.QresyncParameter | None:
    option = scanner.read_atom()
    if option == "CONDSTORE":
        return None
    if option != "QRESYNC":
        raise BadError(f"Unknown SELECT parameter {option}")
    scanner.expect(b" (")
    uid_validity = scanner.read_number()
    scanner.expect_space()
    modseq, known_uids = scanner.read_number(MODSEQ_MAX), None
    if scanner.skip(b" ") and not scanner.peek(b"("):
        known_uids = scanner.read_sequence_set(by_uid=True)
        scanner.skip(b" ")
    # The sequence match data is ignored, because it would only make the response shorter.
    if scanner.skip(b"("):
        scanner.read_sequence_set(by_uid=False)
        scanner.expect_space()
        scanner.read_sequence_set(by_uid=True)
        scanner.expect(b")")
    scanner.expect(b")")
    return c.QresyncParameter(uid_validity, modseq, known_uids)


def _parse_create(scanner: CommandScanner) -> c.Command:
    mailbox, role = scanner.read_mailbox_name(), ""
    if scanner.skip(b" (USE "):
        uses = scanner.read_list(scanner.read_flag, allow_empty=True)
        scanner.expect(b")")
        if len({use.lower() for use in uses}) > 1:
            raise NoError("A mailbox can have only one special use", "USEATTR")
        role = "".join(uses[:1])
    return c.CreateCommand(mailbox, role)


def _parse_rename(scanner: CommandScanner) -> c.Command:
    mailbox = scanner.read_mailbox_name()
    scanner.expect_space()
    return c.RenameCommand(mailbox, scanner.read_mailbox_name())


def _parse_lsub(scanner: CommandScanner) -> c.Command:
    reference = scanner.read_mailbox_name()
    scanner.expect_space()
    return c.ListMailboxesCommand(
        reference,
        (scanner.read_pattern(),),
        frozenset({"SUBSCRIBED"}),
        frozenset(),
        (),
        is_lsub=True,
    )


def _parse_list(scanner: CommandScanner) -> c.Command:
    selection: list[str] = []
    extended = scanner.peek(b"(")
    if extended:
        selection = scanner.read_list(scanner.read_atom, allow_empty=True)
        scanner.expect_space()
    reference = scanner.read_mailbox_name()
    scanner.expect_space()
    extended |= scanner.peek(b"(")
    patterns = scanner.read_item_or_list(scanner.read_pattern)
    returned: dict[str, tuple[str, ...]] = {}
    if scanner.skip(b" RETURN "):
        extended = True
        returned = dict(
            scanner.read_list(lambda: _parse_list_return_option(scanner), allow_empty=True)
        )
    unknown = {*selection} - {"SUBSCRIBED", "REMOTE", "RECURSIVEMATCH", "SPECIAL-USE"}
    unknown |= {*returned} - {"SUBSCRIBED", "CHILDREN", "STATUS", "SPECIAL-USE", "MYRIGHTS"}
    if unknown or {*selection} in ({"RECURSIVEMATCH"}, {"RECURSIVEMATCH", "REMOTE"}):
        raise BadError(
            f"Invalid LIST option: {' '.join(unknown) or 'RECURSIVEMATCH requires SUBSCRIBED'}"
        )
    status = returned.get("STATUS", ())
    return c.ListMailboxesCommand(
        reference,
        tuple(patterns),
        frozenset(selection),
        frozenset(returned),
        status,
        extended=extended,
    )


def _parse_list_return_option(scanner: CommandScanner) -> tuple[str, tuple[str, ...]]:
    name = scanner.read_atom()
    if name != "STATUS":
        return name, ()
    scanner.expect_space()
    return name, _parse_status_items(scanner)


def _parse_status_items(scanner: CommandScanner) -> tuple[str, ...]:
    supported = {
        *("MESSAGES", "UIDNEXT", "UIDVALIDITY", "UNSEEN", "DELETED", "SIZE", "RECENT"),
        *("HIGHESTMODSEQ", "MAILBOXID", "APPENDLIMIT", "DELETED-STORAGE"),
    }
    items = scanner.read_list(scanner.read_atom)
    if unknown := {*items} - supported:
        raise BadError(f"Unknown STATUS item {' '.join(unknown)}")
    return tuple(items)


def _parse_status(scanner: CommandScanner) -> c.Command:
    mailbox = scanner.read_mailbox_name()
    scanner.expect_space()
    return c.StatusCommand(mailbox, _parse_status_items(scanner))


def _parse_append(scanner: CommandScanner) -> c.Command:
    mailbox = scanner.read_mailbox_name()
    messages = []
    while not scanner.at_end:
        scanner.expect_space()
        messages.append(_parse_append_data(scanner))
    if not messages:
        raise BadError("APPEND requires a message")
    return c.AppendCommand(mailbox, tuple(messages))


def _parse_replace(scanner: CommandScanner, by_uid: bool) -> c.Command:
    numbers = scanner.read_sequence_set(by_uid)
    scanner.expect_space()
    mailbox = scanner.read_mailbox_name()
    scanner.expect_space()
    return c.ReplaceCommand(numbers, c.AppendCommand(mailbox, (_parse_append_data(scanner),)))


def _parse_append_data(scanner: CommandScanner) -> c.AppendData:
    flags: list[str] = []
    if scanner.peek(b"("):
        flags = scanner.read_list(scanner.read_flag, allow_empty=True)
        scanner.expect_space()
    time = None
    if scanner.peek(b'"'):
        time = scanner.read_date_time()
        scanner.expect_space()
    if scanner.skip(b"CATENATE "):
        parts = scanner.read_list(lambda: _parse_catenate_part(scanner))
    else:
        parts = [_parse_message_data(scanner)]
    binary = any(is_binary for _, is_binary in parts)
    return c.AppendData(
        tuple(partial_range for partial_range, _ in parts), tuple(flags), time, binary
    )


def _parse_catenate_part(scanner: CommandScanner) -> tuple[Piece | str, bool]:
    if scanner.skip(b"URL "):
        return scanner.read_text(), False
    if not scanner.peek(b"UTF8 ("):
        scanner.expect(b"TEXT ")
    return _parse_message_data(scanner)


def _parse_message_data(scanner: CommandScanner) -> tuple[Piece | str, bool]:
    """Parse the data of an appended message, and return it with whether it is a literal8."""
    wrapped = scanner.skip(b"UTF8 (")  # RFC 6855 section 4 defines this wrapper.
    binary = scanner.peek(b"~")
    data = scanner.read_message_data()
    if wrapped:
        scanner.expect(b")")
    return data, binary


class _ReturnOptions(NamedTuple):
    """The RETURN options of SEARCH or SORT, with the arguments of PARTIAL and UPDATE."""

    names: frozenset[str] | None = None
    partial: tuple[int, int] | None = None
    update_items: tuple[FetchItem, ...] = ()


def _parse_search(scanner: CommandScanner, by_uid: bool) -> c.Command:
    returned, partial_range, update_items = _parse_search_return_options(scanner)
    key = (
        _parse_charset_and_keys(scanner, returned)
        if scanner.skip(b"CHARSET ")
        else parse_search_keys(scanner)
    )
    return c.SearchCommand(by_uid, key, returned, partial=partial_range, update_items=update_items)


def _parse_search_return_options(scanner: CommandScanner) -> _ReturnOptions:
    """Parse the optional RETURN clause of a SEARCH or SORT command."""
    if not scanner.skip(b"RETURN "):
        return _ReturnOptions()
    options = dict(
        scanner.read_list(lambda: _parse_search_return_option(scanner), allow_empty=True)
    )
    if {"ALL", "PARTIAL"} <= {*options}:
        raise BadError("ALL and PARTIAL cannot be combined")
    scanner.expect_space()
    return _ReturnOptions(
        frozenset({*options} - {"CONTEXT"} or {"ALL"}),
        options.get("PARTIAL", _ReturnOptions()).partial,
        options.get("UPDATE", _ReturnOptions()).update_items,
    )


def _parse_search_return_option(scanner: CommandScanner) -> tuple[str, _ReturnOptions]:
    name = scanner.read_atom()
    # The grammar of RFC 5465 has no space before the list, but its example has one.
    if name == "UPDATE" and (scanner.peek(b" (") or scanner.peek(b"(")):
        scanner.skip(b" ")
        return name, _ReturnOptions(update_items=parse_fetch_items(scanner))
    if name in ("ALL", "COUNT", "MIN", "MAX", "SAVE", "UPDATE", "CONTEXT"):
        return name, _ReturnOptions()
    if name != "PARTIAL":
        raise BadError(f"Unknown RETURN option {name}")
    scanner.expect_space()
    one = scanner.read_number()
    scanner.expect(b":")
    first, last = sorted((one, scanner.read_number()))
    if not first:
        raise BadError("PARTIAL positions start at 1")
    return name, _ReturnOptions(partial=(first, last))


def _parse_cancel_update(scanner: CommandScanner) -> c.Command:
    tags = [scanner.read_text()]
    while scanner.skip(b" "):
        tags.append(scanner.read_text())
    return c.CancelUpdateCommand(tuple(tags))


def _reject_set_quota(_: CommandScanner) -> c.Command:
    raise NoError("Only an administrator can set quotas", "NOPERM")


def _parse_sort(scanner: CommandScanner, by_uid: bool) -> c.Command:
    returned, partial_range, update_items = _parse_search_return_options(scanner)
    keys: list[str] = []
    reverse = ""
    for word in scanner.read_list(scanner.read_atom):
        if word == "REVERSE" and not reverse:
            reverse = "-"
        elif word in _SORT_KEYS:
            keys.append(reverse + word)
            reverse = ""
        else:
            raise BadError(f"Unexpected sort key {word}")
    if not keys or reverse:
        raise BadError("REVERSE must be followed by a sort key")
    scanner.expect_space()
    return c.SearchCommand(
        by_uid,
        _parse_charset_and_keys(scanner, returned),
        returned,
        tuple(keys),
        partial_range,
        update_items,
    )


def _parse_charset_and_keys(
    scanner: CommandScanner, returned: frozenset[str] | None = None
) -> SearchKey:
    """Parse the name of a charset and the search keys that follow it."""
    try:
        parse_charset(scanner)
    except BadCharsetError:
        if "SAVE" not in (returned or ()):
            raise
        # The handler has to run, because it must empty the saved result (RFC 5182 section 2.1).
        scanner.skip_rest()
        return BAD_CHARSET
    return parse_search_keys(scanner)


def _parse_thread(scanner: CommandScanner, by_uid: bool) -> c.Command:
    algorithm = scanner.read_atom()
    if algorithm not in ("REFERENCES", "REFS", "ORDEREDSUBJECT"):
        raise BadError(f"Unknown threading algorithm {algorithm}")
    scanner.expect_space()
    return c.ThreadCommand(by_uid, algorithm, _parse_charset_and_keys(scanner))


def _parse_fetch(scanner: CommandScanner, by_uid: bool) -> c.Command:
    numbers = scanner.read_sequence_set(by_uid)
    scanner.expect_space()
    items = parse_fetch_items(scanner)
    changed_since, vanished = None, False
    if scanner.skip(b" ("):
        vanished = scanner.skip(b"VANISHED ")
        scanner.expect(b"CHANGEDSINCE ")
        changed_since = scanner.read_number(MODSEQ_MAX)
        vanished |= scanner.skip(b" VANISHED")
        scanner.expect(b")")
    if vanished and not by_uid:
        raise BadError("VANISHED requires UID FETCH")
    return c.FetchCommand(numbers, items, changed_since, vanished)


def _parse_store(scanner: CommandScanner, by_uid: bool) -> c.Command:
    numbers = scanner.read_sequence_set(by_uid)
    scanner.expect_space()
    unchanged_since = None
    if scanner.skip(b"(UNCHANGEDSINCE "):
        unchanged_since = scanner.read_number(MODSEQ_MAX)
        scanner.expect(b") ")
    mode = "+" if scanner.skip(b"+") else "-" if scanner.skip(b"-") else ""
    scanner.expect(b"FLAGS")
    silent = scanner.skip(b".SILENT")
    scanner.expect_space()
    if scanner.peek(b"("):
        flags = scanner.read_list(scanner.read_flag, allow_empty=True)
    else:
        flags = [scanner.read_flag()]
        while scanner.skip(b" "):
            flags.append(scanner.read_flag())
    return c.StoreCommand(numbers, mode, tuple(flags), silent, unchanged_since)


def _parse_copy(scanner: CommandScanner, by_uid: bool, move: bool) -> c.Command:
    numbers = scanner.read_sequence_set(by_uid)
    scanner.expect_space()
    return c.CopyCommand(numbers, scanner.read_mailbox_name(), move)


def _parse_mailbox_and_identifier(scanner: CommandScanner) -> tuple[str, str]:
    mailbox = scanner.read_mailbox_name()
    scanner.expect_space()
    identifier = scanner.read_text()
    if not identifier or not identifier.isprintable():
        raise BadError("Invalid identifier")
    return mailbox, identifier


def _parse_set_acl(scanner: CommandScanner) -> c.Command:
    mailbox, identifier = _parse_mailbox_and_identifier(scanner)
    scanner.expect_space()
    rights = scanner.read_text()
    mode = rights[0] if rights.startswith(("+", "-")) else ""
    return c.SetAclCommand(mailbox, identifier, mode, rights.removeprefix(mode))


_COMMANDS_WITHOUT_ARGUMENTS: dict[str, c.Command] = {
    "CAPABILITY": c.CapabilityCommand(),
    "NOOP": c.NoopCommand(),
    "CHECK": c.NoopCommand(),
    "LOGOUT": c.LogoutCommand(),
    "STARTTLS": c.StartTlsCommand(),
    "COMPRESS DEFLATE": c.CompressCommand(),
    "NAMESPACE": c.NamespaceCommand(),
    "IDLE": c.IdleCommand(),
    "CLOSE": c.CloseCommand(expunge=True),
    "UNSELECT": c.CloseCommand(expunge=False),
    "EXPUNGE": c.ExpungeCommand(None),
}
_PARSERS: dict[str, Callable[[CommandScanner], c.Command]] = {
    "ID": _parse_id,
    "LOGIN": _parse_login,
    "AUTHENTICATE": _parse_authenticate,
    "ENABLE": _parse_enable,
    "SELECT": lambda scanner: _parse_select(scanner, read_only=False),
    "EXAMINE": lambda scanner: _parse_select(scanner, read_only=True),
    "CREATE": _parse_create,
    "DELETE": lambda scanner: c.DeleteCommand(scanner.read_mailbox_name()),
    "RENAME": _parse_rename,
    "SUBSCRIBE": lambda scanner: c.SubscribeCommand(scanner.read_mailbox_name(), subscribed=True),
    "UNSUBSCRIBE": lambda scanner: c.SubscribeCommand(
        scanner.read_mailbox_name(), subscribed=False
    ),
    "LIST": _parse_list,
    "LSUB": _parse_lsub,
    "STATUS": _parse_status,
    "APPEND": _parse_append,
    "NOTIFY": parse_notify,
    "CANCELUPDATE": _parse_cancel_update,
    "SETQUOTA": _reject_set_quota,
    "GETQUOTA": lambda scanner: c.GetQuotaCommand(scanner.read_text()),
    "GETQUOTAROOT": lambda scanner: c.GetQuotaCommand(None, scanner.read_mailbox_name()),
    "SETACL": _parse_set_acl,
    "DELETEACL": lambda scanner: c.DeleteAclCommand(*_parse_mailbox_and_identifier(scanner)),
    "GETACL": lambda scanner: c.GetAclCommand(scanner.read_mailbox_name()),
    "LISTRIGHTS": lambda scanner: c.ListRightsCommand(*_parse_mailbox_and_identifier(scanner)),
    "MYRIGHTS": lambda scanner: c.MyRightsCommand(scanner.read_mailbox_name()),
    "UID EXPUNGE": lambda scanner: c.ExpungeCommand(scanner.read_sequence_set(by_uid=True)),
}
for _prefix, _by_uid in (("", False), ("UID ", True)):
    _PARSERS |= {
        f"{_prefix}SEARCH": partial(_parse_search, by_uid=_by_uid),
        f"{_prefix}SORT": partial(_parse_sort, by_uid=_by_uid),
        f"{_prefix}THREAD": partial(_parse_thread, by_uid=_by_uid),
        f"{_prefix}FETCH": partial(_parse_fetch, by_uid=_by_uid),
        f"{_prefix}REPLACE": partial(_parse_replace, by_uid=_by_uid),
        f"{_prefix}STORE": partial(_parse_store, by_uid=_by_uid),
        f"{_prefix}COPY": partial(_parse_copy, by_uid=_by_uid, move=False),
        f"{_prefix}MOVE": partial(_parse_copy, by_uid=_by_uid, move=True),
    }
