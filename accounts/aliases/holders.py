"""Finds the aliases and forwarding accounts that lead to one name, without asking every shard."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from mailraft.accounts import search
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.table import DomainTable
from mailraft.client import AsyncClient
from mailraft.wire.addresses import fold
from mailraft.wire.name_search import get_domain

# Pointers outlast their aliases. For a user who has discarded more aliases, a search is cheaper.
OBSOLETE_POINTERS_MAX: Final = 32


async def find_holders(
    client: AsyncClient, resolver: AddressResolver, name: str, search_slots: asyncio.Semaphore
) -> list[DirectoryEntry]:
    """Return the entries that may have a name as a target, in name order.

    The result can lack catch-alls and distribution lists, which have no target pointers. All shards
    are searched while the pointers are incomplete, as during an upgrade. Such a search takes one of
    `search_slots`. Raises MailraftError.
    """
    delimiter = resolver.delimiter
    user = delimiter.fold_user(name)
    domains = _list_target_domains(resolver.table, name)
    names = await resolver.pointers.list_holders(fold(name), delimiter.characters, domains)
    if names is not None:
        holders = await _read_current(client, resolver, names, user)
        if holders is not None:
            return holders
    async with search_slots:
        return await search.find_holders(client, user, ["", *domains] if domains else [])


async def _read_current(
    client: AsyncClient, resolver: AddressResolver, names: Sequence[str], user: str
) -> list[DirectoryEntry] | None:
    """Return the holders that still have a target for a user, or None if too many do not."""
    fold_user = resolver.delimiter.fold_user
    holders: list[DirectoryEntry] = []
    for start in range(0, len(names), OBSOLETE_POINTERS_MAX):
        if start - len(holders) >= OBSOLETE_POINTERS_MAX:
            return None
        entries = await search.read_holders(client, names[start : start + OBSOLETE_POINTERS_MAX])
        holders += (each for each in entries if user in map(fold_user, each.targets))
    return holders


def _list_target_domains(table: DomainTable, name: str) -> list[str]:
    """Return the domains in which a target can refer to a name, or none if it can in any.

    The login of `info@example.org` must not read the aliases for `info` of every other domain.
    """
    if domain := get_domain(fold(name)):
        return [domain, *table.list_alias_domains([domain])]
    local = sorted(table.overrides.ascii_domains)
    return ["", *local, *table.list_alias_domains(local)] if local else []
