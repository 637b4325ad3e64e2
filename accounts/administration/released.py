"""The functions that 0.6.0 offered in `accounts.management` and `accounts.shares.teams`.

They have no rules of their own: each calls this package with the authority of an operator.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from mailraft.accounts.administration import accounts, passwords
from mailraft.accounts.administration.accounts import CreatedAccount
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.administration.quotas import AccountLimits
from mailraft.accounts.listing import compute_used_percent, list_accounts
from mailraft.accounts.shares import teams
from mailraft.accounts.shares.names import format_identifier
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import AsyncClient
from mailraft.v1.account_pb2 import Account

__all__ = [
    "AccountLimits",
    "CreatedAccount",
    "UpdatedAccount",
    "compute_used_percent",
    "create_account",
    "ensure_account",
    "list_accounts",
    "set_disabled",
    "update_limits",
]


class UpdatedAccount(NamedTuple):
    """An account before and after a change of its limits."""

    before: Account
    after: Account


class CreatedTeam(NamedTuple):
    """The identifiers of a new team's members, and the warnings about its name."""

    members: list[str]
    warnings: list[str]


async def create_team(
    client: AsyncClient,
    account_id: str,
    members: Sequence[str],
    policy: SharingPolicy,
    *,
    max_bytes: int | None = None,
    dry_run: bool = False,
) -> CreatedTeam:
    """Create a team mailbox, or add the members to an existing one."""
    context = AdminContext.for_operator(client, policy=policy)
    limits = AccountLimits(max_bytes)
    team = await accounts.create_team(
        context, account_id, members, limits, may_exist=True, dry_run=dry_run
    )
    grantees = await teams.resolve_members(client, account_id, members, policy)
    return CreatedTeam(list(map(format_identifier, grantees)), team.warnings)


async def create_account(
    client: AsyncClient,
    account_id: str,
    account_limits: AccountLimits | None = None,
    *,
    password_hash: str = "",
    attributes: Mapping[str, str] | None = None,
    names: NewNameCheck | None = None,
    dry_run: bool = False,
) -> CreatedAccount:
    """Create an account. Raises AccountExistsError if the name is in use."""
    context = AdminContext.for_operator(client)
    wanted = account_limits or AccountLimits()
    created = await accounts.create_account(
        context, account_id, wanted, attributes=attributes, names=names, dry_run=dry_run
    )
    if password_hash and not dry_run:
        await passwords.store_hash(context, created.account, password_hash)
    return created


async def ensure_account(
    client: AsyncClient, account_id: str, names: NewNameCheck, *, dry_run: bool = False
) -> list[str]:
    """Create an account unless its name is in use, and return the warnings about a new name."""
    context = AdminContext.for_operator(client)
    return await accounts.ensure_account(context, account_id, names, dry_run=dry_run)


async def update_limits(
    client: AsyncClient, account_id: str, wanted: AccountLimits, *, dry_run: bool = False
) -> UpdatedAccount:
    """Change the specified limits of an account."""
    context = AdminContext.for_operator(client)
    before = await context.find_account(account_id)
    after = await accounts.update_account(context, account_id, wanted, dry_run=dry_run)
    return UpdatedAccount(before, after)


async def set_disabled(
    client: AsyncClient, account_id: str, *, disabled: bool, dry_run: bool = False
) -> bool:
    """Reject or allow all logins of an account, and return whether that is a change."""
    context = AdminContext.for_operator(client)
    before = await context.find_account(account_id)
    await accounts.update_account(context, account_id, disabled=disabled, dry_run=dry_run)
    return before.disabled != disabled
