"""Lists, creates, changes and deletes the accounts and team mailboxes of a caller's domains."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from mailraft.accounts import management, search
from mailraft.accounts.addresses.delimiter import use_delimiter
from mailraft.accounts.administration import passwords
from mailraft.accounts.administration.context import AdminContext, check_etag
from mailraft.accounts.administration.errors import (
    AuthorityLimitError,
    InvalidValueError,
    NameInUseError,
    attribute_errors,
)
from mailraft.accounts.administration.locks import hold_locks
from mailraft.accounts.administration.names import check_search_text, parse_new_name, reserve_name
from mailraft.accounts.administration.shares import build_policy
from mailraft.accounts.aliases.references import AliasChange
from mailraft.accounts.deletion import AccountDeletion
from mailraft.accounts.management import AccountLimits, CreatedAccount
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.shares import teams
from mailraft.accounts.shares.names import TEAM_ATTRIBUTE
from mailraft.client import errors
from mailraft.common.sizes import format_size
from mailraft.v1.account_pb2 import Account
from mailraft.wire.addresses import fold

QUOTA_MAX: Final = 2**53 - 1  # JSON parsers agree on integers up to this one (RFC 8259 section 6).
NEW_MEMBERS_MAX: Final = 100
# This attribute lets the retry of an interrupted creation recognize its own account.
CREATION_ATTRIBUTE: Final = "mailraft.creation"
_UNSPECIFIED: Final = AccountLimits()


async def list_accounts(
    context: AdminContext,
    text: str = "",
    *,
    kinds: search.Kinds = (search.USER, search.TEAM),
    domain: str | None = None,
    after: str = "",
    limit: int = 50,
) -> search.NamePage[Account]:
    """Return one page of the caller's accounts that match a search text."""
    check_search_text(text)
    domains = context.select_domains(domain)
    return await search.search_accounts(
        context.client, text, domains=domains, kinds=kinds, after=after, limit=limit
    )


async def get_account(context: AdminContext, account_id: str) -> Account:
    """Return one of the caller's accounts. Raises AccountNotFoundError."""
    return await context.find_account(account_id)


async def create_account(
    context: AdminContext,
    account_id: str,
    wanted: AccountLimits = _UNSPECIFIED,
    password: str | None = None,
    *,
    creation_id: str = "",
) -> CreatedAccount:
    """Create an account. A call with the same `creation_id` completes an interrupted one."""
    name = parse_new_name(context, account_id, is_alias=False)
    wanted = await _complete_quota(context, wanted)
    stored = "" if password is None else await passwords.hash_new_password(name, password)
    created = await _create(context, name, wanted, {}, creation_id)
    client = context.bind_client(created.account)
    # A retry must not undo a later change of the password.
    if stored and all(each.name for each in await client.list_passwords(name)):
        await client.set_password(name, stored)
    return created._replace(account=await context.find_account(name))


async def create_team(
    context: AdminContext,
    account_id: str,
    members: Sequence[str],
    wanted: AccountLimits = _UNSPECIFIED,
    *,
    creation_id: str = "",
) -> CreatedAccount:
    """Create a team mailbox. A call with the same `creation_id` completes an interrupted one."""
    name = parse_new_name(context, account_id, is_alias=False)
    wanted = await _complete_quota(context, wanted)
    if len(members) > NEW_MEMBERS_MAX:
        raise InvalidValueError(f"add at most {NEW_MEMBERS_MAX} members at a time", "members")
    with attribute_errors("members"), use_delimiter(context.delimiter):
        grantees = await teams.resolve_members(context.client, name, members, build_policy(context))
        created = await _create(context, name, wanted, {TEAM_ATTRIBUTE: "true"}, creation_id)
        await teams.admit_members(context.client, name, created.account.incarnation, grantees)
    return created._replace(account=await context.find_account(name))


async def _create(
    context: AdminContext,
    name: str,
    wanted: AccountLimits,
    attributes: dict[str, str],
    creation_id: str,
) -> CreatedAccount:
    if creation_id:
        attributes = attributes | {CREATION_ATTRIBUTE: creation_id}
        existing = await read_account(context.client, name)
        if existing is not None and existing.attributes.get(CREATION_ATTRIBUTE) == creation_id:
            return CreatedAccount(await context.find_changeable_account(name), [])
    async with reserve_name(context, name, is_alias=False) as names:
        try:
            return await management.create_account(
                context.client, name, wanted, attributes=attributes, names=names
            )
        except errors.AccountExistsError:
            raise NameInUseError(f"{name} already exists", "id") from None


async def update_account(
    context: AdminContext,
    account_id: str,
    wanted: AccountLimits = _UNSPECIFIED,
    *,
    disabled: bool | None = None,
    etag: str = "",
) -> Account:
    """Change the specified values. The gateways close the connections of a disabled account."""
    found = await context.find_changeable_account(account_id)
    name = found.account_id
    context = context.for_incarnation(name, found.incarnation)
    async with hold_locks(context, fold(name)):
        account = await context.find_account(name)
        check_etag(account.etag, etag)
        # A form sends back a quota that an admin with a higher limit may have set.
        if wanted.max_bytes == account.quota.max_bytes:
            wanted = replace(wanted, max_bytes=None)
        _check_quota(context, wanted)
        if wanted != _UNSPECIFIED:
            await management.update_limits(context.client, name, wanted)
        if disabled is not None:
            await management.set_disabled(context.client, name, disabled=disabled)
        return await context.find_account(name)


async def delete_account(
    context: AdminContext, account_id: str, *, etag: str = ""
) -> list[AliasChange]:
    """Delete an account with its mail, and return the changes to the caller's aliases.

    The account is also removed from the aliases of other domains, whose mail would bounce.
    """
    account = await context.find_changeable_account(account_id)
    check_etag(account.etag, etag)
    name = account.account_id
    context = context.for_incarnation(name, account.incarnation)
    with use_delimiter(context.delimiter):
        deletion = await AccountDeletion.plan(context.client, name, context.policy.domains)
    async with hold_locks(context, fold(name)):
        account = await context.find_changeable_account(name)
        check_etag(account.etag, etag)
        await replace(deletion, account=account).run(context.client)
    return [each for each in deletion.alias_changes if context.can_see(each.holder.name)]


async def _complete_quota(context: AdminContext, wanted: AccountLimits) -> AccountLimits:
    """Fill in the cluster's default quota, reduced to the largest one that the caller may set."""
    _check_quota(context, wanted)
    defaults = (await context.client.cluster_map()).policy
    if wanted.max_bytes is None:
        bounds = (defaults.default_max_bytes, context.authority.max_quota_bytes)
        wanted = replace(wanted, max_bytes=min(filter(None, bounds), default=0))
    if wanted.max_messages is None:
        wanted = replace(wanted, max_messages=defaults.default_max_messages)
    return wanted


def _check_quota(context: AdminContext, wanted: AccountLimits) -> None:
    for field, value in (("max_bytes", wanted.max_bytes), ("max_messages", wanted.max_messages)):
        if value is not None and not 0 <= value <= QUOTA_MAX:
            raise InvalidValueError(f"the quota must be from 0 to {QUOTA_MAX}", field)
    largest = context.authority.max_quota_bytes
    if largest is not None and wanted.max_bytes is not None and not 0 < wanted.max_bytes <= largest:
        raise AuthorityLimitError(
            f"the quota must be at most {format_size(largest)}, and cannot be unlimited",
            "max_bytes",
        )
