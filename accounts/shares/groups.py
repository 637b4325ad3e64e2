"""Creates groups and changes their members.

A membership is a grant in the group's account, which has no mail. Like any other grant, it is
therefore audited, is bound to the member's incarnation, and follows renames and restores.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from mailraft.accounts.dry_run import check_new_account
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares import names
from mailraft.accounts.shares.concurrent_changes import confirm_grants
from mailraft.accounts.shares.errors import InvalidGrantError, UnknownGranteeError
from mailraft.accounts.shares.grantees import filter_current, is_valid_name, read_group
from mailraft.accounts.shares.grants import AccessList, require_sharing, resolve_grantee
from mailraft.accounts.shares.pointers import add_pointer, write_pointer
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.v1 import common_pb2
from mailraft.v1.account_pb2 import Account
from mailraft.v1.common_pb2 import Grantee, Principal
from mailraft.v1.rights_pb2 import Grant, RightsChange
from mailraft.wire import limits
from mailraft.wire.addresses import fold

_MEMBER_RIGHTS: Final = "l"
_NAME: Final = re.compile(r'[^@$:"]+(?:@[^@\s]+)?')


def is_external(group: Account) -> bool:
    """Return whether the login back ends decide who is in a group."""
    return names.EXTERNAL_GROUP_ATTRIBUTE in group.attributes


async def create_group(
    client: AsyncClient,
    name: str,
    members: Sequence[str],
    policy: SharingPolicy,
    *,
    external: bool = False,
    attributes: Mapping[str, str] | None = None,
    dry_run: bool = False,
) -> tuple[Account, list[str]]:
    """Create a group, and return it with its members. Raises SharingError or AccountExistsError."""
    account_id = names.GROUP_ACCOUNT_PREFIX + fold(name)
    if (
        not _NAME.fullmatch(name)
        or not is_valid_name(account_id)
        or names.is_anyone_account(account_id)
    ):
        raise InvalidGrantError(f"{name!r} is not a valid group name", "example: sales@example.org")
    await require_sharing(client)
    attributes = dict(attributes or {})
    if external:
        attributes[names.EXTERNAL_GROUP_ATTRIBUTE] = "true"
    group = Account(account_id=account_id, attributes=attributes)
    try:
        await check_new_account(client, account_id)
    except errors.AccountExistsError:
        raise errors.AccountExistsError(f"the group {name} already exists") from None
    added = await add_members(client, group, members, policy, dry_run=True)
    if not dry_run:
        group = await client.create_account(account_id, attributes=attributes)
        await add_members(client, group, members, policy)
    return group, added


async def get_group(client: AsyncClient, name: str) -> Account:
    """Return the account of a group. Raises UnknownGranteeError."""
    group = await read_group(client, name.removeprefix(names.COMMAND_GROUP_PREFIX))
    if group is None:
        raise UnknownGranteeError(f"there is no group {name!r}", "see: mailraft group list")
    return group


async def list_groups(client: AsyncClient) -> list[Account]:
    """Return the accounts of all groups, sorted by name."""
    groups = [
        each
        async for each in client.list_accounts(page_size=limits.PAGE_SIZE_MAX)
        if names.is_group_account(each.account_id) and not names.is_anyone_account(each.account_id)
    ]
    return sorted(groups, key=lambda each: each.account_id)


async def delete_group(client: AsyncClient, group: Account) -> None:
    """Delete a group. A later group with the same name has neither its rights nor its members."""
    members = await list_members(client, names.to_grantee(group))
    guarded = client.for_incarnation(group.account_id, group.incarnation)
    await guarded.delete_account(group.account_id, force=True)
    for member in members:
        await _wake_sessions(client, group, member)


async def list_members(client: AsyncClient, group: Grantee) -> list[Grantee]:
    """Return the members of a group, sorted by name. A deleted group has none."""
    if not group.incarnation:  # Only an application knows this group.
        return []
    account_id = names.get_holder_id(group)
    try:
        guarded = client.for_incarnation(account_id, group.incarnation)
        grants = await guarded.list_rights(account_id, consistency=Consistency.LEASE)
    except errors.AccountNotFoundError:
        return []
    members = (each.grantee for each in await filter_current(client, grants))
    return sorted(members, key=lambda each: each.name)


async def is_member(client: AsyncClient, user: Principal, group_id: str, incarnation: str) -> bool:
    """Return whether a user is in one incarnation of a group at present."""
    view = client.for_incarnation(group_id, incarnation).for_principal(user)
    try:
        return (await view.get_my_rights(group_id, consistency=Consistency.LEASE)).has_grants
    except errors.AccountNotFoundError, errors.AccountNotAllowedError:
        return False


async def add_members(
    client: AsyncClient,
    group: Account,
    members: Sequence[str],
    policy: SharingPolicy,
    *,
    dry_run: bool = False,
) -> list[str]:
    """Add users to a local group, and return their account ids. Raises SharingError."""
    if members and is_external(group):
        raise InvalidGrantError(
            "the members of an external group come from the login back ends", "add the user there"
        )
    grantees = [await resolve_grantee(client, each, group.account_id, policy) for each in members]
    for each in grantees:
        if each.kind != common_pb2.GRANTEE_KIND_ACCOUNT:
            raise InvalidGrantError("only users can be members of a group")
        await add_pointer(client, each, group.account_id, group.incarnation, dry_run=True)
    if not dry_run:
        for each in grantees:
            await join_group(client, group, each)
        written = [
            RightsChange(grant=Grant(grantee=each, rights=_MEMBER_RIGHTS)) for each in grantees
        ]
        await confirm_grants(client, group.account_id, group.incarnation, written)
    return [each.name for each in grantees]


async def remove_members(
    client: AsyncClient,
    group: Account,
    members: Sequence[str],
    policy: SharingPolicy,
    *,
    dry_run: bool = False,
) -> list[str]:
    """Remove users from a group, and return the account ids of those who were members."""
    preview = AccessList(client, group.account_id, group.incarnation, policy, dry_run=True)
    grantees = [grant.grantee for each in members for grant in await preview.revoke(each)]
    if not dry_run:
        # An access list also finds a membership that a rename moves during the removal.
        acl = AccessList(client, group.account_id, group.incarnation, policy)
        for member in dict.fromkeys(members):
            for grant in await acl.revoke(member):
                await _wake_sessions(client, group, grant.grantee)
    return [each.name for each in grantees]


async def join_group(client: AsyncClient, group: Account, member: Grantee) -> None:
    """Make a user a member of a group. Raises TooManyOwnersError."""
    await add_pointer(client, member, group.account_id, group.incarnation)
    await _set_membership(client, group, member, _MEMBER_RIGHTS)


async def leave_group(client: AsyncClient, group: Account, member: Grantee) -> None:
    """End a user's membership of a group."""
    await _set_membership(client, group, member, "")
    await _wake_sessions(client, group, member)


async def _set_membership(
    client: AsyncClient, group: Account, member: Grantee, rights: str
) -> None:
    guarded = client.for_incarnation(group.account_id, group.incarnation)
    grant = Grant(grantee=member, rights=rights)
    await write_once(guarded.set_rights, group.account_id, [grant])


async def _wake_sessions(client: AsyncClient, group: Account, member: Grantee) -> None:
    """Change a former member's own account, which idle sessions watch instead of the group."""
    # A session verifies its groups before it reveals anything, so this write may fail.
    with suppress(errors.MailraftError):
        await write_pointer(client, member, group.account_id, group.incarnation)
