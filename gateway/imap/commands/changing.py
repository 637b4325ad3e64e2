"""What changes messages: STORE, EXPUNGE, COPY, MOVE."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.client import Consistency, errors
from mailraft.gateway.imap.errors import NoError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.search import Key
from mailraft.gateway.imap.mailbox import flags, folders, uids
from mailraft.gateway.imap.once import once
from mailraft.gateway.imap.search.matching import matching
from mailraft.v1 import change_pb2, common_pb2, message_service_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler

_LOOKED_AT_FIRST = 500


async def _store(connection: Connection, command: c.Store) -> str:
    selected = connection.writable()
    if command.unchanged_since is not None:
        connection.enable_condstore()
    modified: uids.Ranges = []
    by_uid = command.numbers.by_uid
    uid_sets = selected.uid_sets(selected.find(command.numbers))
    for uid_set in uid_sets:
        if command.unchanged_since is not None:
            reply = await _modify(connection, command, uid_set, command.unchanged_since)
            modified += uids.paired(reply.modified_ranges)
            await _tell(connection, reply, command.silent, by_uid)
            continue
        # The client knows what it does to flags, but not what another did to them meanwhile.
        reply = await _modify(connection, command, uid_set, selected.modseq)
        await _tell(connection, reply, command.silent, by_uid)
        if reply.modified_ranges:
            uid_set.ClearField("ranges")
            uid_set.ranges.extend(reply.modified_ranges)
            reply = await _modify(connection, command, uid_set, None)
            await _tell(connection, reply, False, by_uid)
        elif len(uid_sets) == 1:  # by the condition, each newer MODSEQ is of this change
            selected.made([_change(it) for it in reply.changed if it.modseq > selected.modseq])
    if modified:
        numbers = uids.joined(modified)
        if not command.numbers.by_uid:
            numbers = uids.of(selected.map.number(uid) for uid in uids.each(numbers))
        return f"[MODIFIED {uids.written(numbers)}] Others had changed"
    return "Stored"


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


async def _tell(
    connection: Connection,
    reply: message_service_pb2.ModifyKeywordsResponse,
    silent: bool,
    by_uid: bool,
) -> None:
    selected = connection.mailbox()
    for change in reply.changed:
        selected.told[change.uid] = change.modseq
        selected.meet(flags.told(change.keywords))
        number = selected.map.number(change.uid)
        if not silent:
            told = selected.flags_of(change.uid, change.keywords, change.deleted)
            connection.tell_flags(number, change.uid, told, change.modseq, by_uid=by_uid)
        elif "CONDSTORE" in connection.enabled:
            connection.out.untagged(f"{number} FETCH (UID {change.uid} MODSEQ ({change.modseq}))")
        await connection.out.room()


def _change(it: message_service_pb2.KeywordChange) -> change_pb2.MailboxChange:
    return change_pb2.MailboxChange(
        uid=it.uid, modseq=it.modseq, keywords=it.keywords, deleted=it.deleted
    )


async def _expunge(connection: Connection, command: c.Expunge) -> str:
    """The client hears of it as of anybody's changes, behind the command."""
    selected = connection.writable()
    ranges = selected.map.ranges if command.uids is None else selected.find(command.uids)
    await expunge_deleted(connection, ranges)
    return "Expunged"


async def expunge_deleted(connection: Connection, ranges: uids.Ranges) -> None:
    r"""Removes those with the flag \Deleted, whoever set it."""
    selected, mail, account = connection.mailbox(), connection.mail, connection.account
    mailbox = await mail.get_mailbox(
        account, selected.mailbox_id, consistency=Consistency.LINEARIZABLE
    )
    # Most who delete do so among the newest: look there first, until all are found.
    left, end, step = mailbox.deleted_messages, uids.count(ranges), _LOOKED_AT_FIRST
    while left > 0 and end > 0:
        among = uids.cut(ranges, max(1, end - step + 1), end)
        deleted, _ = await matching(mail, selected, Key("FLAG", text=flags.DELETED), among)
        for uid_set in selected.uid_sets(deleted):
            await once(mail.expunge_messages, account, uid_set, only_deleted=True)
        left, end, step = left - uids.count(deleted), end - step, step * 4
        if left <= 0 < end:  # some of those may have got the flag after they were counted
            left = (await mail.get_mailbox(account, selected.mailbox_id)).deleted_messages


async def _copy(connection: Connection, command: c.Copy) -> str:
    selected = connection.writable() if command.move else connection.mailbox()
    mail, account = connection.mail, connection.account
    mailbox = await folders.find(mail, account, command.mailbox, "TRYCREATE")
    pairs: list[tuple[int, int]] = []
    for uid_set in selected.uid_sets(selected.find(command.numbers)):
        try:
            if command.move and mailbox.id == selected.mailbox_id:
                pairs += await _renumber(connection, uid_set)
            elif command.move:
                moved = await once(mail.move_messages, account, uid_set, mailbox.id)
                pairs += [(each.source_uid, each.uid) for each in moved.moved]
            else:
                copied = await once(
                    mail.copy_messages, account, uid_set, mailbox.id, duplicate=True
                )
                pairs += [(each.source_uid, each.uid) for each in copied.copied]
        except errors.MailboxNotFoundError:
            raise NoError("There is no such mailbox", "TRYCREATE") from None
    if not pairs:
        return "There was nothing to do"
    sources, targets = uids.of(one for one, _ in pairs), uids.of(other for _, other in pairs)
    code = f"[COPYUID {mailbox.uid_validity} {uids.written(sources)} {uids.written(targets)}]"
    if not command.move:
        return f"{code} Copied"
    connection.out.untagged(f"OK {code} Moved")
    return "Moved"


async def _renumber(connection: Connection, uid_set: common_pb2.UidSet) -> list[tuple[int, int]]:
    """Moves messages to where they are: they get new UIDs (RFC 6851 section 3.3)."""
    mail, account = connection.mail, connection.account
    copied = await once(mail.copy_messages, account, uid_set, uid_set.mailbox_id, duplicate=True)
    pairs = [(each.source_uid, each.uid) for each in copied.copied]
    for copied_set in connection.mailbox().uid_sets(uids.of(source for source, _ in pairs)):
        await once(mail.expunge_messages, account, copied_set)
    return pairs


HANDLERS: dict[type, Handler] = {
    c.Store: _store,
    c.Expunge: _expunge,
    c.Copy: _copy,
}
