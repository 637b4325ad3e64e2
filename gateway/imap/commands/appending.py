"""The commands APPEND (RFC 9051 section 6.3.12, RFC 3502) and REPLACE (RFC 8508)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from mailraft.client import Consistency, NewMessage, errors
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.common.spool import SpooledMessage, SpoolFullError
from mailraft.gateway.imap.commands.binary_parts import encode_binary_parts
from mailraft.gateway.imap.commands.catenating import assemble, check_size
from mailraft.gateway.imap.commands.copying import expunge_originals
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.mailbox.appends import write_messages
from mailraft.gateway.imap.mailbox.context import ALL_RIGHTS, AccountContext
from mailraft.gateway.imap.settings import APPEND_MAX_BYTES, APPEND_MESSAGES_MAX
from mailraft.gateway.mailboxes import flags, folders, uids
from mailraft.gateway.mailboxes.imap_errors import BadError, NoError
from mailraft.v1 import change_pb2, common_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection


class _Appended(NamedTuple):
    """The UIDs of new messages, their account, and the user's rights on their mailbox."""

    uid_set: common_pb2.UidSet
    owner: AccountContext
    rights: str


async def _read_contents(
    connection: ImapConnection, command: c.AppendCommand
) -> list[SpooledMessage]:
    contents, spool, remaining_bytes = [], connection.spool, APPEND_MAX_BYTES
    for message in command.messages:
        max_bytes = min(remaining_bytes, connection.settings.message_max_bytes)
        try:
            content = await assemble(connection, message, spool, max_bytes)
            if message.binary:
                content = await encode_binary_parts(content, spool)
        except SpoolFullError as error:
            raise NoError(f"Temporary failure, try again later: {error}", "UNAVAILABLE") from None
        check_size(len(content), max_bytes)
        if not content:
            raise NoError("Cannot append an empty message", "CANNOT")
        contents.append(content)
        remaining_bytes -= len(content)
    return contents


async def _handle_append(connection: ImapConnection, command: c.AppendCommand) -> str:
    return _format_append_result(await _append_messages(connection, command))


def _format_append_result(appended: _Appended) -> str:
    if "r" not in appended.rights:  # The UIDs would reveal a count (RFC 4315 section 3).
        return "Append completed"
    numbers = uids.format_set(uids.from_flat(appended.uid_set.ranges))
    return f"[APPENDUID {appended.uid_set.uid_validity} {numbers}] Append completed"


async def _append_messages(connection: ImapConnection, command: c.AppendCommand) -> _Appended:
    """Store the messages of an APPEND command atomically, and return their UIDs."""
    if len(command.messages) > APPEND_MESSAGES_MAX:
        raise NoError(
            f"Too many messages in one command: the limit is {APPEND_MESSAGES_MAX}", "LIMIT"
        )
    owner, target, rights = connection.personal, command.mailbox, ALL_RIGHTS
    if target != folders.INBOX:  # The store finds INBOX by its role, so no lookup is needed.
        owner, mailbox = await connection.namespaces.find(target, "i", "TRYCREATE")
        target, rights = mailbox.id, owner.get_rights(mailbox)
    messages = []
    async for each in iterate_paced(command.messages):
        keywords, deleted = flags.to_keywords(flags.select_permitted(each.flags, rights))
        messages.append(NewMessage(keywords=keywords, internal_time=each.time, deleted=deleted))
    contents = await _read_contents(connection, command)
    if "w" in rights:
        await owner.spellings.register(flag for each in command.messages for flag in each.flags)
    try:
        appended = await write_messages(owner, connection.shared.spools, target, messages, contents)
    except errors.MailboxNotFoundError:
        raise NoError("Mailbox does not exist", "TRYCREATE") from None
    memberships = [each.memberships[0] for each in appended]
    selected = connection.selected
    key = owner.account, memberships[0].mailbox_id, memberships[0].uid_validity
    if selected and selected.key == key:
        changes = [
            change_pb2.MailboxChange(
                uid=membership.uid,
                modseq=membership.modseq,
                keywords=sorted(each.keywords),
                deleted=membership.deleted,
            )
            for membership, each in zip(memberships, messages, strict=True)
        ]
        selected.record_own_changes(changes)
    uid_set = common_pb2.UidSet(
        mailbox_id=memberships[0].mailbox_id,
        uid_validity=memberships[0].uid_validity,
        ranges=uids.to_flat(uids.from_numbers(each.uid for each in memberships)),
    )
    return _Appended(uid_set, owner, rights)


async def _handle_replace(connection: ImapConnection, command: c.ReplaceCommand) -> str:
    """Run REPLACE: append the new message, and then expunge the old one.

    In this order, a failure cannot lose both messages.
    """
    selected = connection.require_writable("te")
    mail, account = selected.mail, selected.account
    ranges = selected.resolve_uids(command.numbers)
    if uids.count(ranges) > 1:
        raise BadError("REPLACE takes a single message")
    if not ranges:
        raise NoError("The message to replace does not exist", "NONEXISTENT")
    [uid_set] = selected.to_uid_sets(ranges)
    # Another session may have replaced the same draft, which would then exist twice.
    page = await mail.get_messages(account, uid_set, consistency=Consistency.LEASE)
    if not page.messages:
        raise NoError("The message to replace has been expunged", "EXPUNGEISSUED")
    appended = await _append_messages(connection, command.append)
    # The expunge is a further change, so the updates must be read from the store.
    selected.sole_changes = None
    await expunge_originals(connection, selected.owner, uid_set, appended.owner, appended.uid_set)
    connection.out.write_untagged("OK ", _format_append_result(appended))
    return "Replace completed"


HANDLERS: dict[type, Handler] = {c.AppendCommand: _handle_append, c.ReplaceCommand: _handle_replace}
