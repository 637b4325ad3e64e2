"""Decides whether a domain admits a new name or a larger quota.

The caller makes its change within one of the `admit_` context managers, which keep their verdict
true until the change is stored. Only a domain with a limit is counted, and only on the nodes.

The total storage limits the sum of the quotas, so that a delivery needs no other account's shard.
"""

from __future__ import annotations

import difflib
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Final

from mailraft.accounts import search
from mailraft.accounts.addresses.rename_intents import get_domain_intent_name
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.domain_locks import hold_stripe
from mailraft.accounts.administration.errors import (
    AuthorityLimitError,
    InvalidValueError,
    NotPermittedError,
    StateConflictError,
)
from mailraft.accounts.administration.quotas import AccountLimits
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.store import DomainStore
from mailraft.accounts.renaming.intents import read_account, read_targets
from mailraft.client import errors
from mailraft.common.sizes import format_size
from mailraft.wire.addresses import is_valid_domain, unicode_domain
from mailraft.wire.name_search import DOMAINS_MAX, get_domain

ACCOUNT_KINDS: Final = (search.USER, search.TEAM)
_SIMILARITY_MIN: Final = 0.8
_COMPARED_DOMAINS_MAX: Final = 200


class DomainLimitError(AuthorityLimitError):
    """The change would exceed a limit of a domain, which also binds global admins."""


@asynccontextmanager
async def admit_account(
    context: AdminContext, name: str, wanted: AccountLimits, *, dry_run: bool = False
) -> AsyncIterator[AccountLimits]:
    """Admit a new account or team mailbox, and yield its limits with the domain's defaults."""
    async with _hold_record(context, name, _counts_accounts, dry_run=dry_run) as record:
        if record is None or await read_account(context.client, name):
            yield wanted  # The caller reports an existing account, also in a full domain.
        else:
            admitted = await check_account(context, record, wanted)
            yield admitted
            planned = context.get_planned_usage(record.name)
            planned.accounts += 1
            planned.allocated_bytes += admitted.max_bytes or 0


async def check_account(
    context: AdminContext, record: DomainRecord, wanted: AccountLimits
) -> AccountLimits:
    """Make the checks of `admit_account` without a lock, and return the limits of the account."""
    if record.alias_of:
        raise _describe_alias_domain(record)
    wanted = await _apply_defaults(context, record, wanted)
    check_domain_quota(record, wanted.max_bytes or 0)
    await check_capacity(context, record, accounts=1, added_bytes=wanted.max_bytes or 0)
    return wanted


@asynccontextmanager
async def admit_alias(
    context: AdminContext, name: str, *, dry_run: bool = False
) -> AsyncIterator[None]:
    """Admit a new alias. One in an alias domain counts against the limit of the target domain."""
    hold = partial(_hold_record, context, needs_count=_counts_aliases, dry_run=dry_run)
    async with AsyncExitStack() as stack:
        record = await stack.enter_async_context(hold(name))
        if record is not None and record.alias_of:
            target = f"@{record.alias_of}"
            if not context.authority.covers(target):
                raise NotPermittedError(
                    f"{unicode_domain(record.name)} is an alias of a domain that you do not "
                    "manage, from which a name in it would take mail",
                    "name",
                )
            record = await stack.enter_async_context(hold(target))
        if record is None or await read_targets(context.client, name):
            yield
        else:
            await check_capacity(context, record, aliases=1)
            yield
            context.get_planned_usage(record.name).aliases += 1


@asynccontextmanager
async def admit_group(
    context: AdminContext, name: str, *, dry_run: bool = False
) -> AsyncIterator[None]:
    """Admit a new group, which counts against no limit."""
    async with _hold_record(context, name, lambda _: False, dry_run=dry_run):
        yield


@asynccontextmanager
async def admit_quota(
    context: AdminContext, name: str, max_bytes: int | None, *, dry_run: bool = False
) -> AsyncIterator[None]:
    """Admit a new quota of an account. A reduction is admitted even if it stays above a limit."""
    domain = context.domain_table.get_home_domain(name)
    record = None if max_bytes is None else await read_record(context, domain)
    if max_bytes is None or record is None or not _limits_storage(record):
        yield
        return
    async with _hold_record(context, name, _counts_storage, dry_run=dry_run) as record:
        account = await context.find_account(name)
        current_bytes = account.quota.max_bytes
        if record is not None and max_bytes != current_bytes and not 0 < max_bytes < current_bytes:
            check_domain_quota(record, max_bytes)
            added_bytes = max_bytes - max(current_bytes, account.usage.bytes)
            await _check_storage(context, record, added_bytes, is_repair=not current_bytes)
        yield
        used_bytes = account.usage.bytes
        planned = context.get_planned_usage(domain)
        planned.allocated_bytes += max(max_bytes, used_bytes) - max(current_bytes, used_bytes)


async def check_hosted(context: AdminContext, name: str, field: str) -> list[str]:
    """Refuse a new name in a domain that receives no mail here, or return a warning about it."""
    domain = get_domain(name)
    table = context.domain_table
    if not domain or table.is_hosted(domain) or not (table.records or table.local_domains):
        return []
    if not is_valid_domain(domain):  # The caller reports this cause.
        return []
    # Postfix may list further domains in its own configuration.
    if await _is_in_use(context, domain):
        return []
    shown = unicode_domain(domain)
    problem = f"{shown} is not one of the domains of this server{suggest_domain(context, domain)}"
    # Scripts that predate stored domains create the first account of such a domain. A caller who
    # cannot add the domain must be able to do the same.
    is_refused = (
        not context.is_operator
        and context.authority.is_global
        and (context.manages_admins or bool(table.records))
        and await DomainStore(context.client).is_enabled()
    )
    if is_refused:
        raise InvalidValueError(f"{problem}; correct the address, or add the domain first", field)
    return [f"{problem}, so the address may receive no mail until the domain is added"]


def suggest_domain(context: AdminContext, domain: str) -> str:
    """Return a remark that names a similar domain of the caller, or "" if there is none."""
    # The exact comparison is too slow for thousands of domains.
    letters = set(domain)
    hosted = sorted(list_hosted_domains(context), key=lambda each: len(letters ^ set(each)))
    similar = difflib.get_close_matches(domain, hosted[:_COMPARED_DOMAINS_MAX], 1, _SIMILARITY_MIN)
    return f" (did you mean {unicode_domain(similar[0])}?)" if similar else ""


def list_hosted_domains(context: AdminContext) -> set[str]:
    """Return those of the caller's domains that are stored or configured."""
    table = context.domain_table
    if context.authority.domains is None:
        return table.records.keys() | table.overrides.ascii_domains
    return set(filter(table.is_hosted, context.authority.domains))


def list_counted_domains(context: AdminContext, domain: str) -> list[str]:
    """Return a domain, and also "" if the names without a domain count against its limits."""
    return [domain, ""] if domain == context.domain_table.get_home_domain("") else [domain]


async def count_accounts(context: AdminContext, record: DomainRecord) -> int:
    """Return the number of accounts and team mailboxes that count against a domain's limit."""
    domains = list_counted_domains(context, record.name)
    stored = await search.count_names(context.client, ACCOUNT_KINDS, domains)
    return stored + context.get_planned_usage(record.name).accounts


async def count_aliases(context: AdminContext, record: DomainRecord) -> int:
    """Return the number of aliases in a domain and in its alias domains."""
    domains = list_counted_domains(context, record.name)
    if record.etag:
        domains += await DomainStore(context.client).list_alias_domains(record.name)
    count = context.get_planned_usage(record.name).aliases
    for start in range(0, len(domains), DOMAINS_MAX):
        batch = domains[start : start + DOMAINS_MAX]
        count += await search.count_names(context.client, [search.ALIAS], batch)
    return count


async def read_record(context: AdminContext, domain: str) -> DomainRecord | None:
    """Return the current record of a domain, or None if it is not stored."""
    try:
        return await DomainStore(context.client).get(domain)
    except errors.AccountNotAllowedError:  # The certificate is limited to other accounts.
        return None
    except (errors.UnavailableError, errors.TimedOutError) as error:
        # An operator can manage the accounts of the other shards during an outage.
        if not context.is_operator or context.domain_table.get(domain) is not None:
            raise
        context.warn(f"any limits of {unicode_domain(domain)} were not applied: {error.message}")
        return None


def check_domain_quota(record: DomainRecord, max_bytes: int) -> None:
    """Raise DomainLimitError if no account of a domain may have this quota, where 0 is none."""
    largest = min(filter(None, (record.max_quota_bytes, record.max_total_bytes)), default=0)
    if largest and not 0 < max_bytes <= largest:
        raise DomainLimitError(
            f"an account in {unicode_domain(record.name)} needs a quota of at most "
            f"{format_size(largest)}",
            "max_bytes",
        )


async def check_capacity(
    context: AdminContext,
    record: DomainRecord,
    *,
    accounts: int = 0,
    aliases: int = 0,
    added_bytes: int = 0,
) -> None:
    """Raise DomainLimitError unless a domain has capacity for more names and quota."""
    for noun, count_names, added, limit in (
        ("accounts", count_accounts, accounts, record.max_accounts),
        ("aliases", count_aliases, aliases, record.max_aliases),
    ):
        if not added or limit is None:
            continue
        await _check_not_renamed(context, record.name)
        count = await count_names(context, record)
        if count + added > limit:
            raise DomainLimitError(
                f"the limit on {noun} in {unicode_domain(record.name)} is {limit:,}, and this "
                f"would make {count + added:,}"
            )
    await _check_storage(context, record, added_bytes, is_repair=False)


async def _check_storage(
    context: AdminContext, record: DomainRecord, added_bytes: int, *, is_repair: bool
) -> None:
    if record.max_total_bytes is None or added_bytes <= 0:
        return
    await _check_not_renamed(context, record.name)
    totals = await search.sum_storage(context.client, list_counted_domains(context, record.name))
    if totals is None:
        raise errors.FeatureNotEnabledError("a limit on storage requires version 0.7.0 or newer")
    shown = unicode_domain(record.name)
    # The copy that a rename or a restore makes gets its quota last, and needs storage for it.
    if totals.unlimited_accounts and not is_repair:
        raise StateConflictError(
            f"the free storage of {shown} is unknown, because one of its accounts has no quota; "
            "set one, or wait if the account is being renamed or restored"
        )
    planned_bytes = context.get_planned_usage(record.name).allocated_bytes
    free_bytes = max(0, record.max_total_bytes - totals.allocated_bytes - planned_bytes)
    if added_bytes > free_bytes:
        raise DomainLimitError(
            f"the quotas in {shown} are limited to {format_size(record.max_total_bytes)} in total; "
            f"this needs {format_size(added_bytes)} more, and {format_size(free_bytes)} is left",
            "max_bytes",
        )


async def _check_not_renamed(context: AdminContext, domain: str) -> None:
    # A domain rename checks once that all of its names fit, and creates them later.
    if await read_targets(context.client, get_domain_intent_name(domain)):
        raise StateConflictError(
            f"{unicode_domain(domain)} is part of an unfinished domain rename; try again later"
        )


@asynccontextmanager
async def _hold_record(
    context: AdminContext, name: str, needs_count: Callable[[DomainRecord], bool], *, dry_run: bool
) -> AsyncIterator[DomainRecord | None]:
    """Yield the record of a name's domain, which cannot be removed meanwhile, or None."""
    context.check_not_suspended(name)
    domain = context.domain_table.get_home_domain(name)
    record = await read_record(context, domain)
    if record is None and context.domain_table.get(domain) is not None:
        raise _describe_removal(domain)
    if dry_run and record is not None and needs_count(record):
        async with context.get_planned_usage(domain).lock:
            yield record
        return
    if record is None or dry_run:
        yield record
        return
    while True:
        is_counted = needs_count(record)
        if is_counted:  # The first search builds an index, which can outlast a lock.
            await search.count_names(context.client, ACCOUNT_KINDS, [domain])
        async with hold_stripe(context, domain, is_counted=is_counted):
            record = await read_record(context, domain)
            if record is None:
                raise _describe_removal(domain)
            # A limit that has just been set requires another stripe.
            if is_counted or not needs_count(record):
                yield record
                return


async def _apply_defaults(
    context: AdminContext, record: DomainRecord, wanted: AccountLimits
) -> AccountLimits:
    defaults = (record.default_quota_bytes, record.default_quota_messages)
    if defaults == (None, None) and not _limits_storage(record):
        return wanted
    policy = (await context.client.cluster_map()).policy
    if wanted.max_bytes is None:
        default_bytes = record.default_quota_bytes
        if default_bytes is None:
            default_bytes = policy.default_max_bytes
        bounds = (default_bytes, record.max_quota_bytes, context.authority.max_quota_bytes)
        wanted = replace(wanted, max_bytes=min(filter(None, bounds), default=0))
    if wanted.max_messages is None:
        default_messages = record.default_quota_messages
        if default_messages is None:
            default_messages = policy.default_max_messages
        wanted = replace(wanted, max_messages=default_messages)
    return wanted


async def _is_in_use(context: AdminContext, domain: str) -> bool:
    try:
        return bool(await search.find_used_domains(context.client, [domain]))
    except errors.MailraftError:
        # A guard against typing errors must not make a creation depend on every shard.
        return True


def _counts_accounts(record: DomainRecord) -> bool:
    return record.max_accounts is not None or record.max_total_bytes is not None


def _counts_storage(record: DomainRecord) -> bool:
    return record.max_total_bytes is not None


def _counts_aliases(record: DomainRecord) -> bool:
    return record.max_aliases is not None


def _limits_storage(record: DomainRecord) -> bool:
    return record.max_quota_bytes is not None or record.max_total_bytes is not None


def _describe_alias_domain(record: DomainRecord) -> InvalidValueError:
    target = unicode_domain(record.alias_of)
    return InvalidValueError(
        f"{unicode_domain(record.name)} is an alias of {target}, so a name in it would take mail "
        f"from {target}; create the name there instead",
        "id",
    )


def _describe_removal(domain: str) -> StateConflictError:
    return StateConflictError(f"the domain {unicode_domain(domain)} has just been removed")
