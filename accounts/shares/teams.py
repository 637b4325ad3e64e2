"""Admits members to team mailboxes, which are accounts that their members use in full."""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from contextlib import suppress

from mailraft.accounts.retry import write_once
from mailraft.accounts.shares.concurrent_changes import confirm_grants
from mailraft.accounts.shares.errors import InvalidGrantError
from mailraft.accounts.shares.grants import resolve_grantee, split_changes
from mailraft.accounts.shares.pointers import add_pointer
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.special_use import DEFAULT_MAILBOXES
from mailraft.client import AsyncClient, errors
from mailraft.v1 import common_pb2
from mailraft.v1.account_pb2 import Account
from mailraft.v1.rights_pb2 import Grant, RightsChange
from mailraft.wire.name_search import TEAM_ATTRIBUTE
from mailraft.wire.rights import LETTERS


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
    changes = [
        RightsChange(grant=Grant(grantee=each, rights=LETTERS, send_as=True)) for each in members
    ]
    for batch in split_changes(changes):
        await write_once(team.set_rights, account_id, batch)
    await confirm_grants(client, account_id, incarnation, changes)


async def describe_passwords(client: AsyncClient, account: Account) -> list[str]:
    """Return a warning if a team mailbox can be opened with a password, without a membership."""
    name = account.account_id
    with suppress(errors.PermissionDeniedError):  # A gateway's certificate may only list rights.
        if TEAM_ATTRIBUTE in account.attributes and await client.list_passwords(name):
            hint = f"see: mailraft account password {name} --list"
            return [f"anybody who knows a password of {name} can also read it; {hint}"]
    return []


def __getattr__(name: str) -> object:
    """Provide the names that 0.6.0 had here. They now depend on a package that imports this one."""
    if name in ("create_team", "CreatedTeam"):
        return getattr(importlib.import_module("mailraft.accounts.administration.released"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
