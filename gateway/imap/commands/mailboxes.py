"""The commands CREATE, DELETE, RENAME, SUBSCRIBE, UNSUBSCRIBE, NAMESPACE and STATUS."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from mailraft.client import MailboxRole, MailraftError, errors
from mailraft.client.paths import SEPARATOR
from mailraft.gateway.common.pacing import Pacer, paced
from mailraft.gateway.common.retry import once
from mailraft.gateway.imap.errors import ImapError, NoError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import output
from mailraft.gateway.imap.mailbox import attributes, folders, names, opening, tables
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.v1 import common_pb2, mailbox_pb2, search_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler


async def _create(connection: Connection, command: c.Create) -> str:
    role = MailboxRole.NONE
    if command.role:
        if command.role.lower() not in folders.ROLES:
            raise NoError(f"Unsupported special use {command.role}", "USEATTR")
        role = folders.ROLES[command.role.lower()]
    path = command.mailbox.removesuffix(SEPARATOR)
    made = await folders.create(connection.mail, connection.account, path, role)
    connection.recent.claim((connection.account, made.id, made.uid_validity), made.uid_next)
    _report_normalized_name(connection, path, made.subscribed)
    return f"[MAILBOXID ({made.id})] CREATE completed"


def _report_normalized_name(connection: Connection, path: str, subscribed: bool) -> None:
    """Send the stored name of a new mailbox if normalization has changed the requested name."""
    normalized = names.normalize(path)
    if normalized != path and "IMAP4REV2" in connection.enabled:
        send_list(connection, normalized, ["\\Subscribed"] if subscribed else [], old_path=path)


def send_list(
    connection: Connection, path: str, name_attributes: Sequence[str], *, old_path: str = ""
) -> None:
    """Send an unsolicited LIST response, with OLDNAME if given (RFC 9051 section 6.3.9.7)."""
    utf8 = connection.utf8
    connection.out.untagged(
        f'LIST ({" ".join(name_attributes)}) "{SEPARATOR}" ',
        output.mailbox(path, utf8),
        b' ("OLDNAME" (%b))' % output.mailbox(old_path, utf8) if old_path else b"",
    )


async def _delete(connection: Connection, command: c.Delete) -> str:
    mailbox = await folders.find(connection.mail, connection.account, command.mailbox)
    if folders.is_inbox(mailbox):
        raise NoError("INBOX cannot be deleted", "CANNOT")
    await once(connection.mail.delete_mailbox, connection.account, mailbox.id, force=True)
    if mailbox.subscribed:
        await _keep_subscriptions(connection, [names.normalize(command.mailbox)])
    if connection.selected and connection.selected.mailbox_id == mailbox.id:
        connection.selected = None
        connection.out.untagged("OK [CLOSED] The selected mailbox was deleted")
    return "DELETE completed"


async def _keep_subscriptions(connection: Connection, paths: list[str]) -> None:
    """Keep names subscribed after their mailboxes are gone (RFC 3501 section 6.3.6)."""
    try:
        await attributes.add_subscriptions(connection.mail, connection.account, paths)
    except (ImapError, MailraftError):
        # The command itself has taken effect, so it must not be reported as failed.
        connection.out.untagged("NO The subscription to the old mailbox name could not be kept")


async def _rename(connection: Connection, command: c.Rename) -> str:
    mail, account = connection.mail, connection.account
    found = await folders.read(mail, account)
    source = found.resolve(command.mailbox)
    mailbox = found.find(source)
    requested = command.to.removesuffix(SEPARATOR)
    if found.get(requested) is not None:
        raise NoError("Mailbox already exists", "ALREADYEXISTS")
    target = names.validate(requested)
    if folders.is_inbox(mailbox):
        return await _empty_inbox(connection, mailbox, target)
    if _is_within(target, names.normalize(source)):
        raise NoError("Cannot rename a mailbox to a name below itself", "CANNOT")
    parent_id = await folders.ensure_exists(mail, account, found, names.parent(target))
    name = target.rpartition(SEPARATOR)[2]
    await once(mail.update_mailbox, account, mailbox.id, name=name, parent_id=parent_id)
    await _update_special_use(connection, found, source, target)
    subscribed = [path async for path in paced(found.subscribed) if _is_within(path, source)]
    if subscribed:
        await _keep_subscriptions(connection, sorted(subscribed))
    _report_normalized_name(connection, requested, mailbox.subscribed)
    return "RENAME completed"


def _is_within(path: str, superior: str) -> bool:
    return path == superior or path.startswith(superior + SEPARATOR)


async def _update_special_use(
    connection: Connection, before: folders.Folders, source: str, target: str
) -> None:
    """Remove the special use of mailboxes moved to the trash, or assign that of the new name.

    Clients delete a mailbox by moving it to the trash. If it kept its use, they would go on saving
    sent mail there, and that mail would be lost when the trash is emptied.
    """
    roles: dict[str, MailboxRole] = {}
    implied = names.implied_role(target)
    if _is_in_trash(before, target):
        for path in before.path_by_role.values():
            if _is_within(path, source):
                roles[before.by_path[path].id] = MailboxRole.NONE
    elif implied and implied not in before.path_by_role and not before.by_path[source].role:
        roles[before.by_path[source].id] = implied
    for mailbox_id, role in roles.items():
        with suppress(errors.MailboxRoleExistsError, errors.MailboxNotFoundError):
            await once(connection.mail.update_mailbox, connection.account, mailbox_id, role=role)


def _is_in_trash(found: folders.Folders, path: str) -> bool:
    trash = found.path_by_role.get(MailboxRole.TRASH)
    while path := names.parent(path):
        # A client may use a trash of its own, such as "Deleted Items" next to "Trash".
        if found.resolve(path) == trash or names.implied_role(path) == MailboxRole.TRASH:
            return True
    return False


async def _empty_inbox(connection: Connection, inbox: mailbox_pb2.Mailbox, to: str) -> str:
    """Move all messages of INBOX to a new mailbox (RFC 9051 section 6.3.6)."""
    made = await folders.create(connection.mail, connection.account, to)
    everything = common_pb2.UidSet(
        mailbox_id=inbox.id, uid_validity=inbox.uid_validity, ranges=[1, 2**32 - 1]
    )
    await once(connection.mail.move_messages, connection.account, everything, made.id)
    return "RENAME completed"


async def _subscribe(connection: Connection, command: c.Subscribe) -> str:
    mail, account = connection.mail, connection.account
    found = await folders.read(mail, account)
    path = found.resolve(command.mailbox.removesuffix(SEPARATOR))
    mailbox = found.by_path.get(path)
    if not command.subscribed:
        await attributes.remove_subscription(mail, account, path)
    elif mailbox is None:
        await attributes.add_subscriptions(mail, account, [names.validate(path)])
    if mailbox is not None and mailbox.subscribed != command.subscribed:
        await once(mail.update_mailbox, account, mailbox.id, subscribed=command.subscribed)
    return "SUBSCRIBE completed" if command.subscribed else "UNSUBSCRIBE completed"


async def _namespace(connection: Connection, _: c.Namespace) -> str:
    connection.out.untagged(f'NAMESPACE (("" "{SEPARATOR}")) NIL NIL')
    return "NAMESPACE completed"


async def send_status(
    connection: Connection, path: str, mailbox: mailbox_pb2.Mailbox, items: tuple[str, ...]
) -> None:
    """Send an untagged STATUS response."""
    key = connection.account, mailbox.id, mailbox.uid_validity
    recent = mailbox.uid_next - connection.recent.first(key, mailbox.uid_next)
    values = {
        "MESSAGES": mailbox.total_messages,
        "UIDNEXT": mailbox.uid_next,
        "UIDVALIDITY": mailbox.uid_validity,
        "UNSEEN": mailbox.unseen_messages,
        "DELETED": mailbox.deleted_messages,
        "SIZE": mailbox.size_bytes,
        "RECENT": max(0, min(recent, mailbox.total_messages)),
        "HIGHESTMODSEQ": mailbox.highest_modseq,
        "MAILBOXID": f"({mailbox.id})",
        "APPENDLIMIT": connection.settings.message_max_bytes,
        "DELETED-STORAGE": 0,
    }
    if "SIZE" in items and mailbox.total_messages:
        with suppress(errors.MailboxNotFoundError):  # A concurrent DELETE must not fail a LIST.
            values["SIZE"] = await _sum_message_sizes(connection, mailbox)
    if "DELETED-STORAGE" in items and mailbox.deleted_messages:
        values["DELETED-STORAGE"] = await _deleted_bytes(connection, mailbox)
    pairs = " ".join(f"{item} {values[item]}" for item in dict.fromkeys(items))
    connection.out.untagged("STATUS ", output.mailbox(path, connection.utf8), f" ({pairs})")


async def _sum_message_sizes(connection: Connection, mailbox: mailbox_pb2.Mailbox) -> int:
    """Return the sum of RFC822.SIZE over all messages of a mailbox (RFC 8438 section 3).

    The store's own counter is too low for messages that are stored with bare LF line endings.
    """
    mail, account = connection.mail, connection.account
    index = connection.shared.indexes.of(account, mailbox, connection.incarnation)
    view = Selected(account, mailbox, index, read_only=True)
    ranges, _ = await opening.read(mail, view, mailbox)
    total_bytes = 0
    async for table in tables.read(mail, view, ranges, ["RFC822.SIZE"]):
        total_bytes += sum(map(int, table.columns["RFC822.SIZE"]))
    return total_bytes


async def _deleted_bytes(connection: Connection, mailbox: mailbox_pb2.Mailbox) -> int:
    only = search_pb2.MessageFilter(deleted=True)
    total_bytes, pacer = 0, Pacer()
    async for message in connection.mail.iter_messages(connection.account, mailbox.id, only=only):
        total_bytes += message.size_bytes
        await pacer.checkpoint()
    return total_bytes


async def _status(connection: Connection, command: c.Status) -> str:
    if "HIGHESTMODSEQ" in command.items:
        connection.enable_condstore()
    mailbox = await folders.find(connection.mail, connection.account, command.mailbox)
    await send_status(connection, command.mailbox, mailbox, command.items)
    return "STATUS completed"


HANDLERS: dict[type, Handler] = {
    c.Create: _create,
    c.Delete: _delete,
    c.Rename: _rename,
    c.Subscribe: _subscribe,
    c.Namespace: _namespace,
    c.Status: _status,
}
