"""The first step of an import, which reconciles the state of earlier runs with the account."""

from __future__ import annotations

import contextlib

from mailraft.client import MessageOrder
from mailraft.cluster.migrate.imports.account import Account, uid_in
from mailraft.cluster.migrate.imports.state import PAGE_SIZE, Done
from mailraft.wire import errors, tokens


async def resume(account: Account, mailbox_id: str, *, again: bool) -> None:
    """Select the import state for this account, and reconcile it with the account's content.

    `mailbox_id` is the single mailbox that receives all mail, or empty. With `again`, messages that
    were expunged from the account will be imported again.
    """
    cluster = await account.client.cluster_map()
    found = await account.client.get_account(account.name)
    made = f"{found.created_time_ms}-{tokens.decode_etag(found.etag).creation_index}"
    target = (cluster.cluster_id, made, mailbox_id)
    if not account.state.choose(target):
        account.state.begin(target, await _of_earlier_release(account))
    await _finish_last_run(account)
    await _look_for_missing(account, again)


async def _of_earlier_release(account: Account) -> list[Done]:
    """Return the messages that version 0.3.0 or earlier imported and that are still in the
    account.
    """
    keys = account.state.earlier_keys()
    return [
        Done(keys[it.id], it.id, it.memberships[0].mailbox_id, b"", it.size_bytes, (), False)
        for it in (await account.messages(keys)).values()
    ]


async def _finish_last_run(account: Account) -> None:
    """Determine whether the last request of an interrupted run was committed, and record that."""
    request_id, sent = account.state.unanswered()
    if not sent:
        return
    try:
        done = await account.client.wait_committed(account.name, request_id)
    except errors.RequestIdTooOldError:
        done = True  # The outcome is unknown, so search the mailbox.
    account.state.answered(sent, await _find(account, sent) if done else [])


async def _find(account: Account, sent: list[Done]) -> list[tuple[str, int]]:
    """Return the IDs and UIDs of a batch of appended messages, or [] if it was not stored.

    The batch is recognized as consecutive messages with the expected sizes, at or above the
    expected UID.
    """
    mailbox_id = sent[0].mailbox_id
    sizes = [each.size_bytes for each in sent]
    last: list[tuple[int, str, int]] = []
    newest_first = account.client.iter_messages(
        account.name, mailbox_id, order=MessageOrder.UID_DESC, page_size=PAGE_SIZE
    )
    with contextlib.suppress(errors.MailboxNotFoundError):
        async for message in newest_first:
            uid = uid_in(message.memberships, mailbox_id)
            if uid < sent[0].uid:
                break
            last = [(message.size_bytes, message.id, uid), *last][: len(sizes)]
            if [each[0] for each in last] == sizes:
                return [each[1:] for each in last]
    return []


async def _look_for_missing(account: Account, again: bool) -> None:
    """Handle previously imported messages that are no longer in the account.

    They are imported again if their mailbox was deleted or `again` is set. Otherwise they are only
    reported.
    """
    mailboxes = {each.id for each in await account.client.list_mailboxes(account.name)}
    expunged = 0
    for page in account.state.unseen():
        there = await account.messages(each.message_id for each in page)
        with account.state.step():
            for each in page:
                if each.message_id in there:
                    continue
                if again or each.mailbox_id not in mailboxes:
                    account.state.forget(each.key)
                else:
                    expunged += 1
    if expunged:
        account.report.notes.append(
            f"previously imported messages no longer in the account: {expunged}; use --again "
            "to import them again"
        )
