"""Describes what is lost with an account, an alias or a group, as far as the caller may know it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Container, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Final, Literal, NamedTuple

from mailraft.accounts.addresses.directory import DirectoryEntry, forwarding_targets
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.sender_effects import (
    SenderChange,
    describe_stranded_mail,
)
from mailraft.accounts.aliases.changes import AliasChange
from mailraft.accounts.aliases.references import AliasReferences
from mailraft.accounts.logins.web_documents import is_admin
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.accounts.shares import groups, names, reports
from mailraft.accounts.shares.pointers import CONCURRENT_ACCOUNTS_MAX
from mailraft.accounts.shares.records import read_records
from mailraft.client import Consistency, errors
from mailraft.common.concurrency import run_concurrently
from mailraft.common.sizes import format_size
from mailraft.v1.account_pb2 import Account

# A page must open, and an alias must be deletable, while an unrelated shard is down.
READ_TIMEOUT_S: Final = 10.0

EffectKind = Literal[
    "mail",
    "queued_mail",
    "mailbox",
    "alias_deleted",
    "alias_changed",
    "forwarding",
    "recipient",
    "broken_target",
    "share_given",
    "share_received",
    "membership",
    "team_without_members",
    "script",
    "admin",
    "unchecked",
]


class DeletionEffect(NamedTuple):
    """One consequence of a deletion. `name` is the affected object, or is empty."""

    kind: EffectKind
    name: str
    description: str


def describe_mail(account: Account, queued_mails: int) -> list[DeletionEffect]:
    """Describe the stored and the queued mail of an account."""
    effects = []
    if count := account.usage.messages:
        text = f"all mail is deleted (messages: {count}, size: {format_size(account.usage.bytes)})"
        effects.append(DeletionEffect("mail", "", text))
    if queued_mails:
        text = f"the outgoing mail in the queue is discarded (messages: {queued_mails})"
        effects.append(DeletionEffect("queued_mail", "", text))
    return effects


def describe_alias_changes(changes: Iterable[AliasChange]) -> list[DeletionEffect]:
    """Describe changes to aliases and forwarding addresses. Deleted aliases come first."""
    effects = []
    for each in sorted(changes, key=lambda each: not each.deletes_alias):
        name = each.holder.name
        lost = ", ".join(sorted(set(each.holder.targets) - set(each.targets)))
        if each.deletes_alias:
            text = f"the alias {name} is deleted, because it has no target left"
            effects.append(DeletionEffect("alias_deleted", name, text))
        elif each.holder.is_account:
            text = f"the account {name} no longer forwards its mail to {lost}"
            effects.append(DeletionEffect("forwarding", name, text))
        else:
            text = f"the alias {name} no longer delivers to {lost}"
            effects.append(DeletionEffect("alias_changed", name, text))
    return effects


async def describe_account(context: AdminContext, account: Account) -> list[DeletionEffect]:
    """Describe the settings and rights that go with a user, a team mailbox or a group."""
    effects = [
        DeletionEffect("recipient", each, f"mail is no longer forwarded to {each}")
        for each in forwarding_targets(account)
    ]
    if account.grants:
        effects += await _tolerate_failure("given shares", _describe_given(context, account))
    if account.documents:
        effects += await _tolerate_failure("received shares", _describe_received(context, account))
        effects += await _tolerate_failure("scripts", _describe_documents(context, account))
    if account.grants or account.documents or forwarding_targets(account):
        effects += await _describe_queue(context, SenderChange.for_deletion(account))
    return effects


async def describe_alias(context: AdminContext, alias: DirectoryEntry) -> list[DeletionEffect]:
    """Describe who no longer receives mail when an alias is deleted."""
    effects = [
        DeletionEffect("recipient", each, f"mail for {alias.name} no longer reaches {each}")
        for each in alias.targets
    ]
    queued = await _describe_queue(context, SenderChange.for_removal(alias))
    return await describe_referrers(context, alias.name) + queued + effects


async def describe_referrers(context: AdminContext, alias_name: str) -> list[DeletionEffect]:
    """Describe the targets that name a deleted alias. They remain for whatever replaces it."""

    async def describe() -> list[DeletionEffect]:
        references = await AliasReferences.load_for_name(
            context.client, alias_name, context.domain_table
        )
        found = await references.find_for_deleted(DirectoryEntry(alias_name, is_account=False))
        return [
            DeletionEffect(
                "broken_target",
                holder.name,
                f"mail for {holder.name} still goes to {target}, and will reach the next owner of "
                "that address; remove the target unless you replace the alias",
            )
            for holder, target, _ in found
            if context.can_see(holder.name)
        ]

    return await _tolerate_failure("other aliases", describe())


async def describe_mailboxes(
    context: AdminContext, account_id: str, messages_by_path: Mapping[str, int]
) -> list[DeletionEffect]:
    """Describe the subfolders and the shares that go with a mailbox, whose path comes first."""
    effects = [
        DeletionEffect("mailbox", path, f"the subfolder {path} is deleted (messages: {count})")
        for path, count in list(messages_by_path.items())[1:]
    ]
    account = await context.find_account(account_id)
    if account.grants:
        given = _describe_given(context, account, messages_by_path)
        effects += await _tolerate_failure("given shares", given)
    return effects


async def _tolerate_failure(
    subject: str, reading: Awaitable[list[DeletionEffect]]
) -> list[DeletionEffect]:
    """Report what could not be read, because that must neither look harmless nor block anything."""
    try:
        return await asyncio.wait_for(reading, READ_TIMEOUT_S)
    except errors.PermissionDeniedError:
        cause = "this certificate may not read them"
    except errors.UnavailableError, errors.TimedOutError, errors.OverloadedError, TimeoutError:
        cause = "a part of the cluster did not respond"
    return [DeletionEffect("unchecked", "", f"the {subject} were not checked, because {cause}")]


async def _describe_queue(context: AdminContext, change: SenderChange) -> list[DeletionEffect]:
    found = await describe_stranded_mail(context, change)
    effects = [DeletionEffect("queued_mail", "", each) for each in found.failing]
    return effects + [DeletionEffect("unchecked", "", each) for each in found.unchecked]


async def _describe_documents(context: AdminContext, account: Account) -> list[DeletionEffect]:
    effects = [
        DeletionEffect("script", each.name, f"the Sieve script {each.name} is deleted")
        for each in await AccountScripts(context.client, account.account_id).list()
    ]
    if await is_admin(context.client, account.account_id):
        effects.append(DeletionEffect("admin", "", "the account's admin rights end"))
    return effects


async def _describe_given(
    context: AdminContext, account: Account, paths: Container[str] | None = None
) -> list[DeletionEffect]:
    effects = []
    for each in await reports.list_given(context.client, account.account_id):
        if paths is not None and each.mailbox not in paths:
            continue
        name = (
            each.grantee if each.grantee == names.ANYONE or _can_see(context, each.grantee) else ""
        )
        grantee = name or "somebody in another domain"
        if names.is_group_account(account.account_id):
            effects.append(DeletionEffect("membership", name, f"the membership of {grantee} ends"))
        else:
            text = f"the share of {each.mailbox or 'the whole account'} with {grantee} ends"
            effects.append(DeletionEffect("share_given", name, text))
    return effects


async def _describe_received(context: AdminContext, account: Account) -> list[DeletionEffect]:
    records = await read_records(context.client, account.account_id)
    reads = (
        partial(_describe_owner, context, account, each)
        for each in records.pointers
        if _can_see(context, each)
    )
    return sorted(set(chain.from_iterable(await run_concurrently(reads, CONCURRENT_ACCOUNTS_MAX))))


async def _describe_owner(
    context: AdminContext, account: Account, owner_id: str
) -> list[DeletionEffect]:
    """Describe the rights of an account in one other account or group."""
    client = context.client
    grantee = names.to_grantee(account)
    try:
        grants = await client.list_rights(owner_id, grantee=grantee, consistency=Consistency.LEASE)
        if not any(each.grantee == grantee for each in grants):
            return []
        if not names.is_group_account(owner_id):
            effect = DeletionEffect("share_received", owner_id, f"the access to {owner_id} ends")
            return [effect, *await _describe_teams(context, account, [owner_id])]
        group = names.to_grantee(await client.get_account(owner_id))
        text = f"the membership of the group {group.name} ends"
        effects = [DeletionEffect("membership", group.name, text)]
        if await groups.list_members(client, group) == [grantee]:
            records = await read_records(client, owner_id)
            effects += await _describe_teams(context, account, list(records.pointers))
    except errors.AccountNotFoundError:
        return []
    return effects


async def _describe_teams(
    context: AdminContext, account: Account, owner_ids: Sequence[str]
) -> list[DeletionEffect]:
    """Describe those of the owners that are team mailboxes which only this account can use."""
    leaver = names.format_identifier(names.to_grantee(account))
    effects = []
    for name in filter(context.can_see, owner_ids):
        team = await read_account(context.client, name)
        if team is None or names.TEAM_ATTRIBUTE not in team.attributes:
            continue
        users: set[str] = set()
        for each in await reports.list_given(context.client, name):
            is_group = each.grantee.startswith(names.COMMAND_GROUP_PREFIX)
            if not each.mailbox and "r" in each.rights:
                users.update(
                    each.members if is_group and each.grantee != leaver else [each.grantee]
                )
        if users == {leaver}:
            text = f"the team mailbox {name} has no member left, but still receives mail"
            effects.append(DeletionEffect("team_without_members", name, text))
    return effects


def _can_see(context: AdminContext, name: str) -> bool:
    """Return whether the caller may know about a user or a group."""
    return context.can_see(name.removeprefix(names.GROUP_ACCOUNT_PREFIX))
