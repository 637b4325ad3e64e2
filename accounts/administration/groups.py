"""Lists, creates and deletes the groups of a caller's domains, and changes their members."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from mailraft.accounts import search
from mailraft.accounts.addresses.typed import find_host_name_problem
from mailraft.accounts.administration.accounts import CREATION_ATTRIBUTE
from mailraft.accounts.administration.context import AdminContext, is_storable
from mailraft.accounts.administration.domain_limits import admit_group
from mailraft.accounts.administration.errors import (
    AuthorityLimitError,
    InvalidValueError,
    NameInUseError,
    NotPermittedError,
)
from mailraft.accounts.administration.names import check_search_text
from mailraft.accounts.administration.sender_effects import (
    SenderChange,
    report_stranded_mail,
)
from mailraft.accounts.administration.shares import build_policy, provide_members
from mailraft.accounts.shares import groups, names, reports
from mailraft.accounts.shares.grantees import find_grantee_account, read_group
from mailraft.accounts.shares.pointers import CONCURRENT_ACCOUNTS_MAX
from mailraft.accounts.shares.records import read_records
from mailraft.client import Consistency, errors
from mailraft.common.concurrency import run_concurrently
from mailraft.v1.account_pb2 import Account
from mailraft.wire import limits, name_search
from mailraft.wire.addresses import fold

# Groups count against no other limit of a domain admin. Concurrent creations can exceed this one.
DELEGATED_GROUPS_MAX = 10_000


class GroupChange(NamedTuple):
    """A group, and the account ids of the users who have joined or left it."""

    group: Account
    members: list[str]


class GroupMembers(NamedTuple):
    """The account ids of the members in the caller's domains, and the number of the others."""

    visible: list[str]
    hidden: int


def build_account_id(name: str) -> str:
    """Return the id of a group's account, under which the changes of the group are audited."""
    return names.GROUP_ACCOUNT_PREFIX + fold(name.removeprefix(names.COMMAND_GROUP_PREFIX))


def get_name(group: Account) -> str:
    """Return the name by which people know a group."""
    return names.to_grantee(group).name


async def list_groups(
    context: AdminContext,
    text: str = "",
    *,
    domain: str | None = None,
    after: str = "",
    limit: int = 50,
) -> search.NamePage[Account]:
    """Return one page of the caller's groups that match a search text."""
    check_search_text(text)
    domains = context.select_domains(domain)
    try:
        return await search.search_accounts(
            context.client, text, domains=domains, kinds=[search.GROUP], after=after, limit=limit
        )
    except errors.BadFieldError as error:
        if "kinds" not in error.fields:
            raise
    # A node of 0.6.0 has no index of groups.
    found = [
        each
        for each in await groups.list_groups(context.client)
        if domains is None or name_search.get_domain(each.account_id) in domains
    ]
    matches = [
        each
        for each in found
        if each.account_id > after
        and name_search.fold_text(text) in name_search.get_searched_text(each.account_id)
    ]
    next_after = matches[limit - 1].account_id if len(matches) > limit else ""
    return search.NamePage(matches[:limit], next_after, len(found))


async def get_group(context: AdminContext, name: str) -> Account:
    """Return a group. Raises the same NotFoundError for a missing one and for a foreign one."""
    if context.is_operator:
        return await groups.get_group(context.client, name)
    name = name.removeprefix(names.COMMAND_GROUP_PREFIX)
    if is_storable(name, limits.ACCOUNT_ID_MAX_BYTES) and context.authority.covers(name):
        group = await read_group(context.client, name)
        # During a rename, the new name leads to the group in its former domain.
        if group is not None and context.authority.covers(get_name(group)):
            return group
    raise errors.NotFoundError(f"there is no group {name!r}")


async def list_members(context: AdminContext, group: Account) -> GroupMembers:
    """Return the members of a group that `get_group` or `list_groups` has returned."""
    members = await groups.list_members(context.client, names.to_grantee(group))
    visible = [each.name for each in members if context.can_see(each.name)]
    return GroupMembers(visible, len(members) - len(visible))


async def list_rights(context: AdminContext, group: Account) -> list[reports.GrantDescription]:
    """Return what the accounts of the caller's domains share with a group."""
    return [each for each in await _read_rights(context, group) if context.can_see(each.owner)]


async def create_group(
    context: AdminContext,
    name: str,
    members: Sequence[str] = (),
    *,
    external: bool = False,
    creation_id: str = "",
    dry_run: bool = False,
) -> GroupChange:
    """Create a group. The login back ends decide who is in an external one.

    A call with the same `creation_id` completes an interrupted one.
    """
    name = name.removeprefix(names.COMMAND_GROUP_PREFIX)
    if not (context.is_operator or is_storable(name, limits.ACCOUNT_ID_MAX_BYTES)):
        raise InvalidValueError(f"{name!r} is not a valid group name", "name")
    if not context.authority.covers(name):
        domains = ", ".join(f"@{each}" for each in context.authority.domains or ()) or "none"
        raise NotPermittedError(f"the name must end in one of your domains: {domains}", "name")
    _check_spelling(context, name)
    existing = await read_group(context.client, name) if creation_id else None
    if existing is not None and existing.attributes.get(CREATION_ATTRIBUTE) == creation_id:
        context = context.for_incarnation(existing.account_id, existing.incarnation)
        return await add_members(context, name, members)
    is_limited = not context.authority.is_global
    if is_limited and (await list_groups(context, limit=1)).total >= DELEGATED_GROUPS_MAX:
        raise AuthorityLimitError(f"your domains have {DELEGATED_GROUPS_MAX:,} groups already")
    create = partial(
        groups.create_group,
        context.client,
        name,
        policy=build_policy(context),
        external=external,
        attributes={CREATION_ATTRIBUTE: creation_id} if creation_id else None,
    )
    try:
        with context.attribute_errors("name"):
            await create((), dry_run=True)
        with context.attribute_errors("members"):
            owner_id = names.GROUP_ACCOUNT_PREFIX + name
            members = await provide_members(context, owner_id, members, dry_run=dry_run)
            async with admit_group(context, name, dry_run=dry_run):
                return GroupChange(*await create(members, dry_run=dry_run))
    except errors.AccountExistsError:
        if context.is_operator:
            raise
        raise NameInUseError(f"the group {name} already exists", "name") from None


async def add_members(
    context: AdminContext, name: str, members: Sequence[str], *, dry_run: bool = False
) -> GroupChange:
    """Add users to a local group. Users who are already members remain so."""
    group = await get_group(context, name)
    context.check_not_suspended(group.account_id)
    await _check_owners(context, group)
    with context.attribute_errors("members"):
        members = await provide_members(context, group.account_id, members, dry_run=dry_run)
        added = await groups.add_members(
            context.client, group, members, build_policy(context), dry_run=dry_run
        )
    return GroupChange(group, added)


async def remove_members(
    context: AdminContext, name: str, members: Sequence[str], *, dry_run: bool = False
) -> GroupChange:
    """Remove users from a group. The result names those who were members."""
    group = await get_group(context, name)
    context.check_not_suspended(group.account_id)
    with context.attribute_errors("members"):
        if not context.authority.is_global:
            for each in members:
                await _check_visible(context, group, each)
        removed = await groups.remove_members(
            context.client, group, members, build_policy(context), dry_run=dry_run
        )
    if removed:
        change = SenderChange(owner_id=group.account_id, grantees=removed)
        await report_stranded_mail(context, change)
    return GroupChange(group, removed)


async def delete_group(context: AdminContext, name: str, *, dry_run: bool = False) -> GroupChange:
    """Delete a group, which ends all its rights, and return its former members."""
    group = await get_group(context, name)
    context.check_not_suspended(group.account_id)
    members = await list_members(context, group)
    if not dry_run:
        await groups.delete_group(context.client, group)
    return GroupChange(group, members.visible)


def _check_spelling(context: AdminContext, name: str) -> None:
    # The name of a directory's group can contain spaces, unlike that of an account.
    local_part, at, domain = name.partition("@")
    if not name.isprintable() or local_part != local_part.strip():
        text = "the name must not contain invisible characters, or begin or end with a space"
        context.refuse_or_warn(InvalidValueError(text, "name"))
    elif at and (problem := find_host_name_problem(domain)):
        text = f"{domain!r} is not a valid domain: {problem}"
        context.refuse_or_warn(InvalidValueError(text, "name"))


async def _check_visible(context: AdminContext, group: Account, member: str) -> None:
    named = names.parse_identifier(member)
    user = await find_grantee_account(context.client, named, group.account_id, context.domain_table)
    if not context.can_see(member) or user is None or not context.can_see(user.account_id):
        raise InvalidValueError(f"there is no user {member!r} in your domains", "members")


async def _check_owners(context: AdminContext, group: Account) -> None:
    """Refuse a new member who would gain rights that the caller could not grant directly."""
    if context.manages_admins:
        return
    for owner in {each.owner for each in await _read_rights(context, group)}:
        try:
            await context.find_changeable_account(owner, allow_own=True)
        except errors.AccountNotFoundError, NotPermittedError:
            raise NotPermittedError(
                "this group has rights in an admin's account or in another domain, so only an "
                "admin of all domains can add members, and not with a token",
                "members",
            ) from None


async def _read_rights(context: AdminContext, group: Account) -> list[reports.GrantDescription]:
    client = context.bind_client(group)
    grantee = names.to_grantee(group)

    async def describe(owner_id: str) -> list[reports.GrantDescription]:
        try:
            grants = await client.list_rights(owner_id, consistency=Consistency.LINEARIZABLE)
            own = [each for each in grants if each.grantee == grantee]
            return await reports.describe_grants(client, owner_id, own)
        except errors.AccountNotFoundError:
            return []

    records = await read_records(client, group.account_id)
    reads = (partial(describe, each) for each in records.pointers)
    return sorted(chain.from_iterable(await run_concurrently(reads, CONCURRENT_ACCOUNTS_MAX)))
