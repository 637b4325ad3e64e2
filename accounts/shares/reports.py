"""Answers who can use an account's mailboxes, and which mailboxes of others a user can use."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from mailraft.accounts.domains.table import Domains
from mailraft.accounts.listing import list_accounts
from mailraft.accounts.shares import names
from mailraft.accounts.shares.errors import UnknownGranteeError
from mailraft.accounts.shares.grantees import filter_current, find_named_account
from mailraft.accounts.shares.grants import AccessList, resolve_grantee
from mailraft.accounts.shares.groups import list_members
from mailraft.accounts.shares.pointers import CONCURRENT_ACCOUNTS_MAX
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.shares.received import ShareFinder
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.client.paths import build_paths
from mailraft.common.concurrency import run_concurrently
from mailraft.v1 import account_pb2, common_pb2
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire.addresses import have_same_domain


class GrantDescription(NamedTuple):
    """A grant with names instead of ids. `mailbox` is "" for the whole account."""

    owner: str
    mailbox: str
    grantee: str
    rights: str
    send_as: bool
    members: tuple[str, ...] = ()  # These are the members of a grantee that is a group.


async def get_named_account(
    client: AsyncClient, name: str, domains: Domains
) -> account_pb2.Account:
    """Return the account that has a name or an address. Raises AccountNotFoundError.

    Aliases are not followed, so that sharing `info` cannot open the mail of the alias's target.
    """
    if account := await find_named_account(client, name, domains):
        return account
    raise errors.AccountNotFoundError(f"there is no account {name}")


async def describe_grants(
    client: AsyncClient, owner_id: str, grants: Sequence[Grant]
) -> list[GrantDescription]:
    """Return the descriptions of some grants of one owner, sorted by mailbox and grantee."""
    paths = {"": ""}
    if any(each.mailbox_id for each in grants):
        paths |= build_paths(await client.list_mailboxes(owner_id, consistency=Consistency.LEASE))
    return sorted(
        GrantDescription(
            owner_id,
            paths[each.mailbox_id],
            names.format_identifier(each.grantee),
            each.rights,
            each.send_as,
        )
        for each in grants
        if each.mailbox_id in paths
    )


async def list_given(
    client: AsyncClient, owner_id: str, mailbox_id: str = ""
) -> list[GrantDescription]:
    """Return the effective grants of an account, or those that apply to one of its mailboxes."""
    stored = await client.list_rights(owner_id, mailbox_id, consistency=Consistency.LINEARIZABLE)
    grants, members = await filter_current(client, stored), {}
    for identifier, grantee in {
        names.format_identifier(e.grantee): e.grantee for e in grants
    }.items():
        if grantee.kind == common_pb2.GRANTEE_KIND_GROUP:
            members[identifier] = tuple(each.name for each in await list_members(client, grantee))
    return [
        each._replace(members=members.get(each.grantee, ()))
        for each in await describe_grants(client, owner_id, grants)
    ]


async def list_all(client: AsyncClient) -> list[GrantDescription]:
    """Return the effective grants of all accounts, which takes one read for each account."""

    async def describe(owner_id: str) -> list[GrantDescription]:
        try:
            return await list_given(client, owner_id)
        except errors.AccountNotFoundError:
            return []

    reads = (partial(describe, each.account_id) for each in await list_accounts(client))
    return sorted(chain.from_iterable(await run_concurrently(reads, CONCURRENT_ACCOUNTS_MAX)))


async def list_received(client: AsyncClient, user: account_pb2.Account) -> list[GrantDescription]:
    """Return the grants that apply to a user directly, through a group or through `anyone`."""
    shares = ShareFinder(client).for_user(user.account_id, user.incarnation)
    owners = await shares.list_owners(exact=True)
    own = [names.to_grantee(user), *(await shares.get_principal()).groups]

    async def describe(owner_id: str) -> list[GrantDescription]:
        grantees = list(own)
        if have_same_domain(owner_id, user.account_id):
            grantees.append(names.parse_identifier(names.ANYONE))
        try:
            grants = await client.list_rights(owner_id, consistency=Consistency.LINEARIZABLE)
        except errors.AccountNotFoundError:
            return []
        return await describe_grants(client, owner_id, [e for e in grants if e.grantee in grantees])

    reads = (partial(describe, each.owner_id) for each in owners)
    return sorted(chain.from_iterable(await run_concurrently(reads, CONCURRENT_ACCOUNTS_MAX)))


async def describe_other_access(
    client: AsyncClient, owner_id: str, mailbox_id: str, identifier: str, policy: SharingPolicy
) -> list[str]:
    """Return a warning for each group through which a user has rights despite a revocation."""
    try:
        user = await resolve_grantee(client, identifier, owner_id, policy)
        grants = await list_given(client, owner_id, mailbox_id)
    except UnknownGranteeError:
        return []
    except errors.MailraftError as error:
        return [f"the rights of groups were not checked: {error}"]
    if user.kind != common_pb2.GRANTEE_KIND_ACCOUNT:
        return []
    is_in_domain = have_same_domain(owner_id, user.name)
    remaining = {
        each.grantee
        for each in grants
        if user.name in each.members or (each.grantee == names.ANYONE and is_in_domain)
    }
    return [f"{user.name} still has rights through {each}" for each in sorted(remaining)]


def describe_missing_rights(letters: str) -> list[str]:
    """Return a warning if some rights alone do not let the grantee find or open a mailbox."""
    if not letters or {"l", "r"} <= set(letters):
        return []
    effect = (
        "without r, the grantee cannot open the mailbox"
        if "l" in letters
        else "without l, the share is invisible to the grantee"
    )
    advice = "the usual values are read, write and full"
    return [f"the rights {letters} are letters of RFC 4314: {effect}; {advice}"]


async def describe_shared_subfolders(
    client: AsyncClient, owner: account_pb2.Account, mailbox_id: str, revoked: Sequence[Grant]
) -> list[str]:
    """Return a warning if the subfolders of a mailbox keep grants that it has lost itself."""
    acl = AccessList(client, owner.account_id, owner.incarnation, SharingPolicy())
    try:
        subfolders = set(await acl.list_subtree(mailbox_id)) - {mailbox_id}
        grants = await client.list_rights(owner.account_id, consistency=Consistency.LINEARIZABLE)
    except errors.MailraftError as error:
        return [f"the rights in subfolders were not checked: {error}"]
    grantees = [each.grantee for each in revoked]
    shared = subfolders & {each.mailbox_id for each in grants if each.grantee in grantees}
    if not shared:
        return []
    subject = "1 subfolder remains" if len(shared) == 1 else f"{len(shared):,} subfolders remain"
    return [f"{subject} shared; repeat the command with --subfolders"]
