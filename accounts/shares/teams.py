"""Creates team mailboxes, which are accounts without a password that their members use in full."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from mailraft.accounts.dry_run import check_new_account
from mailraft.accounts.new_names import NewNameCheck
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares import names
from mailraft.accounts.shares.errors import InvalidGrantError
from mailraft.accounts.shares.grants import require_sharing, resolve_grantee, split_changes
from mailraft.accounts.shares.pointers import add_pointer
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.special_use import DEFAULT_MAILBOXES
from mailraft.client import AsyncClient, errors
from mailraft.v1 import common_pb2
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire.rights import LETTERS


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
    """Create a team mailbox, or add the members to an existing one.

    Raises SharingError, and AccountExistsError if an alias or a user's account has this name.
    """
    await require_sharing(client)
    if names.is_group_account(account_id):
        raise InvalidGrantError(f"the prefix {names.GROUP_ACCOUNT_PREFIX} is reserved for groups")
    team, warnings = await read_account(client, account_id), []
    # A mistyped name must not open a user's own mail to the members.
    if team is None or names.TEAM_ATTRIBUTE not in team.attributes:
        await check_new_account(client, account_id)
        team, warnings = None, await NewNameCheck(client).check_account(account_id)
    grantees = await resolve_members(client, account_id, members, policy)
    if not dry_run:
        team = team or await client.create_account(
            account_id, max_bytes=max_bytes, attributes={names.TEAM_ATTRIBUTE: "true"}
        )
        await admit_members(client, account_id, team.incarnation, grantees)
    return CreatedTeam([names.format_identifier(each) for each in grantees], warnings)


async def resolve_members(
    client: AsyncClient, account_id: str, members: Sequence[str], policy: SharingPolicy
) -> list[common_pb2.Grantee]:
    """Return the grantees for the members of a team that need not exist. Raises SharingError."""
    grantees = [await resolve_grantee(client, each, account_id, policy) for each in members]
    for each in grantees:
        if each.kind == common_pb2.GRANTEE_KIND_ANYONE:
            raise InvalidGrantError("a member is a user or a group", "use: mailraft share grant")
        await add_pointer(client, each, account_id, "", dry_run=True)
    return grantees


async def admit_members(
    client: AsyncClient, account_id: str, incarnation: str, members: Sequence[common_pb2.Grantee]
) -> None:
    """Give members all rights in a team mailbox, and create the mailboxes of a new team."""
    team = client.for_incarnation(account_id, incarnation)
    # A team never logs in, which is when other accounts get these mailboxes.
    for role, name in () if await team.list_rights(account_id) else DEFAULT_MAILBOXES.items():
        with suppress(errors.AlreadyExistsError):
            await write_once(team.create_mailbox, account_id, name, role=role, subscribed=True)
    for each in members:
        await add_pointer(client, each, account_id, incarnation)
    for batch in split_changes([Grant(grantee=e, rights=LETTERS, send_as=True) for e in members]):
        await write_once(team.set_rights, account_id, batch)
