"""The commands SETACL, DELETEACL, GETACL, LISTRIGHTS and MYRIGHTS (RFC 4314)."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from mailraft.accounts.shares.errors import SharingError, TooManyOwnersError
from mailraft.client import errors
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import output
from mailraft.gateway.imap.mailbox.context import ALL_RIGHTS
from mailraft.gateway.mailboxes.imap_errors import BadError, NoError

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection

# Each right of RFC 2086 stands for several newer ones (RFC 4314 section 2.1.1).
_OBSOLETE_RIGHTS: Final = {"c": "kx", "d": "te"}
_ATOM: Final = re.compile(r"(?!nil\Z)[\w$@.+=-]+", re.ASCII | re.IGNORECASE)


def _add_obsolete_rights(rights: str) -> str:
    return rights + "".join(old for old, new in _OBSOLETE_RIGHTS.items() if set(new) & set(rights))


def _parse_rights(text: str) -> str:
    rights = set("".join(_OBSOLETE_RIGHTS.get(each, each) for each in text))
    if unknown := rights - set(ALL_RIGHTS):
        raise BadError(f"Unknown right {min(unknown)}")
    return "".join(each for each in ALL_RIGHTS if each in rights)


def _send_response(connection: ImapConnection, kind: str, mailbox: str, *words: str) -> None:
    formatted = [
        each.encode() if _ATOM.fullmatch(each) else output.format_string(each.encode())
        for each in words
    ]
    name = output.format_mailbox_name(mailbox, connection.utf8)
    connection.out.write_untagged(b" ".join([kind.encode(), name, *formatted]))


def send_my_rights(connection: ImapConnection, mailbox: str, rights: str) -> None:
    """Send an untagged MYRIGHTS response."""
    _send_response(connection, "MYRIGHTS", mailbox, _add_obsolete_rights(rights))


async def _handle_set_acl(connection: ImapConnection, command: c.SetAclCommand) -> str:
    rights = _parse_rights(command.rights)
    owner, mailbox = await connection.namespaces.find(command.mailbox, "a")
    # Clients that save a whole list also send the owner's entry, which changes nothing.
    keeps_all = command.mode == "+" or rights == ("" if command.mode else ALL_RIGHTS)
    if command.identifier == owner.account and keeps_all:
        return "Setacl completed"
    access_list = connection.shared.shares.open_access_list(*owner.key, owner.principal)
    try:
        await access_list.change(mailbox.id, command.identifier, rights, mode=command.mode or "=")
    except errors.FeatureNotEnabledError:
        raise NoError("Sharing is not available until the upgrade is finalized", "CANNOT") from None
    except SharingError as error:
        code = "LIMIT" if isinstance(error, TooManyOwnersError) else "CANNOT"
        text = error.message.encode("ascii", "backslashreplace").decode()
        raise NoError(text, code) from None
    return "Setacl completed"


async def _handle_delete_acl(connection: ImapConnection, command: c.DeleteAclCommand) -> str:
    await _handle_set_acl(connection, c.SetAclCommand(command.mailbox, command.identifier, "", ""))
    return "Deleteacl completed"


async def _handle_get_acl(connection: ImapConnection, command: c.GetAclCommand) -> str:
    owner, mailbox = await connection.namespaces.find(command.mailbox, "a")
    access_list = connection.shared.shares.open_access_list(*owner.key, owner.principal)
    words = [owner.account, _add_obsolete_rights(ALL_RIGHTS)]
    for entry in await access_list.list_entries(mailbox.id):
        words += [entry.identifier, _add_obsolete_rights(entry.rights)]
    _send_response(connection, "ACL", command.mailbox, *words)
    return "Getacl completed"


async def _handle_list_rights(connection: ImapConnection, command: c.ListRightsCommand) -> str:
    owner, _ = await connection.namespaces.find(command.mailbox, "a")
    rights = _add_obsolete_rights(ALL_RIGHTS)
    # The first word has the rights that are always granted, and each further one is optional.
    words = [rights] if command.identifier == owner.account else ["", *rights]
    _send_response(connection, "LISTRIGHTS", command.mailbox, command.identifier, *words)
    return "Listrights completed"


async def _handle_my_rights(connection: ImapConnection, command: c.MyRightsCommand) -> str:
    owner, mailbox = await connection.namespaces.find(command.mailbox)
    send_my_rights(connection, command.mailbox, owner.get_rights(mailbox))
    return "Myrights completed"


HANDLERS: dict[type, Handler] = {
    c.SetAclCommand: _handle_set_acl,
    c.DeleteAclCommand: _handle_delete_acl,
    c.GetAclCommand: _handle_get_acl,
    c.ListRightsCommand: _handle_list_rights,
    c.MyRightsCommand: _handle_my_rights,
}
