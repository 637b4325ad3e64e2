"""Validates, stores and lists aliases, including the forwarding addresses of accounts."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from mailraft.accounts.addresses.delimiter import get_delimiter
from mailraft.accounts.addresses.directory import (
    DirectoryEntry,
    forwarding_targets,
    keeps_copy,
    with_forwarding,
)
from mailraft.accounts.addresses.resolver import AddressResolver, AliasLoopError
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.aliases.limits import REPLY_MAX_BYTES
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
) -> str:
    """Create or replace an alias and return its name, in the existing spelling if there is one.

    `warn` is called for each other name with which the alias competes for an address. Raises
    InvalidAliasError, or AccountExistsError if an account has the same name.
    """
    domain = MailAddress.parse(name).domain
    addresses = AddressResolver(client, [domain] if domain else [])
    entry = build_entry(name, targets, await addresses.find_name(name))
    if not force:
        await check_targets(addresses, entry)
    if not dry_run:
        await store_entry(client, entry)
    if warn is not None:
        for warning in await NewNameCheck(client).check_alias(entry):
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
    if entry.is_account:
        await _set_forwarding(client, entry.name, entry.targets)
    else:
        await client.set_alias(entry.name, entry.targets)


async def delete_alias(
    client: AsyncClient, name: str, *, dry_run: bool = False
) -> tuple[str, list[str]]:
    """Delete an alias, and return its stored name and its targets. Raises AliasNotFoundError."""
    entry = await AddressResolver(client).find_name(name)
    if entry is not None and entry.is_account and entry.targets:
        if not dry_run:
            await _set_forwarding(client, entry.name, ())
        return entry.name, [*([] if entry.forwards_only else [entry.name]), *entry.targets]
    alias = await client.get_alias(entry.name if entry else name)
    if not dry_run:
        await client.delete_alias(alias.name)
    return alias.name, list(alias.targets)


async def list_aliases(client: AsyncClient, target: str = "") -> list[tuple[str, list[str]]]:
    """Return the sorted aliases with their targets: all, or those that have the given target."""
    aliases = [
        (alias.name, list(alias.targets))
        async for alias in client.list_aliases(page_size=limits.PAGE_SIZE_MAX)
    ]
    aliases += [
        (
            account.account_id,
            [*[account.account_id] * keeps_copy(account), *forwarding_targets(account)],
        )
        async for account in client.list_accounts(
            page_size=limits.PAGE_SIZE_MAX, consistency=Consistency.LINEARIZABLE
        )
        if forwarding_targets(account)
    ]
    return sorted(
        (name, targets)
        for name, targets in aliases
        if not target or any(_matches(each, target) for each in targets)
    )


def _matches(target: str, name: str) -> bool:
    untagged = get_delimiter().strip(MailAddress.parse(target)).to_unquoted()
    return fold(name) in {fold(target), fold(untagged)}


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


async def check_targets(addresses: AddressResolver, entry: DirectoryEntry) -> None:
    """Raise InvalidAliasError if the entry would create a loop, or if a local target is unknown."""
    try:
        unresolved = await addresses.find_unresolved_targets(entry)
    except AliasLoopError as error:
        raise AliasExpansionError(str(error), "change the targets, or add --force") from None
    # Only gateways know all local domains, so a target in another domain counts as external.
    local_domains = {"", ascii_domain(MailAddress.parse(entry.name).domain)}
    unknown = [
        each for each in unresolved if ascii_domain(MailAddress.parse(each).domain) in local_domains
    ]
    if unknown:
        raise InvalidAliasError(
            f"there is no account or alias named {', '.join(unknown)}",
            "correct the name, create it first, or add --force",
        )


async def _set_forwarding(client: AsyncClient, account_id: str, targets: Sequence[str]) -> None:
    account = await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
    attributes = with_forwarding(account, targets, keep_copy=True, send_as=True)
    await client.update_account(account_id, attributes=attributes, etag=account.etag)
