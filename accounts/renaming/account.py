"""Renames one account, and points its aliases at the new name."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.name_pointers import PointerReader
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.aliases.cleanup import redirect_references
from mailraft.accounts.aliases.references import AliasChange, AliasReferences, list_entries
from mailraft.accounts.aliases.storage import read_alias
from mailraft.accounts.aliases.warnings import describe_ambiguous, load_references
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.accounts.logins.web_documents import is_admin
from mailraft.accounts.renaming.intents import read_account, read_targets, wait_for_name_indexes
from mailraft.accounts.renaming.protocol import AccountRename
from mailraft.accounts.renaming.settings import check_operator
from mailraft.client import AsyncClient
from mailraft.common.progress import ProgressBar
from mailraft.wire import errors, limits
from mailraft.wire.addresses import fold

__all__ = [
    "AccountRename",
    "RenameResult",
    "abandon_account_rename",
    "preview_account_rename",
    "rename_account",
]


class RenameResult(NamedTuple):
    """The number of an account's messages, the changes to aliases, and notes for the operator."""

    messages: int
    alias_changes: list[AliasChange]
    notes: list[str]


async def preview_account_rename(
    client: AsyncClient,
    old: str,
    new: str,
    *,
    operator: AsyncClient | None = None,
    domains: Domains = (),
) -> RenameResult:
    """Return what `rename_account` would do, with warnings as notes, or raise what it would."""
    messages, _ = await _check(client, old, new, operator or client)
    references, warnings = await load_references(client, domains, name=old)
    warnings += await describe_ambiguous(references, old)
    if await is_admin(client, old):
        warnings.append(f"{new} will not be an admin until you run `mailraft admin add` for it")
    if await read_account(client, new) is None and not await read_targets(client, new):
        warnings += await NewNameCheck(client, domains=references.domains).check_account(
            new, replacing=old
        )
    rename = AccountRename(client, old, new)
    rename.local_domains = references.domains
    await rename.check()
    if rename.former_address is not None:
        warnings += rename.former_address.describe()
    return RenameResult(messages, await _plan_aliases(references, old, new), warnings)


async def rename_account(
    client: AsyncClient,
    old: str,
    new: str,
    *,
    operator: AsyncClient | None = None,
    domains: Domains = (),
    keep_old_address: bool = True,
    bar: ProgressBar | None = None,
) -> RenameResult:
    """Rename an account, or resume an interrupted rename. The old name becomes an alias.

    `operator` is a client that may export passwords. In `domains`, the alias target `user@domain`
    refers to the account `user`. Raises ClusterError or MailraftError.
    """
    _, entries = await _check(client, old, new, operator or client)
    local_domains = DomainTable.coerce(domains)

    async def plan_aliases() -> Sequence[AliasChange]:
        if fold(new) != new:
            # Postfix looks up the targets of an alias in lower case.
            await wait_for_name_indexes(created_s, len(entries))
        # Aliases may have changed during a long copy.
        references, _ = await load_references(client, local_domains, name=old)
        rename.local_domains = references.domains
        return await _plan_aliases(references, old, new)

    rename = AccountRename(client, old, new, bar, operator, plan_aliases)
    rename.local_domains = local_domains
    await rename.prepare()
    created_s = time.monotonic()
    messages = await rename.run(keep_old_address=keep_old_address)
    return RenameResult(messages, rename.alias_changes, rename.notes)


async def abandon_account_rename(
    client: AsyncClient,
    old: str,
    new: str,
    *,
    domains: Domains = (),
    operator: AsyncClient | None = None,
) -> None:
    """Give up an unfinished rename, and point the aliases at the old account again.

    The new name becomes an alias of the old account. Raises RenameConflictError or MailraftError.
    """
    await AccountRename(client, old, new, operator=operator).abandon()
    if await read_targets(client, new) == [old]:
        await redirect_references(client, new, old, domains)


async def _check(
    client: AsyncClient, old: str, new: str, operator: AsyncClient
) -> tuple[int, list[DirectoryEntry]]:
    """Return the number of messages, and the names that were compared with the new one."""
    account = await AccountRename(client, old, new).check()
    await check_operator(client, operator, account.account_id)
    try:
        entries = await _list_spellings(client, new)
    except errors.PermissionDeniedError:
        return account.usage.messages, []
    for entry in entries:
        # One of two spellings would receive the other's mail, unless both lead to this account.
        is_own_alias = not entry.is_account and entry.targets in ((old,), (new,))
        if fold(entry.name) == fold(new) and entry.name not in (old, new) and not is_own_alias:
            raise errors.AccountExistsError(f"{entry.name} is another spelling of {new}")
    return account.usage.messages, entries


async def _list_spellings(client: AsyncClient, name: str) -> list[DirectoryEntry]:
    """Return the spellings of a name, or all names while the name pointers are incomplete."""
    folded = fold(name)
    response = await PointerReader(client, time.monotonic).look_up(folded)
    if response is None or not response.complete:
        return await list_entries(client)
    entries = []
    for each in sorted({folded, *response.name_spellings, *response.address_spellings}):
        if len(each.encode()) > limits.ACCOUNT_ID_MAX_BYTES:
            continue
        if account := await read_account(client, each):
            entries.append(DirectoryEntry.from_account(account))
        elif (alias := await read_alias(client, each)).targets:
            entries.append(alias)
    return entries


async def _plan_aliases(references: AliasReferences, old: str, new: str) -> list[AliasChange]:
    # An alias with the new name is replaced by the account.
    return [
        each
        for each in await references.plan_rename(old, new)
        if each.holder.name != new or each.holder.is_account
    ]
