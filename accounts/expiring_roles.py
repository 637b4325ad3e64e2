"""Keeps the cluster's ages for Trash and Junk away from mailboxes that may be personal.

The ages follow the special use, which is often inferred from a name. Only the names Trash and Junk
are certain enough to delete mail, so a mailbox with another name gets its use with an exemption.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from mailraft.accounts.expiry import set_expiry
from mailraft.accounts.retry import write_once
from mailraft.accounts.special_use import DEFAULT_MAILBOXES, suggest_role
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors, paths
from mailraft.common.concurrency import run_concurrently
from mailraft.v1.mailbox_pb2 import Mailbox, Retention
from mailraft.wire import expiry, limits

_CONCURRENT_READS: Final = 16


class UnusualMailbox(NamedTuple):
    """A mailbox that follows the cluster's age for Trash or Junk under another name."""

    account: str
    mailbox: str
    role: str
    messages: int


def can_expire(role: int) -> bool:
    """Return whether a cluster setting can give an age to the mailboxes with a role."""
    return role in expiry.SETTINGS


def is_guess(path: tuple[str, ...], role: int) -> bool:
    """Return whether a role can expire mail, and the path is not the default name for it."""
    if not can_expire(role):
        return False
    return paths.SEPARATOR.join(path).lower() != DEFAULT_MAILBOXES[MailboxRole(role)].lower()


async def assign_inferred_role(
    client: AsyncClient,
    account_id: str,
    mailbox: Mailbox,
    path: tuple[str, ...],
    role: MailboxRole,
    **changes: Any,
) -> Mailbox:
    """Give a mailbox a role that nobody has requested. Raises MailboxRoleExistsError."""
    update = partial(
        write_once, client.update_mailbox, account_id, mailbox.id, role=role, **changes
    )
    if is_guess(path, role) and not mailbox.retention.expunge_after_ms:
        retention = Retention(ignore_default=True)
        retention.MergeFrom(mailbox.retention)
        # A cluster without exemptions has no ages either, and setting one lists this mailbox.
        with suppress(errors.FeatureNotEnabledError):
            return await update(retention=retention)
    return await update()


def rename_ends_expiry(mailbox: Mailbox, new_path: tuple[str, ...]) -> bool:
    """Return whether a Trash or Junk gets a name that does not stand for its role."""
    return can_expire(mailbox.role) and suggest_role(new_path) != int(mailbox.role)


async def exempt_renamed(
    client: AsyncClient, account_id: str, mailbox: Mailbox, new_path: tuple[str, ...]
) -> None:
    """End the expiry of a renamed Trash or Junk, because users rename it to keep its mail."""
    if rename_ends_expiry(mailbox, new_path):
        with suppress(errors.FeatureNotEnabledError, errors.MailboxNotFoundError):
            await set_expiry(client, account_id, mailbox.id, 0)


async def release_role(client: AsyncClient, account_id: str, role: MailboxRole) -> None:
    """Take the role from a Trash or Junk that a rename has exempted, so that a new one gets it."""
    with suppress(errors.MailboxNotFoundError, errors.EtagMismatchError):
        holder = await client.get_mailbox(account_id, role, consistency=Consistency.LEASE)
        if not holder.retention.ignore_default:
            return
        mailboxes = await client.list_mailboxes(account_id, consistency=Consistency.LEASE)
        if rename_ends_expiry(holder, paths.split_paths(mailboxes).get(holder.id, ())):
            await write_once(
                client.update_mailbox,
                account_id,
                holder.id,
                role=MailboxRole.NONE,
                etag=holder.etag,
            )


async def find_unusual_mailboxes(
    client: AsyncClient, roles: Collection[int]
) -> list[UnusualMailbox]:
    """Return the mailboxes of all accounts that follow the age of a role under another name.

    Their role was either requested, or inferred by a release that made no exemptions.
    """
    found: list[UnusualMailbox] = []

    async def check(account_id: str) -> None:
        try:
            mailboxes = await client.list_mailboxes(account_id)
        except errors.AccountNotFoundError:
            return
        names = paths.split_paths(mailboxes)
        for each in mailboxes:
            has_own_rule = each.retention.expunge_after_ms or each.retention.ignore_default
            if each.role in roles and is_guess(names[each.id], each.role) and not has_own_rule:
                path = paths.SEPARATOR.join(names[each.id])
                role = DEFAULT_MAILBOXES[MailboxRole(each.role)]
                found.append(UnusualMailbox(account_id, path, role, each.total_messages))

    listing = client.list_accounts(page_size=limits.PAGE_SIZE_MAX)
    account_ids = [each.account_id async for each in listing if each.mailboxes > 1]
    await run_concurrently((partial(check, each) for each in account_ids), _CONCURRENT_READS)
    return sorted(found)
