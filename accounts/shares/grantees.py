"""Looks up the users and groups that grants name."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from mailraft.accounts.addresses.directory import canonicalize
from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.accounts.renaming.intents import get_domain, read_account
from mailraft.accounts.shares import names
from mailraft.accounts.shares.pointers import CONCURRENT_ACCOUNTS_MAX
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.common.concurrency import run_concurrently
from mailraft.v1 import account_pb2, common_pb2
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire import limits
from mailraft.wire.addresses import fold, has_control_characters


async def find_grantee_account(
    client: AsyncClient,
    named: common_pb2.Grantee,
    owner_id: str,
    domains: Domains,
    *,
    follow_aliases: bool = True,
) -> account_pb2.Account | None:
    """Return the account of the user or group that an owner means by a name, or None.

    A name without a domain is first looked up in the owner's domain.
    """
    if not is_valid_name(named.name):
        return None
    table = DomainTable.coerce(domains)
    local_domains = table.local_domains
    domain = "" if "@" in named.name else get_domain(owner_id)
    candidates = [f"{named.name}@{domain}", named.name] if domain else [named.name]
    if local_domains and not domain and "@" not in named.name:
        candidates.append(f"{named.name}@{local_domains[0]}")
    for name in candidates:
        try:
            if named.kind == common_pb2.GRANTEE_KIND_GROUP:
                account = await read_group(client, name)
                if account is None and local_domains and canonicalize(name, table) != fold(name):
                    account = await read_group(client, canonicalize(name, table))
            elif not follow_aliases:
                account = await find_named_account(client, name, table)
            else:
                account_id = await AddressResolver(client, table).find_login_account(name)
                account = await read_account(client, account_id) if account_id else None
        except errors.AccountNotAllowedError:
            continue
        if account is not None:
            return account
    return None


async def find_named_account(
    client: AsyncClient, name: str, domains: Domains
) -> account_pb2.Account | None:
    """Return the account that has a name or an address without the help of an alias, or None."""
    table = DomainTable.coerce(domains)
    resolver = AddressResolver(client, table)
    for each in dict.fromkeys([name, canonicalize(name, table) if table.local_domains else name]):
        if (entry := await resolver.find_name(each)) and entry.is_account:
            return await read_account(client, entry.name)
    return None


def is_valid_name(name: str) -> bool:
    """Return whether a name could be that of a grantee."""
    return (
        not has_control_characters(name) and 0 < len(name.encode()) <= limits.ACCOUNT_ID_MAX_BYTES
    )


async def read_group(client: AsyncClient, name: str) -> account_pb2.Account | None:
    """Return the account of the group with this name in any letter case, or None."""
    account_id = names.GROUP_ACCOUNT_PREFIX + fold(name)
    if not is_valid_name(account_id) or names.is_anyone_account(account_id):
        return None
    group = await read_account(client, account_id)
    if group and (mark := CopyMark.read(group)):
        original = await read_account(client, mark.old)
        if original and original.incarnation == mark.incarnation:
            return original  # The copy that a rename makes is not in use yet.
    return group


async def filter_current(client: AsyncClient, grants: Sequence[Grant]) -> list[Grant]:
    """Return the grants without those whose grantee has been deleted, which have no effect."""
    grantees = {names.get_grantee_key(each.grantee): each.grantee for each in grants}

    async def check(grantee: common_pb2.Grantee) -> None:
        try:
            account_id = names.get_holder_id(grantee)
            account = await client.get_account(account_id, consistency=Consistency.LEASE)
        except errors.AccountNotFoundError, errors.AccountNotAllowedError, errors.BadFieldError:
            account = account_pb2.Account()
        if account.incarnation != grantee.incarnation:
            del grantees[names.get_grantee_key(grantee)]

    if checks := [partial(check, each) for each in grantees.values() if each.incarnation]:
        await run_concurrently(checks, CONCURRENT_ACCOUNTS_MAX)
    return [each for each in grants if names.get_grantee_key(each.grantee) in grantees]
