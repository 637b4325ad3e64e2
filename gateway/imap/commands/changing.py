"""The commands STORE and EXPUNGE, which change the messages of the selected mailbox."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.client import Consistency
from mailraft.gateway.common.pacing import paced
from mailraft.gateway.common.retry import once
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.search import Key
from mailraft.gateway.imap.mailbox import flags, uids
from mailraft.gateway.imap.search.matching import matching
from mailraft.v1 import common_pb2, message_service_pb2
from mailraft.wire import limits

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler

_FIRST_SEARCH_MESSAGES = 500


async def _store(connection: Connection, command: c.Store) -> str:
    selected = connection.writable()
    condition = command.unchanged_since
    if condition is not None:
        connection.enable_condstore()
    # The client can compute the new flags itself only if it knows the old ones. Messages with
    # changes that it has not received are stored in a second step, which is never silent.
    known = selected.flags_modseq if condition is None else min(condition, selected.flags_modseq)
    modified: uids.Ranges = []
    by_uid = command.numbers.by_uid
    ranges = selected.find(command.numbers)
    if ranges and command.mode != "-":
        await connection.spellings.register(command.flags)
    single_batch = uids.count(ranges) <= limits.MESSAGES_PER_COMMAND_MAX
    for uid_set in selected.write_batches(ranges):
        reply = await _modify(connection, command, uid_set, known)
        await _send_flags(connection, reply, command.silent, by_uid)
        if reply.modified_ranges and condition != known:
            uid_set.ranges[:] = reply.modified_ranges
            reply = await _modify(connection, command, uid_set, condition)
            await _send_flags(connection, reply, False, by_uid)
        elif not reply.modified_ranges and single_batch:
            # The condition held, so each newer MODSEQ is the result of this command.
            selected.record_own_changes([it for it in reply.changed if it.modseq > selected.modseq])
        modified += uids.paired(reply.modified_ranges)
    if modified:
        numbers = uids.joined(modified)
        if not by_uid:
            numbers = selected.map.numbers(numbers)
        return f"[MODIFIED {uids.written(numbers)}] Conditional STORE failed"
    return "STORE completed"


async def _modify(
    connection: Connection,
    command: c.Store,
    uid_set: common_pb2.UidSet,
    unchanged_since: int | None,
) -> message_service_pb2.ModifyKeywordsResponse:
    keywords, deleted = flags.kept(command.flags)
    marked = (command.mode != "-") if deleted else (None if command.mode else False)
    return await once(
        connection.mail.modify_keywords,
        connection.account,
        uid_set,
        add=keywords if command.mode == "+" else (),
        remove=keywords if command.mode == "-" else (),
        replace=None if command.mode else keywords,
        deleted=marked,
        unchanged_since=unchanged_since,
    )


async def _send_flags(
    connection: Connection,
    reply: message_service_pb2.ModifyKeywordsResponse,
    silent: bool,
    by_uid: bool,
) -> None:
    selected = connection.mailbox()
    async for change in paced(reply.changed):
        selected.meet(flags.told(change.keywords))
    await connection.announce_keywords()
    async for change in paced(reply.changed):
        selected.told[change.uid] = change.modseq
        connection.send_flags(change, by_uid=by_uid, silent=silent)
        await connection.out.drain()


async def _expunge(connection: Connection, command: c.Expunge) -> str:
    """Run EXPUNGE or UID EXPUNGE.

    The EXPUNGE responses are sent after this handler, with the other untagged updates.
    """
    selected = connection.writable()
    ranges = selected.map.ranges if command.uids is None else selected.find(command.uids)
    await expunge_deleted(connection, ranges)
    return "EXPUNGE completed"


async def expunge_deleted(connection: Connection, ranges: uids.Ranges) -> None:
    r"""Expunge the messages in the UID ranges that have the \Deleted flag, set by any session."""
    selected, mail, account = connection.mailbox(), connection.mail, connection.account
    mailbox = await mail.get_mailbox(
        account, selected.mailbox_id, consistency=Consistency.LINEARIZABLE
    )
    # Users mostly delete recent mail, so the search starts at the end of the mailbox and stops when
    # all deleted messages are found.
    left, end, step = mailbox.deleted_messages, uids.count(ranges), _FIRST_SEARCH_MESSAGES
    while left > 0 and end > 0:
        among = uids.cut(ranges, max(1, end - step + 1), end)
        deleted, _ = await matching(mail, selected, Key("FLAG", text=flags.DELETED), among)
        for uid_set in selected.write_batches(deleted):
            await once(mail.expunge_messages, account, uid_set, only_deleted=True)
        left, end, step = left - uids.count(deleted), end - step, step * 4
        # Some of the expunged messages may have been flagged after the count was read.
        if left <= 0 < end:
            left = (await mail.get_mailbox(account, selected.mailbox_id)).deleted_messages


HANDLERS: dict[type, Handler] = {c.Store: _store, c.Expunge: _expunge}
