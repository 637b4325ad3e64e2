"""The commands SEARCH (RFC 9051), SORT and THREAD (RFC 5256), and CANCELUPDATE (RFC 5267)."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from mailraft.client import MailraftError
from mailraft.gateway.imap.commands.fetching import send_new_message_data
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.search import BAD_CHARSET, BadCharsetError, SearchKey, walk
from mailraft.gateway.imap.mailbox import tables
from mailraft.gateway.imap.search import results, sorting, threads
from mailraft.gateway.imap.search.disconnect import cancel_on_disconnect
from mailraft.gateway.imap.search.matching import find_matches
from mailraft.gateway.mailboxes import uids
from mailraft.gateway.mailboxes.imap_errors import NoError

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection


async def _handle_search(connection: ImapConnection, command: c.SearchCommand) -> str:
    selected = connection.require_selected()
    options = command.returned or frozenset()
    if "UPDATE" in options:
        connection.updates.check_tag(connection.tag)
    try:
        await _search_and_respond(connection, command)
    except NoError, MailraftError:
        # A pipelined STORE $ must not change what an earlier search found (RFC 5182 section 2.1).
        if "SAVE" in options:
            selected.saved = []
        raise
    return "Sort completed" if command.sort else "Search completed"


async def _search_and_respond(connection: ImapConnection, command: c.SearchCommand) -> None:
    selected = connection.require_selected()
    options = command.returned or frozenset()
    matches, modseqs = await _find_matches(connection, command.key, command.by_uid)
    ordered = matches
    if command.sort:
        order = await sorting.sort_messages(selected.mail, selected, matches, command.sort)
        ordered = await results.to_runs((uid, uid) for uid in order)
    modseq = 0
    if _has_modseq_key(command.key):
        returned = await results.select_returned(command, ordered)
        modseq = await _find_highest_modseq(connection, returned, modseqs)
    if "UPDATE" in options and command.sort:
        connection.updates.reject(connection.tag, "Updates of sorted results are not supported")
    elif "UPDATE" in options:
        items = command.update_items
        send_new = partial(send_new_message_data, connection, items) if items else None
        await connection.updates.add(
            selected, connection.tag, command.key, command.by_uid, matches, send_new=send_new
        )
    if "SAVE" in options:
        selected.saved = await results.select_returned(command, ordered)
    if options != {"SAVE"}:
        await _send_results(connection, command, ordered, modseq)


async def _send_results(
    connection: ImapConnection, command: c.SearchCommand, ordered: results.Runs, modseq: int
) -> None:
    if not command.by_uid:
        number = connection.require_selected().uid_map.to_sequence_number
        ordered = await results.to_runs((number(first), number(last)) for first, last in ordered)
    if command.returned is None and (command.sort or "IMAP4REV2" not in connection.enabled):
        name = "SORT" if command.sort else "SEARCH"
        numbers = await results.format_list(ordered)
        connection.out.write_untagged(name, numbers, f" (MODSEQ {modseq})" if modseq else "")
    else:
        prefix = f'ESEARCH (TAG "{connection.tag}"){" UID" if command.by_uid else ""}'
        data = await results.format_return_data(command, ordered)
        connection.out.write_untagged(prefix, data, f" MODSEQ {modseq}" if modseq else "")


async def _handle_thread(connection: ImapConnection, command: c.ThreadCommand) -> str:
    selected = connection.require_selected()
    matches, _ = await _find_matches(connection, command.key, command.by_uid)
    envelopes = sorting.read_envelopes(selected.mail, selected, matches)
    number_of_uid = int if command.by_uid else selected.uid_map.to_sequence_number
    thread_list = await threads.thread_messages(command.algorithm, envelopes, number_of_uid)
    connection.out.write_untagged("THREAD", f" {thread_list}" if thread_list else "")
    return "Thread completed"


async def _handle_cancel_update(connection: ImapConnection, command: c.CancelUpdateCommand) -> str:
    connection.require_selected()
    for tag in command.tags:
        connection.updates.cancel(tag)
    return "Cancelupdate completed"


async def _find_matches(
    connection: ImapConnection, key: SearchKey, by_uid: bool
) -> tuple[uids.Ranges, dict[int, int]]:
    """Send pending untagged updates, and search the mailbox as the client then knows it."""
    if key is BAD_CHARSET:
        raise BadCharsetError
    # An EXPUNGE response would change the meaning of the sequence numbers in the key.
    has_sequence_numbers = any(each.numbers and not each.numbers.by_uid for each in walk(key))
    await connection.send_updates(expunges=by_uid and not has_sequence_numbers)
    if _has_modseq_key(key):
        connection.enable_condstore()
    selected = connection.require_selected()
    search = find_matches(selected.mail, selected, key)
    return await cancel_on_disconnect(connection, search)


def _has_modseq_key(key: SearchKey) -> bool:
    return any(each.name == "MODSEQ" for each in walk(key))


async def _find_highest_modseq(
    connection: ImapConnection, returned: uids.Ranges, recent_modseqs: dict[int, int]
) -> int:
    """Return the highest MODSEQ of the returned messages, or 0 (RFC 7162 section 3.1.5)."""
    selected, highest = connection.require_selected(), 0
    async for batch in results.iter_batches(uids.iter_numbers(returned)):
        highest = max(highest, *(recent_modseqs.get(uid, 0) for uid in batch))
    if not highest:  # The search has read only the MODSEQs above its keys, as in NOT MODSEQ 7.
        async for table in tables.read(selected.mail, selected, returned, ["MODSEQ"]):
            highest = max([highest, *(int(each[1:-1]) for each in table.columns["MODSEQ"])])
    return highest


HANDLERS: dict[type, Handler] = {
    c.SearchCommand: _handle_search,
    c.ThreadCommand: _handle_thread,
    c.CancelUpdateCommand: _handle_cancel_update,
}
