"""The commands STORE and EXPUNGE, which change the messages of the selected mailbox."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from mailraft.accounts.retry import write_once
from mailraft.client import Consistency
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.search import SearchKey
from mailraft.gateway.imap.search.matching import find_matches
from mailraft.gateway.mailboxes import flags, uids
from mailraft.gateway.mailboxes.imap_errors import create_permission_error
from mailraft.v1 import common_pb2, message_service_pb2
from mailraft.wire import limits

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection

_FIRST_SEARCH_MESSAGES = 500


async def _handle_store(connection: ImapConnection, command: c.StoreCommand) -> str:
    selected = connection.require_writable()
    # The command fails only if the user may change none of its flags (RFC 4314 section 4).
    permitted = flags.select_permitted(command.flags, selected.rights)
    if (command.flags and not permitted) or set(selected.rights).isdisjoint("stw"):
        raise create_permission_error()
    # The client cannot compute the result of a command that is applied only in part.
    is_whole = (
        len(permitted) == len(command.flags) if command.mode else set("stw") <= set(selected.rights)
    )
    command = replace(command, flags=tuple(permitted), silent=command.silent and is_whole)
    condition = command.unchanged_since
    if condition is not None:
        connection.enable_condstore()
    # The client can compute the new flags itself only if it knows the old ones. Messages with
    # changes that it has not received are stored in a second step, which is never silent.
    known_modseq = (
        selected.flags_modseq if condition is None else min(condition, selected.flags_modseq)
    )
    modified: uids.Ranges = []
    by_uid = command.numbers.by_uid
    ranges = selected.resolve_uids(command.numbers)
    if ranges and command.mode != "-":
        await selected.owner.spellings.register(command.flags)
    single_batch = uids.count(ranges) <= limits.MESSAGES_PER_COMMAND_MAX
    for uid_set in selected.split_for_writes(ranges):
        reply = await _modify_flags(connection, command, uid_set, known_modseq)
        await _send_flags(connection, reply, command.silent, by_uid)
        if reply.modified_ranges and condition != known_modseq:
            uid_set.ranges[:] = reply.modified_ranges
            reply = await _modify_flags(connection, command, uid_set, condition)
            await _send_flags(connection, reply, False, by_uid)
        elif not reply.modified_ranges and single_batch:
            _record_own_write(connection, reply)
        modified += uids.from_flat(reply.modified_ranges)
    if modified:
        numbers = uids.merge(modified)
        if not by_uid:
            numbers = selected.uid_map.to_sequence_ranges(numbers)
        return f"[MODIFIED {uids.format_set(numbers)}] Conditional STORE failed"
    return "Store completed"


def _record_own_write(
    connection: ImapConnection, reply: message_service_pb2.ModifyKeywordsResponse
) -> None:
    """Record the only write of a STORE, whose condition has held for all its messages."""
    selected = connection.require_selected()
    # Because of the condition, each newer MODSEQ is the result of this command.
    changes = [each for each in reply.changed if each.modseq > selected.modseq]
    if changes:
        selected.record_own_changes(changes)
        connection.mail_watch.record_own_modseq(selected.owner.key, changes[0].modseq)
    elif reply.state:
        selected.record_account_state(reply.state)


async def _modify_flags(
    connection: ImapConnection,
    command: c.StoreCommand,
    uid_set: common_pb2.UidSet,
    unchanged_since: int | None,
) -> message_service_pb2.ModifyKeywordsResponse:
    selected = connection.require_selected()
    keywords, deleted = flags.to_keywords(command.flags)
    set_deleted = (command.mode != "-") if deleted else (None if command.mode else False)
    return await write_once(
        selected.mail.modify_keywords,
        selected.account,
        uid_set,
        add=keywords if command.mode == "+" else (),
        remove=keywords if command.mode == "-" else (),
        replace=None if command.mode else keywords,
        deleted=set_deleted if "t" in selected.rights else None,
        unchanged_since=unchanged_since,
    )


async def _send_flags(
    connection: ImapConnection,
    reply: message_service_pb2.ModifyKeywordsResponse,
    silent: bool,
    by_uid: bool,
) -> None:
    selected = connection.require_selected()
    async for change in iterate_paced(reply.changed):
        selected.record_keywords(flags.to_flag_names(change.keywords))
    await connection.announce_keywords()
    async for change in iterate_paced(reply.changed):
        selected.reported_modseqs[change.uid] = change.modseq
        connection.send_flags(change, by_uid=by_uid, silent=silent)
        await connection.out.drain()


async def _handle_expunge(connection: ImapConnection, command: c.ExpungeCommand) -> str:
    """Run EXPUNGE or UID EXPUNGE.

    The EXPUNGE responses are sent after this handler, with the other untagged updates.
    """
    selected = connection.require_writable("e")
    ranges = (
        selected.uid_map.ranges if command.uids is None else selected.resolve_uids(command.uids)
    )
    await expunge_deleted(connection, ranges)
    return "Expunge completed"


async def expunge_deleted(connection: ImapConnection, ranges: uids.Ranges) -> None:
    r"""Expunge the messages in the UID ranges that have the \Deleted flag, set by any session."""
    selected = connection.require_selected()
    mail, account = selected.mail, selected.account
    mailbox = await mail.get_mailbox(account, selected.mailbox_id, consistency=Consistency.LEASE)
    # Users mostly delete recent mail, so the search starts at the end of the mailbox and stops when
    # all deleted messages are found.
    remaining, end, step = mailbox.deleted_messages, uids.count(ranges), _FIRST_SEARCH_MESSAGES
    while remaining > 0 and end > 0:
        candidates = uids.slice_by_position(ranges, max(1, end - step + 1), end)
        deleted, _ = await find_matches(
            mail, selected, SearchKey("FLAG", text=flags.DELETED), candidates
        )
        for uid_set in selected.split_for_writes(deleted):
            await write_once(mail.expunge_messages, account, uid_set, only_deleted=True)
        remaining, end, step = remaining - uids.count(deleted), end - step, step * 4
        # Some of the expunged messages may have been flagged after the count was read.
        if remaining <= 0 < end:
            remaining = (await mail.get_mailbox(account, selected.mailbox_id)).deleted_messages


HANDLERS: dict[type, Handler] = {c.StoreCommand: _handle_store, c.ExpungeCommand: _handle_expunge}
