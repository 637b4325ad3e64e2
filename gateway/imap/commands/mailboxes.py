"""The commands CREATE, DELETE, RENAME, SUBSCRIBE, UNSUBSCRIBE, NAMESPACE and STATUS."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from mailraft.accounts.expiring_roles import assign_inferred_role, exempt_renamed
from mailraft.accounts.retry import write_once
from mailraft.accounts.special_use import suggest_role
from mailraft.client import Consistency, MailboxRole, MailraftError, errors
from mailraft.client.paths import SEPARATOR
from mailraft.common.pacing import Pacer, iterate_paced
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import output
from mailraft.gateway.imap.mailbox import initial_state, tables
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.imap.sharing.owner import SharedContext
from mailraft.gateway.mailboxes import attributes, folders, names
from mailraft.gateway.mailboxes.imap_errors import ImapError, NoError
from mailraft.v1 import common_pb2, mailbox_pb2, search_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection

_OTHER_ACCOUNT = "Cannot rename a mailbox into another account; move its messages instead"


async def _handle_create(connection: ImapConnection, command: c.CreateCommand) -> str:
    role = MailboxRole.NONE
    if command.role:
        if command.role.lower() not in folders.ROLES:
            raise NoError(f"Unsupported special use {command.role}", "USEATTR")
        role = folders.ROLES[command.role.lower()]
    path = command.mailbox.removesuffix(SEPARATOR)
    owner, relative_path = await connection.namespaces.locate_new(path)
    created = await owner.create(relative_path, role)
    owner.recent.claim((owner.account, created.id, created.uid_validity), created.uid_next)
    _report_normalized_name(connection, path, created.subscribed)
    return f"[MAILBOXID ({owner.id_prefix}{created.id})] Create completed"


def _report_normalized_name(connection: ImapConnection, path: str, subscribed: bool) -> None:
    """Send the stored name of a new mailbox if normalization has changed the requested name."""
    normalized = names.normalize(path)
    if normalized != path and "IMAP4REV2" in connection.enabled:
        send_list(connection, normalized, ["\\Subscribed"] if subscribed else [], old_path=path)


def send_list(
    connection: ImapConnection, path: str, name_attributes: Sequence[str], *, old_path: str = ""
) -> None:
    """Send an unsolicited LIST response, with OLDNAME if given (RFC 9051 section 6.3.9.7)."""
    utf8 = connection.utf8
    connection.out.write_untagged(
        f'LIST ({" ".join(name_attributes)}) "{SEPARATOR}" ',
        output.format_mailbox_name(path, utf8),
        b' ("OLDNAME" (%b))' % output.format_mailbox_name(old_path, utf8) if old_path else b"",
    )


async def _handle_delete(connection: ImapConnection, command: c.DeleteCommand) -> str:
    owner, mailbox = await connection.namespaces.find(command.mailbox, "x")
    if folders.is_inbox(mailbox):
        raise NoError("INBOX cannot be deleted", "CANNOT")
    await write_once(owner.mail.delete_mailbox, owner.account, mailbox.id, force=True)
    if mailbox.subscribed:
        await _keep_subscriptions(connection, [names.normalize(command.mailbox)])
    if connection.has_selected(owner, mailbox.id):
        connection.select(None)
        connection.out.write_untagged("OK [CLOSED] The selected mailbox was deleted")
    return "Delete completed"


async def _keep_subscriptions(connection: ImapConnection, paths: list[str]) -> None:
    """Keep names subscribed after their mailboxes are gone (RFC 3501 section 6.3.6)."""
    try:
        await attributes.add_subscriptions(connection.personal.mail, connection.account, paths)
    except ImapError, MailraftError:
        # The command itself has taken effect, so it must not be reported as failed.
        connection.out.write_untagged(
            "NO The subscription to the old mailbox name could not be kept"
        )


async def _handle_rename(connection: ImapConnection, command: c.RenameCommand) -> str:
    mail, account = connection.personal.mail, connection.account
    requested = command.new_name.removesuffix(SEPARATOR)
    source_owner, source = await connection.namespaces.locate(command.mailbox)
    if source_owner is not connection.personal:
        return await _rename_shared(connection, command.mailbox, source, requested)
    if (await connection.namespaces.locate(requested))[0] is not connection.personal:
        raise NoError(_OTHER_ACCOUNT, "CANNOT")
    await connection.namespaces.locate_new(requested)
    account_folders = await folders.read_for_existing(mail, account, command.mailbox, requested)
    source = account_folders.resolve(command.mailbox)
    mailbox = account_folders.find(source)
    if account_folders.get(requested) is not None:
        raise NoError("Mailbox already exists", "ALREADYEXISTS")
    target = names.validate(requested)
    if folders.is_inbox(mailbox):
        return await _rename_inbox(connection, mailbox, target)
    if _is_within(target, names.normalize(source)):
        raise NoError("Cannot rename a mailbox to a name below itself", "CANNOT")
    account_folders = await folders.add_inferiors(mail, account, account_folders, mailbox)
    parent_id = await folders.ensure_exists(
        mail, account, account_folders, names.get_parent(target)
    )
    name = target.rpartition(SEPARATOR)[2]
    await write_once(mail.update_mailbox, account, mailbox.id, name=name, parent_id=parent_id)
    await exempt_renamed(mail, account, mailbox, names.split(target))
    await _update_special_use(connection, account_folders, mailbox, source, target)
    subscribed = [
        path async for path in iterate_paced(account_folders.subscribed) if _is_within(path, source)
    ]
    if subscribed:
        await _keep_subscriptions(connection, sorted(subscribed))
    _report_normalized_name(connection, requested, mailbox.subscribed)
    return "Rename completed"


async def _rename_shared(connection: ImapConnection, name: str, source: str, new_name: str) -> str:
    """Rename a mailbox of another owner. `source` is its name within that account."""
    owner, mailbox = await connection.namespaces.find(name, "x")
    target_owner, target = await connection.namespaces.locate(new_name)
    if not isinstance(target_owner, SharedContext) or target_owner.key != owner.key:
        raise NoError(_OTHER_ACCOUNT, "CANNOT")
    if folders.is_inbox(mailbox):
        raise NoError("Only its owner can rename an INBOX", "CANNOT")
    if _is_within(names.get_parent(names.normalize(target)), names.normalize(source)):
        raise NoError("Cannot rename a mailbox to a name below itself", "CANNOT")
    await target_owner.rename(mailbox, target)
    return "Rename completed"


def _is_within(path: str, superior: str) -> bool:
    return path == superior or path.startswith(superior + SEPARATOR)


async def _update_special_use(
    connection: ImapConnection,
    before: folders.MailboxTree,
    mailbox: mailbox_pb2.Mailbox,
    source: str,
    target: str,
) -> None:
    """Remove the special use of mailboxes moved to the trash, or assign that of the new name.

    Clients delete a mailbox by moving it to the trash. If it kept its use, they would go on saving
    sent mail there, and that mail would be lost when the trash is emptied.
    """
    mail = connection.personal.mail
    account = connection.account
    implied = suggest_role(names.split(target))
    if _is_in_trash(before, target):
        for path in before.path_by_role.values():
            if _is_within(path, source):
                moved = before.by_path[path]
                with suppress(errors.MailboxNotFoundError):
                    await write_once(mail.update_mailbox, account, moved.id, role=MailboxRole.NONE)
    elif implied and implied not in before.path_by_role and not mailbox.role:
        with suppress(errors.MailboxRoleExistsError, errors.MailboxNotFoundError):
            await assign_inferred_role(mail, account, mailbox, names.split(target), implied)


def _is_in_trash(account_folders: folders.MailboxTree, path: str) -> bool:
    trash = account_folders.path_by_role.get(MailboxRole.TRASH)
    while path := names.get_parent(path):
        # A client may use a trash of its own, such as "Deleted Items" next to "Trash".
        if account_folders.resolve(path) == trash or names.infer_role(path) == MailboxRole.TRASH:
            return True
    return False


async def _rename_inbox(connection: ImapConnection, inbox: mailbox_pb2.Mailbox, target: str) -> str:
    """Move all messages of INBOX to a new mailbox (RFC 9051 section 6.3.6)."""
    created = await folders.create(connection.personal.mail, connection.account, target)
    await _move_deleted(connection, inbox.id, created.id)
    all_uids = common_pb2.UidSet(
        mailbox_id=inbox.id, uid_validity=inbox.uid_validity, ranges=[1, 2**32 - 1]
    )
    await write_once(
        connection.personal.mail.move_messages, connection.account, all_uids, created.id
    )
    return "Rename completed"


async def _move_deleted(connection: ImapConnection, source_id: str, target_id: str) -> None:
    """Move the messages that have the Deleted flag together with it, because a move clears it."""
    mail = connection.personal.mail
    is_deleted = search_pb2.MessageFilter(deleted=True)
    token = ""
    while True:
        page = await mail.search_messages(
            connection.account,
            is_deleted,
            mailbox_id=source_id,
            page_token=token,
            consistency=Consistency.LEASE,
        )
        if messages := page.messages:
            await write_once(
                mail.update_memberships,
                connection.account,
                [each.id for each in messages],
                add=[target_id],
                remove=[source_id],
                deleted={target_id: True},
                # Another session may have cleared the flag, which must not be set again.
                unchanged_since=max(each.modseq for each in messages),
            )
        token = page.next_page_token
        if not token:
            return


async def _handle_subscribe(connection: ImapConnection, command: c.SubscribeCommand) -> str:
    mail, account = connection.personal.mail, connection.account
    requested = command.mailbox.removesuffix(SEPARATOR)
    owner, path = await connection.namespaces.locate(requested)
    if owner is not connection.personal:
        if isinstance(owner, SharedContext) and (tree := await owner.read_tree()).get(path):
            shares = connection.namespaces.shares
            await shares.set_subscribed(owner.share, tree.resolve(path), command.subscribed)
        elif command.subscribed:
            raise NoError("Mailbox does not exist", "NONEXISTENT")
        if command.subscribed:
            return "Subscribe completed"
        # The name may also be subscribed as that of a former personal mailbox.
    account_folders = await folders.read_for_existing(mail, account, requested)
    path = account_folders.resolve(requested)
    mailbox = account_folders.by_path.get(path)
    if not command.subscribed:
        await attributes.remove_subscription(mail, account, path)
    elif mailbox is None:
        await attributes.add_subscriptions(mail, account, [names.validate(path)])
    if mailbox is not None and mailbox.subscribed != command.subscribed:
        await write_once(mail.update_mailbox, account, mailbox.id, subscribed=command.subscribed)
    return "Subscribe completed" if command.subscribed else "Unsubscribe completed"


async def _handle_namespace(connection: ImapConnection, _: c.NamespaceCommand) -> str:
    others = f'(("{await connection.namespaces.read_root()}{SEPARATOR}" "{SEPARATOR}"))'
    connection.out.write_untagged(f'NAMESPACE (("" "{SEPARATOR}")) {others} NIL')
    return "Namespace completed"


async def send_status(
    connection: ImapConnection,
    owner: AccountContext,
    path: str,
    mailbox: mailbox_pb2.Mailbox,
    items: tuple[str, ...],
) -> None:
    """Send an untagged STATUS response."""
    key = owner.account, mailbox.id, mailbox.uid_validity
    recent = mailbox.uid_next - owner.recent.get_first_recent_uid(key, mailbox.uid_next)
    values = {
        "MESSAGES": mailbox.total_messages,
        "UIDNEXT": mailbox.uid_next,
        "UIDVALIDITY": mailbox.uid_validity,
        "UNSEEN": mailbox.unseen_messages,
        "DELETED": mailbox.deleted_messages,
        "SIZE": mailbox.size_bytes,
        "RECENT": max(0, min(recent, mailbox.total_messages)),
        "HIGHESTMODSEQ": mailbox.highest_modseq,
        "MAILBOXID": f"({owner.id_prefix}{mailbox.id})",
        "APPENDLIMIT": connection.settings.message_max_bytes,
        "DELETED-STORAGE": 0,
    }
    if "SIZE" in items and mailbox.total_messages:
        with suppress(errors.MailboxNotFoundError):  # A concurrent DELETE must not fail a LIST.
            values["SIZE"] = await _sum_message_sizes(connection, owner, mailbox)
    if "DELETED-STORAGE" in items and mailbox.deleted_messages:
        values["DELETED-STORAGE"] = await _sum_deleted_bytes(owner, mailbox)
    pairs = " ".join(f"{item} {values[item]}" for item in dict.fromkeys(items))
    connection.out.write_untagged(
        "STATUS ", output.format_mailbox_name(path, connection.utf8), f" ({pairs})"
    )


async def _sum_message_sizes(
    connection: ImapConnection, owner: AccountContext, mailbox: mailbox_pb2.Mailbox
) -> int:
    """Return the sum of RFC822.SIZE over all messages of a mailbox (RFC 8438 section 3).

    The store's own counter is too low for messages that are stored with bare LF line endings.
    """
    mail, view = (
        owner.mail,
        SelectedMailbox(owner, mailbox, connection.shared.indexes, read_only=True),
    )
    ranges, _ = await initial_state.read_uids(mail, view, mailbox)
    total_bytes = 0
    async for table in tables.read(mail, view, ranges, ["RFC822.SIZE"]):
        total_bytes += sum(map(int, table.columns["RFC822.SIZE"]))
    return total_bytes


async def _sum_deleted_bytes(owner: AccountContext, mailbox: mailbox_pb2.Mailbox) -> int:
    deleted_only = search_pb2.MessageFilter(deleted=True)
    total_bytes, pacer = 0, Pacer()
    async for message in owner.mail.iter_messages(owner.account, mailbox.id, only=deleted_only):
        total_bytes += message.size_bytes
        await pacer.checkpoint()
    return total_bytes


async def _handle_status(connection: ImapConnection, command: c.StatusCommand) -> str:
    if "HIGHESTMODSEQ" in command.items:
        connection.enable_condstore()
    owner, mailbox = await connection.namespaces.find(command.mailbox, "r")
    await send_status(connection, owner, command.mailbox, mailbox, command.items)
    return "Status completed"


HANDLERS: dict[type, Handler] = {
    c.CreateCommand: _handle_create,
    c.DeleteCommand: _handle_delete,
    c.RenameCommand: _handle_rename,
    c.SubscribeCommand: _handle_subscribe,
    c.NamespaceCommand: _handle_namespace,
    c.StatusCommand: _handle_status,
}
