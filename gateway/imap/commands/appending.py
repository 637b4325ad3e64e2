"""The commands APPEND (RFC 9051 section 6.3.12, RFC 3502) and REPLACE (RFC 8508)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Unpack

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, NewMessage, errors
from mailraft.client.options import WriteArgs
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.common.spool import SpooledMessage, SpoolFullError
from mailraft.gateway.imap.commands.binary_parts import encode_binary_parts
from mailraft.gateway.imap.commands.catenating import assemble, check_size
from mailraft.gateway.imap.commands.copying import expunge_originals
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.settings import APPEND_MAX_BYTES, APPEND_MESSAGES_MAX
from mailraft.gateway.mailboxes import flags, folders, uids
from mailraft.gateway.mailboxes.imap_errors import BadError, NoError
from mailraft.v1 import change_pb2, common_pb2, delivery_pb2
from mailraft.wire import limits

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection

# This limits the total size of the messages in one request. Further messages are uploaded first.
INLINE_MAX_BYTES: Final = 3 * 1024 * 1024
# The store keeps at most this many uploads per account that no message refers to yet.
UPLOADS_MAX: Final = 100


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


def _choose_uploads(sizes: Sequence[int]) -> set[int]:
    """Return the indexes of the messages that must be uploaded before the append request.

    The smallest messages are sent inline, so that as few uploads as possible are needed. Raises
    NoError if more than UPLOADS_MAX are needed.
    """
    uploads, inline_bytes = set(), 0
    for position in sorted(range(len(sizes)), key=sizes.__getitem__):
        inline_bytes += sizes[position]
        if inline_bytes > INLINE_MAX_BYTES or sizes[position] > limits.UPLOAD_ABOVE_BYTES:
            uploads.add(position)
    if len(uploads) > UPLOADS_MAX:
        raise NoError("Too many large messages in one command; append fewer at a time", "LIMIT")
    return uploads


async def _write_messages(
    connection: ImapConnection,
    target: str,
    messages: Sequence[NewMessage],
    contents: Sequence[SpooledMessage],
) -> Sequence[delivery_pb2.AppendedMessage]:
    """Append messages atomically to the target mailbox, uploading the large ones first.

    `messages` holds the flags and the date of each message, and `contents` holds its bytes.
    """
    mail, account, budget = connection.mail, connection.account, connection.shared.spools
    uploads = _choose_uploads([len(content) for content in contents])
    if len(uploads) > 1:
        # The store checks the quota for each upload separately, and keeps the uploads of a failed
        # command for a day.
        state = await mail.get_account(account, consistency=Consistency.LEASE)
        if 0 < state.quota.max_bytes < state.usage.bytes + sum(map(len, contents)):
            raise NoError("Quota exceeded", "OVERQUOTA")
    with_contents = list(messages)
    for position in uploads:
        async with budget.uploads:
            blob_id = await write_once(_upload, mail, account, contents[position])
        with_contents[position] = replace(messages[position], blob_id=blob_id)
    async with budget.writes:
        for position, content in enumerate(contents):
            if position not in uploads:
                with_contents[position] = replace(messages[position], raw=bytes(content))
        return await write_once(mail.append, account, with_contents, target)


async def _upload(
    mail: AsyncClient, account: str, content: SpooledMessage, **args: Unpack[WriteArgs]
) -> str:
    # Each attempt needs its own file, because an upload starts at the file's current position.
    return await mail.upload(account, content.open(), **args)


async def _handle_append(connection: ImapConnection, command: c.AppendCommand) -> str:
    return _format_append_result(await _append_messages(connection, command))


def _format_append_result(appended: common_pb2.UidSet) -> str:
    numbers = uids.format_set(uids.from_flat(appended.ranges))
    return f"[APPENDUID {appended.uid_validity} {numbers}] Append completed"


async def _append_messages(
    connection: ImapConnection, command: c.AppendCommand
) -> common_pb2.UidSet:
    """Store the messages of an APPEND command atomically, and return their UIDs."""
    mail, account = connection.mail, connection.account
    if len(command.messages) > APPEND_MESSAGES_MAX:
        raise NoError(
            f"Too many messages in one command: the limit is {APPEND_MESSAGES_MAX}", "LIMIT"
        )
    target = command.mailbox
    if target != folders.INBOX:  # The store finds INBOX by its role, so no lookup is needed.
        target = (await folders.find(mail, account, target, "TRYCREATE")).id
    messages = []
    async for each in iterate_paced(command.messages):
        keywords, deleted = flags.to_keywords(each.flags)
        messages.append(NewMessage(keywords=keywords, internal_time=each.time, deleted=deleted))
    contents = await _read_contents(connection, command)
    await connection.spellings.register(flag for each in command.messages for flag in each.flags)
    try:
        appended = await _write_messages(connection, target, messages, contents)
    except errors.MailboxNotFoundError:
        raise NoError("Mailbox does not exist", "TRYCREATE") from None
    memberships = [each.memberships[0] for each in appended]
    selected = connection.selected
    if selected and selected.key == (
        account,
        memberships[0].mailbox_id,
        memberships[0].uid_validity,
    ):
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
    return common_pb2.UidSet(
        mailbox_id=memberships[0].mailbox_id,
        uid_validity=memberships[0].uid_validity,
        ranges=uids.to_flat(uids.from_numbers(each.uid for each in memberships)),
    )


async def _handle_replace(connection: ImapConnection, command: c.ReplaceCommand) -> str:
    """Run REPLACE: append the new message, and then expunge the old one.

    In this order, a failure cannot lose both messages.
    """
    mail, account, selected = connection.mail, connection.account, connection.require_writable()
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
    selected.sole_changes = ()
    await expunge_originals(connection, uid_set, appended)
    connection.out.write_untagged("OK ", _format_append_result(appended))
    return "Replace completed"


HANDLERS: dict[type, Handler] = {c.AppendCommand: _handle_append, c.ReplaceCommand: _handle_replace}
