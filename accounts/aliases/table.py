"""Validates, stores and lists aliases, including the forwarding addresses of accounts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext

from mailraft.accounts import search
from mailraft.accounts.addresses.delimiter import DEFAULT_DELIMITER, RecipientDelimiter
from mailraft.accounts.addresses.directory import (
    DirectoryEntry,
    with_forwarding,
)
from mailraft.accounts.addresses.resolver import AddressResolver, AliasLoopError
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.aliases import storage
from mailraft.accounts.aliases.cleanup import verify_targets
from mailraft.accounts.aliases.limits import REPLY_MAX_BYTES
from mailraft.accounts.aliases.owners import TargetOwners
from mailraft.accounts.aliases.references import list_entries, matches_target
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.client import AsyncClient, Consistency
from mailraft.common.errors import ClusterError, ExitCode
from mailraft.wire import errors, limits
from mailraft.wire.addresses import (
    MailAddress,
    ascii_domain,
    fold,
    is_valid_domain,
)


class InvalidAliasError(ClusterError):
    """An alias was rejected because mail for it could not be delivered."""

    exit_code = ExitCode.USAGE
    reason = "BAD_ALIAS"


class AliasExpansionError(InvalidAliasError):
    """An alias would form a loop, be nested too deeply or have too many recipients."""


async def set_alias(
    client: AsyncClient,
    name: str,
    targets: Sequence[str],
    *,
    force: bool = False,
    dry_run: bool = False,
    warn: Callable[[str], None] | None = None,
    domains: Domains = (),
    admit: Callable[[], AbstractAsyncContextManager[None]] = nullcontext,
) -> str:
    """Create or replace an alias and return its name, in the existing spelling if there is one.

    `warn` is called for each other name with which the alias competes for an address. Raises
    InvalidAliasError, or AccountExistsError if an account has the same name. `admit` encloses only
    the write, because the lookups for a long list of targets could outlast a lock.
    """
    domain = MailAddress.parse(name).domain
    table = DomainTable.coerce(domains)
    # Only a stored domain can be known not to be local.
    if not (table.local_domains and table.get(domain)):
        table = table.with_local_domains([domain] if domain else [])
    addresses = AddressResolver(client, table)
    entry = build_entry(name, targets, await addresses.find_name(name))
    owners = TargetOwners(client, addresses.create_directory(), entry)
    if not force:
        await check_targets(addresses, entry, owners)
    warnings = []
    async with admit():
        if not dry_run:
            await store_entry(client, entry)
    if not dry_run:
        warnings = await verify_targets(client, entry, owners)
    if warn is not None:
        names = NewNameCheck(client, domains=table)
        for warning in (*warnings, *await names.check_alias(entry)):
            warn(warning)
    return entry.name


def build_entry(
    name: str, targets: Sequence[str], existing: DirectoryEntry | None
) -> DirectoryEntry:
    """Return the entry that replaces `existing`, which is the account or alias with this name.

    Raises InvalidAliasError, or AccountExistsError if the alias would shadow an account.
    """
    _check_syntax(name, targets)
    entry = DirectoryEntry(
        existing.name if existing else name, is_account=False, targets=tuple(targets)
    )
    if existing is not None and existing.is_account:
        others = tuple(each for each in targets if fold(each) != fold(name))
        if len(others) == len(targets):
            raise errors.AccountExistsError(
                f"{existing.name} is an account; to forward its mail, include it in the targets"
            )
        entry = existing._replace(targets=others, targets_set_ms=0)
    _check_limits(entry)
    return entry


def check_entry(entry: DirectoryEntry) -> None:
    """Raise InvalidAliasError if the targets of an entry are malformed or exceed a limit."""
    if entry.targets:
        _check_syntax(entry.name, entry.targets)
        _check_limits(entry)


async def store_entry(client: AsyncClient, entry: DirectoryEntry) -> None:
    """Store the targets of an alias, or the forwarding addresses of an account."""

    async def attempt() -> None:
        if entry.is_account:
            await _set_forwarding(client, entry.name, entry.targets)
        else:
            before = await storage.read_alias(client, entry.name)
            await storage.replace_targets(client, before, entry.targets)

    await retry_on_conflict(entry.name, attempt)


async def delete_alias(
    client: AsyncClient, name: str, *, dry_run: bool = False
) -> tuple[str, list[str]]:
    """Delete an alias, and return its stored name and its targets. Raises AliasNotFoundError."""

    async def attempt() -> tuple[str, list[str]]:
        entry = await AddressResolver(client).find_name(name)
        if entry is None or not entry.targets:
            entry = DirectoryEntry.from_alias(await client.get_alias(name))
        if not dry_run:
            await storage.replace_targets(client, entry, ())
        return entry.name, _list_recipients(entry)

    return await retry_on_conflict(name, attempt)


async def list_aliases(
    client: AsyncClient, target: str = "", delimiter: RecipientDelimiter = DEFAULT_DELIMITER
) -> list[tuple[str, list[str]]]:
    """Return the sorted aliases with their targets: all, or those that have the given target."""
    entries = await (
        _find_candidates(client, target, delimiter) if target else list_entries(client)
    )
    aliases = {each.name: _list_recipients(each) for each in entries if each.targets}
    return sorted(
        (name, targets)
        for name, targets in aliases.items()
        if not target or any(matches_target(each, target, delimiter) for each in targets)
    )


async def _find_candidates(
    client: AsyncClient, target: str, delimiter: RecipientDelimiter
) -> list[DirectoryEntry]:
    try:
        holders = await search.find_holders(client, delimiter.fold_user(target))
    except errors.UnimplementedError, errors.DeadlineExceededError:
        return await list_entries(client)
    # An account that keeps a copy of forwarded mail is one of its own recipients.
    own = await AddressResolver(client).find_name(target)
    return [*holders, own] if own else holders


def _list_recipients(entry: DirectoryEntry) -> list[str]:
    keeps_copy = entry.is_account and not entry.forwards_only
    return [entry.name, *entry.targets] if keeps_copy else list(entry.targets)


def _check_syntax(name: str, targets: Sequence[str]) -> None:
    for text in (name, *targets):
        address = MailAddress.parse(text)
        if not address.local_part and is_valid_domain(address.domain):
            continue
        try:
            address.to_quoted()
        except ValueError as error:
            raise InvalidAliasError(
                f"{text!r} is not a valid address: {error}",
                "pass each address as a separate argument",
            ) from None
        if address.domain and "@" in address.local_part and not text.startswith('"'):
            raise InvalidAliasError(
                f"{text!r} contains more than one @", "pass each address as a separate argument"
            )
    domain_bytes = len(MailAddress.parse(name).domain.encode()) + 1
    size = sum(len(each.encode()) + 2 + (0 if "@" in each else domain_bytes) for each in targets)
    if size > REPLY_MAX_BYTES:
        raise InvalidAliasError(
            f"the targets exceed Postfix's limit of {REPLY_MAX_BYTES} bytes for one lookup",
            "divide them among nested aliases",
        )


def _check_limits(entry: DirectoryEntry) -> None:
    if entry.is_account and len("\n".join(entry.targets).encode()) > limits.ATTRIBUTE_MAX_BYTES:
        raise InvalidAliasError(
            f"the forwarding addresses of an account exceed {limits.ATTRIBUTE_MAX_BYTES} bytes",
            "forward to an alias that contains them",
        )
    if len(entry.targets) > limits.ALIAS_TARGETS_MAX:
        raise InvalidAliasError(
            f"the alias has more than {limits.ALIAS_TARGETS_MAX} targets",
            "divide them among nested aliases",
        )
    if len(entry.name.encode()) > limits.ACCOUNT_ID_MAX_BYTES:
        raise InvalidAliasError(f"the name is longer than {limits.ACCOUNT_ID_MAX_BYTES} bytes")
    if any(len(each.encode()) > limits.ALIAS_TARGET_MAX_BYTES for each in entry.targets):
        raise InvalidAliasError(f"a target is longer than {limits.ALIAS_TARGET_MAX_BYTES} bytes")


async def check_targets(
    addresses: AddressResolver, entry: DirectoryEntry, owners: TargetOwners | None = None
) -> None:
    """Raise InvalidAliasError if the entry would create a loop, or if a local target is unknown.

    `owners` records what the targets lead to, so that `verify_targets` can follow the write.
    """
    directory = addresses.create_directory() if owners is None else owners.directory
    if owners is not None:
        await owners.look_up(entry.targets)
    try:
        unresolved = await addresses.find_unresolved_targets(entry, directory)
    except AliasLoopError as error:
        raise AliasExpansionError(str(error), "change the targets, or add --force") from None
    # Only gateways know all local domains, so a target in another domain counts as external.
    unknown = [each for each in unresolved if is_in_own_domain(directory.table, entry.name, each)]
    if unknown:
        raise InvalidAliasError(
            f"there is no account or alias named {', '.join(unknown)}",
            "correct the name, create it first, or add --force",
        )


def is_in_own_domain(domains: DomainTable, holder: str, target: str) -> bool:
    """Return whether a target has no domain, that of `holder`, or an equivalent alias domain."""
    own = ascii_domain(MailAddress.parse(holder).domain)
    local_part, domain = MailAddress.parse(target)
    if ascii_domain(domain) in ("", own):
        return True
    return bool(local_part) and domains.resolve_domain(domain) == domains.resolve_domain(own)


async def _set_forwarding(client: AsyncClient, account_id: str, targets: Sequence[str]) -> None:
    account = await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
    attributes = with_forwarding(account, targets, keep_copy=True, send_as=True)
    await client.update_account(
        account_id, attributes=attributes, keep_reserved_attributes=False, etag=account.etag
    )
