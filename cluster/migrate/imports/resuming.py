"""Before an import reads: holds what earlier runs noted against what the account has."""

from __future__ import annotations

import contextlib

from mailraft.client import MessageOrder
from mailraft.cluster.migrate.imports.account import Account, uid_in
from mailraft.cluster.migrate.imports.state import PAGE_SIZE, Done
from mailraft.wire import errors, tokens


async def resume(account: Account, mailbox_id: str, *, again: bool) -> None:
    """mailbox_id: that all mail goes to, if any. again: what was expunged here shall come again."""
    cluster = await account.client.cluster_map()
    found = await account.client.get_account(account.name)
    made = f"{found.created_time_ms}-{tokens.decode_etag(found.etag).creation_index}"
    target = (cluster.cluster_id, made, mailbox_id)
    if not account.state.choose(target):
        account.state.begin(target, await _of_earlier_release(account))
    await _finish_last_run(account)
    await _look_for_missing(account, again)


async def _of_earlier_release(account: Account) -> list[Done]:
    """What release 0.3.0 or an earlier one imported, as far as this account has it."""
    keys = account.state.earlier_keys()
    return [
        Done(keys[it.id], it.id, it.memberships[0].mailbox_id, b"", it.size_bytes, (), False)
        for it in (await account.messages(keys)).values()
    ]


async def _finish_last_run(account: Account) -> None:
    """Finds out what became of the messages that were sent last, if their answer was lost."""
    request_id, sent = account.state.unanswered()
    if not sent:
        return
    try:
        done = await account.client.wait_committed(account.name, request_id)
    except errors.RequestIdTooOldError:
        done = True  # perhaps: it is looked for
    account.state.answered(sent, await _find(account, sent) if done else [])


async def _find(account: Account, sent: list[Done]) -> list[tuple[str, int]]:
    """Ids and UIDs of messages that went in together: they follow each other in their mailbox, at
    or above the UID that was expected.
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
    """Mail whose mailbox was deleted comes again with it. What was expunged is only told."""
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
            f"{expunged} imported before are no longer in the account: --again brings them"
        )
