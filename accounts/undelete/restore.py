"""Carries out an undelete.

Messages are restored oldest first, and a restored message is no longer expunged. An undelete that
was interrupted therefore continues in the right order when it is planned and run again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

from mailraft.accounts.shares.private_mailboxes import create_private_mailbox
from mailraft.accounts.undelete.plan import PlannedMessage, UndeletePlan
from mailraft.accounts.undelete.tree import MailboxPath, RecoverableTree
from mailraft.client import AsyncClient, MailboxRole
from mailraft.common.progress import ProgressBar
from mailraft.v1 import mailbox_pb2, message_service_pb2
from mailraft.wire import errors

# The size of one write is limited so that the user's own writes can run between them.
BATCH_SIZE: Final = 250


async def run_undelete(client: AsyncClient, plan: UndeletePlan, bar: ProgressBar) -> list[str]:
    """Create the mailboxes of a plan, restore its messages, and return the ids of those restored.

    A message is left out if it has expired or has been restored since the plan was made.
    """
    account_id = plan.account.account_id
    client = client.for_incarnation(account_id, plan.account.incarnation)
    mailbox_ids = dict(plan.existing)
    for path, properties in plan.missing.items():
        parent_id = mailbox_ids[path[:-1]] if path[:-1] else ""
        mailbox_ids[path] = await _create_mailbox(client, account_id, path, parent_id, properties)
    restored: list[str] = []
    for batch in _split_into_batches(plan.messages):
        targets = [mailbox_ids[path] for path in batch[0].destinations if batch[0].is_redirected]
        reply = await client.undelete_messages(
            account_id,
            [each.id for each in batch],
            to=targets[0] if targets else None,
            ignore_quota=plan.ignores_quota,
        )
        ids = [each.id for each in reply.messages]
        for target in targets[1:] if ids else ():
            await client.copy_messages(account_id, ids, target)
        restored += ids
        bar.advance(len(batch))
    return restored


async def undelete_without_plan(
    client: AsyncClient, account_id: str, mailbox: str, since_ms: int, *, dry_run: bool
) -> tuple[list[str], bool]:
    """Undelete through servers older than 0.6.0, which cannot list expunged messages.

    Messages of deleted mailboxes go to the INBOX. Returns the ids of the messages, and whether a
    dry run has left out further ones.
    """
    selected = [""]
    if mailbox:
        tree = RecoverableTree(await client.list_mailboxes(account_id), ())
        selected = sorted(tree.select(mailbox, since_ms))
    ids: dict[str, None] = {}
    has_more = False
    for mailbox_id in selected:
        selector = message_service_pb2.ExpungedSince(mailbox_id=mailbox_id, from_ms=since_ms)
        while True:
            reply = await client.undelete_messages(account_id, selector, validate_only=dry_run)
            ids |= dict.fromkeys(each.id for each in reply.messages)
            if dry_run or not reply.more or not reply.messages:
                break
        has_more |= reply.more
    return list(ids), has_more


async def _create_mailbox(
    client: AsyncClient,
    account_id: str,
    path: MailboxPath,
    parent_id: str,
    properties: mailbox_pb2.Mailbox,
) -> str:
    async def create(role: MailboxRole) -> mailbox_pb2.Mailbox:
        return await create_private_mailbox(
            client,
            account_id,
            path[-1],
            parent_id=parent_id,
            role=role,
            subscribed=properties.subscribed,
            sort_order=properties.sort_order,
            attributes=properties.attributes,
        )

    try:
        try:
            created = await create(MailboxRole(properties.role))
        except errors.MailboxRoleExistsError:  # Another mailbox has taken over the special use.
            created = await create(MailboxRole.NONE)
    except errors.MailboxExistsError:  # The user or a filter has created it in the meantime.
        return (await client.get_mailbox_by_path(account_id, path)).id
    if properties.HasField("retention"):
        await client.update_mailbox(account_id, created.id, retention=properties.retention)
    return created.id


def _split_into_batches(messages: Sequence[PlannedMessage]) -> Iterator[list[PlannedMessage]]:
    """Yield runs of consecutive messages that one write can restore."""
    for _, group in groupby(messages, lambda each: each.is_redirected and each.destinations):
        run = list(group)
        for start in range(0, len(run), BATCH_SIZE):
            yield run[start : start + BATCH_SIZE]
