"""Lists, creates, changes and deletes the aliases of a caller's domains."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from mailraft.accounts import search
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.administration.context import AdminContext, check_etag
from mailraft.accounts.administration.domain_limits import admit_alias, check_hosted
from mailraft.accounts.administration.errors import (
    NameInUseError,
    NotPermittedError,
    StateConflictError,
)
from mailraft.accounts.administration.names import check_search_text, parse_new_name, reserve_name
from mailraft.accounts.administration.sender_effects import (
    report_new_entries,
)
from mailraft.accounts.administration.target_updates import TargetUpdate
from mailraft.accounts.aliases import storage
from mailraft.accounts.aliases.references import AliasReferences
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.client import errors
from mailraft.v1.login_pb2 import Alias
from mailraft.wire.addresses import MailAddress
from mailraft.wire.alias_etags import compute_alias_etag


class SavedAlias(NamedTuple):
    """An alias as it was stored, with the warnings about its name."""

    alias: Alias
    warnings: list[str]


def compute_etag(alias: Alias) -> str:
    """Return the etag of an alias, which nodes do not report below feature level 6."""
    return compute_alias_etag(alias.targets, alias.created_time_ms)


async def list_aliases(
    context: AdminContext,
    text: str = "",
    *,
    domain: str | None = None,
    target: str = "",
    after: str = "",
    limit: int = 50,
) -> search.NamePage[Alias]:
    """Return one page of the caller's aliases that match a search text, and have a target."""
    check_search_text(text)
    domains = context.select_domains(domain)
    if target:
        check_search_text(target)
        names = [each.name for each in await list_by_target(context, target) if not each.is_account]
        return await search.select_aliases(
            context.client, names, text, domains=domains, after=after, limit=limit
        )
    return await search.search_aliases(
        context.client, text, domains=domains, after=after, limit=limit
    )


async def list_by_target(context: AdminContext, address: str) -> list[DirectoryEntry]:
    """Return the caller's aliases and forwarding accounts that have an address as a target."""
    references = await AliasReferences.load_for_name(context.client, address, context.domain_table)
    found = references.find_literal(address)
    owner = await context.create_resolver().create_directory().find(MailAddress.parse(address))
    if owner is not None and not owner.extension and context.can_see(owner.name):
        found += await references.find(owner.name)
    return sorted({each.holder for each in found if context.can_see(each.holder.name)})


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
    absent = DirectoryEntry(name, is_account=False)
    # A name that is in use is reported before any mistake in the targets.
    if existing := await context.create_resolver().find_name(name):
        kind = "an account" if existing.is_account else "an alias"
        raise NameInUseError(f"{name} already exists as {kind}", "name")
    warnings = await check_hosted(context, name, "name")
    # The lookups for a long list stay outside the lock, which can cover a whole domain.
    update = TargetUpdate(context, absent)
    entry = await update.check(targets)
    async with admit_alias(context, name), reserve_name(context, name, is_alias=True) as names:
        try:
            await storage.replace_targets(context.client, absent, entry.targets)
        except errors.EtagMismatchError, errors.AccountExistsError:
            raise NameInUseError(f"{name} already exists", "name") from None
    warnings += await update.verify(entry)
    if conflicts := await names.check_alias(entry):  # It may have taken another's address.
        await report_new_entries(context, [(None, entry)])
    warnings += conflicts
    return await _read_result(context, name, warnings)


async def update_alias(
    context: AdminContext, name: str, targets: Sequence[str], *, etag: str = ""
) -> SavedAlias:
    """Replace the targets of an existing alias."""

    async def attempt() -> SavedAlias:
        before = await find_changeable_alias(context, name, etag)
        update = TargetUpdate(context, before)
        entry = await update.check(targets, is_edit=bool(etag))
        await storage.replace_targets(context.client, before, entry.targets)
        await report_new_entries(context, [(before, entry)])
        return await _read_result(context, entry.name, await update.verify(entry))

    return await retry_on_conflict(name, attempt, has_etag=bool(etag))


async def delete_alias(context: AdminContext, name: str, *, etag: str = "") -> DirectoryEntry:
    """Delete an alias, and return it. Accounts and their mail are not affected."""

    async def attempt() -> DirectoryEntry:
        before = await find_changeable_alias(context, name, etag)
        await storage.replace_targets(context.client, before, ())
        return before

    return await retry_on_conflict(name, attempt, has_etag=bool(etag))


async def find_changeable_alias(context: AdminContext, name: str, etag: str = "") -> DirectoryEntry:
    """Return an alias like `get_alias`, if the caller may change it and any `etag` matches."""
    alias = await get_alias(context, name)
    context.check_not_suspended(alias.name)
    await context.check_external_owners(alias.name)
    check_etag(compute_etag(alias), etag)
    # The alias `anna@example.org` decides where the mail of the account `anna` goes.
    directory = context.create_resolver().create_directory()
    if owner := await directory.find(MailAddress.parse(alias.name), accounts_only=True):
        if not context.can_see(owner.name):
            raise NotPermittedError(f"{alias.name} is the address of a user whom you do not manage")
        await context.find_changeable_account(owner.name)
    return DirectoryEntry.from_alias(alias)


async def _read_result(context: AdminContext, name: str, warnings: list[str]) -> SavedAlias:
    try:
        return SavedAlias(await context.client.get_alias(name), warnings)
    except errors.AliasNotFoundError:
        raise StateConflictError(
            f"{name} no longer exists, because it or its last target has just been deleted"
        ) from None
