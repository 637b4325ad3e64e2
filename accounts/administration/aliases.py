"""Lists, creates, changes and deletes the aliases of a caller's domains."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from mailraft.accounts import search
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.administration.context import AdminContext, check_etag
from mailraft.accounts.administration.errors import (
    InvalidValueError,
    NotPermittedError,
)
from mailraft.accounts.administration.locks import hold_locks
from mailraft.accounts.administration.names import check_search_text, parse_new_name, reserve_name
from mailraft.accounts.administration.targets import build_checked_entry
from mailraft.accounts.aliases import table
from mailraft.client import errors
from mailraft.v1.login_pb2 import Alias
from mailraft.wire.addresses import MailAddress, fold


class SavedAlias(NamedTuple):
    """An alias as it was stored, with the warnings about its name."""

    alias: Alias
    warnings: list[str]


def compute_etag(alias: Alias) -> str:
    """Return a value that changes whenever an alias is set."""
    content = repr((alias.name, list(alias.targets), alias.created_time_ms))
    return hashlib.sha256(content.encode()).hexdigest()[:32]


async def list_aliases(
    context: AdminContext,
    text: str = "",
    *,
    domain: str | None = None,
    after: str = "",
    limit: int = 50,
) -> search.NamePage[Alias]:
    """Return one page of the caller's aliases that match a search text."""
    check_search_text(text)
    domains = context.select_domains(domain)
    return await search.search_aliases(
        context.client, text, domains=domains, after=after, limit=limit
    )


async def get_alias(context: AdminContext, name: str) -> Alias:
    """Return the caller's alias with this name in any spelling. Raises AliasNotFoundError."""
    if context.can_see(name):
        entry = await context.create_resolver().find_name(name)
        with suppress(errors.AliasNotFoundError):
            return await context.client.get_alias(entry.name if entry else name)
    raise errors.AliasNotFoundError(f"there is no alias {name!r}")


async def create_alias(context: AdminContext, name: str, targets: Sequence[str]) -> SavedAlias:
    """Create an alias. The name `@domain` is the catch-all of a domain."""
    name = parse_new_name(context, name, is_alias=True)
    async with reserve_name(context, name, is_alias=True) as names:
        alias = await _store(context, DirectoryEntry(name, is_account=False), targets)
        return SavedAlias(alias, await names.check_alias(DirectoryEntry.from_alias(alias)))


async def update_alias(
    context: AdminContext, name: str, targets: Sequence[str], *, etag: str = ""
) -> SavedAlias:
    """Replace the targets of an existing alias."""
    async with _lock_alias(context, name, etag) as alias:
        return SavedAlias(await _store(context, DirectoryEntry.from_alias(alias), targets), [])


async def delete_alias(context: AdminContext, name: str, *, etag: str = "") -> None:
    """Delete an alias. Accounts and their mail are not affected."""
    async with _lock_alias(context, name, etag) as alias:
        await context.client.delete_alias(alias.name)


@asynccontextmanager
async def _lock_alias(context: AdminContext, name: str, etag: str) -> AsyncIterator[Alias]:
    # A caller must not be able to hold the lock of another domain's name.
    name = (await get_alias(context, name)).name
    await context.check_external_owners(name)
    async with hold_locks(context, fold(name)):
        alias = await context.client.get_alias(name)
        check_etag(compute_etag(alias), etag)
        # The alias `anna@example.org` decides where the mail of the account `anna` goes.
        directory = context.create_resolver().create_directory()
        if owner := await directory.find(MailAddress.parse(name), accounts_only=True):
            if not context.can_see(owner.name):
                raise NotPermittedError(f"{name} is the address of a user whom you do not manage")
            await context.find_changeable_account(owner.name)
        yield alias


async def _store(context: AdminContext, existing: DirectoryEntry, targets: Sequence[str]) -> Alias:
    if not targets:
        raise InvalidValueError("an alias needs at least one target", "targets")
    await table.store_entry(context.client, await build_checked_entry(context, existing, targets))
    return await context.client.get_alias(existing.name)
