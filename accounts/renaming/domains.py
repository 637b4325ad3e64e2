"""Renames a mail domain, which is only the end of account IDs and alias names.

The rename records its intent first, which makes gateways defer the mail for a new address that
does not exist yet. It then creates every new name, before it renames the first account. An old name
becomes an alias of its new name only after that, so both addresses receive mail wherever the rename
is interrupted. Each pass lists all names a fixed number of times.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts.addresses.delimiter import DEFAULT_DELIMITER, RecipientDelimiter
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.rename_intents import (
    DOMAIN_INTENT_MAX_AGE_S,
    get_domain_intent_name,
    parse_domain_intent,
)
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.aliases import storage
from mailraft.accounts.aliases.references import AliasChange, AliasReferences, list_entries
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.renaming.domain_plan import DomainPlan
from mailraft.accounts.renaming.intents import (
    BusyAccountError,
    RenameConflictError,
    get_domain,
    wait_for_name_indexes,
)
from mailraft.accounts.renaming.protocol import AccountRename
from mailraft.accounts.renaming.settings import check_operator
from mailraft.accounts.search import require_unlimited_scope
from mailraft.client import AsyncClient
from mailraft.common.concurrency import run_concurrently
from mailraft.common.errors import SettingsError
from mailraft.common.progress import ProgressBar
from mailraft.wire import errors, feature_levels, limits
from mailraft.wire.addresses import ascii_domain, fold, is_valid_domain

# An account needs dozens of calls in sequence. Concurrent calls share frames and log entries.
CONCURRENT_NAMES_MAX: Final = 32
CONCURRENT_COPIES_MIN: Final = 8
# A further pass moves the accounts that were created during the previous one.
PASSES_MAX: Final = 5
# The command gives up after this many runs in a row that fail without renaming an account.
STALLED_RUNS_MAX: Final = 5
RESUME_DELAY_S = 2.0
_TEMPORARY_ERRORS: Final = (errors.UnavailableError, errors.TimedOutError, errors.OverloadedError)


class DomainRenameResult(NamedTuple):
    """What a domain rename has moved, or would move.

    `accounts` and `aliases` map old names to new ones. `referrers` names the other aliases and
    forwarding accounts that have targets in the old domain.
    """

    old: str
    new: str
    accounts: dict[str, str]
    aliases: dict[str, str]
    referrers: list[str]
    messages: int
    notes: list[str]


async def preview_domain_rename(
    client: AsyncClient,
    old: str,
    new: str,
    *,
    operator: AsyncClient | None = None,
    delimiter: RecipientDelimiter = DEFAULT_DELIMITER,
) -> DomainRenameResult:
    """Return what `rename_domain` would do, with warnings as notes, or raise what it would."""
    plan = await _load_plan(client, old, new)
    result = await _check(client, operator or client, plan)
    names = NewNameCheck(client, plan.entries, domains=DomainTable().with_delimiter(delimiter))
    for before, after in result.accounts.items():
        if plan.find(after) is None:
            result.notes.extend(await names.check_account(after, replacing=before))
    return result


async def rename_domain(
    client: AsyncClient,
    old: str,
    new: str,
    *,
    operator: AsyncClient | None = None,
    drop_old_addresses: bool = False,
    bar: ProgressBar | None = None,
    delimiter: RecipientDelimiter = DEFAULT_DELIMITER,
) -> DomainRenameResult:
    """Move all accounts and aliases to another domain, or resume an interrupted rename.

    `operator` is a client that may export passwords. Admins and tokens keep the old domain unless
    the caller revokes it, which needs the web key. Raises ClusterError or MailraftError.
    """
    plan = await _load_plan(client, old, new)
    result = await _check(client, operator or client, plan)
    rename = _DomainRename(client, operator or client, bar, result, delimiter)
    return await rename.run(plan, drop_old_addresses=drop_old_addresses)


async def abandon_domain_rename(
    client: AsyncClient, old: str, new: str, *, operator: AsyncClient | None = None
) -> None:
    """Give up an unfinished domain rename, without undoing it.

    What has moved stays in the new domain, and the other new names become aliases of their old
    names, so no address stops working. Raises RenameConflictError or MailraftError.
    """
    plan = await _load_plan(client, old, new)
    recorded = {parse_domain_intent(each.name, each.targets) for each in plan.intents}
    if recorded != {(plan.old, plan.new)}:
        raise RenameConflictError(
            f"there is no unfinished rename of {old} to {new}", "see: mailraft account renames"
        )

    async def abandon(name: str) -> None:
        rename = AccountRename(client, name, plan.rename(name), operator=operator)
        if await rename.has_begun():
            await rename.abandon()

    async def point_back(alias: DirectoryEntry) -> None:
        copy = plan.find(plan.rename(alias.name))
        if copy and not copy.is_account and list(copy.targets) == plan.rename_all(alias.targets):
            with contextlib.suppress(errors.EtagMismatchError):  # It is no longer a mere copy.
                await storage.replace_targets(client, copy, [alias.name])

    await _for_each(plan.accounts, abandon)
    await _for_each(
        plan.unreleased_accounts,
        lambda name: AccountRename(client, name, plan.rename(name), operator=operator).run(),
    )
    await _for_each(plan.aliases, point_back)
    await _remove_intent(client, plan)


class _DomainRename:
    """One run of a domain rename, which adds what it moves to `result`."""

    def __init__(
        self,
        client: AsyncClient,
        operator: AsyncClient,
        bar: ProgressBar | None,
        result: DomainRenameResult,
        delimiter: RecipientDelimiter,
    ) -> None:
        self._table = DomainTable().with_delimiter(delimiter)
        self._client, self._operator, self._bar, self._result = client, operator, bar, result
        self._names_created_s = time.monotonic()
        self._messages = self._stalled_runs = 0
        self._copied: dict[str, DirectoryEntry] = {}
        self._concurrent_copies = CONCURRENT_NAMES_MAX

    async def run(self, plan: DomainPlan, *, drop_old_addresses: bool) -> DomainRenameResult:
        """Rename the domain. After a temporary failure, resume as a repeated command would."""
        while True:
            try:
                if self._stalled_runs:
                    plan = await _load_plan(self._client, plan.old, plan.new)
                    if plan.accounts or plan.aliases:
                        plan.check()
                return await self._run_once(plan, drop_old_addresses)
            except _TEMPORARY_ERRORS:
                self._stalled_runs += 1
                if self._stalled_runs == STALLED_RUNS_MAX:
                    raise
            # The rename itself may have overloaded the cluster.
            self._concurrent_copies = max(self._concurrent_copies // 2, CONCURRENT_COPIES_MIN)
            await asyncio.sleep(RESUME_DELAY_S)

    async def _run_once(self, plan: DomainPlan, drop_old_addresses: bool) -> DomainRenameResult:
        client = self._client
        for _ in range(PASSES_MAX):
            if not (plan.accounts or plan.aliases or plan.copies):
                break
            await self._record_intent(plan)
            if await self._remove_stale_targets(plan):
                plan = await _load_plan(client, plan.old, plan.new)
            renames = await self._create_new_names(plan)
            failures = await run_concurrently(
                (partial(self._rename_account, each) for each in renames), self._concurrent_copies
            )
            if failure := next(filter(None, failures), None):
                raise failure
            await _for_each(plan.aliases, partial(self._move_alias, plan))
            plan = await _load_plan(client, plan.old, plan.new)
            plan.check()
        else:
            raise BusyAccountError(
                f"accounts or aliases keep being created in {plan.old}", "repeat the command"
            )
        # Rewriting such an alias would make it refer to itself.
        await _delete_aliases(client, filter(plan.points_back, plan.entries))
        await _for_each(plan.plan_targets(), lambda change: change.apply(client, self._table))
        if plan.intents:
            await self._wait_for_gateways(plan)
        if drop_old_addresses:
            in_old = (each for each in plan.entries if get_domain(each.name) == plan.old)
            await _delete_aliases(client, in_old)
        await _remove_intent(client, plan)
        return self._result._replace(messages=self._messages)

    async def _record_intent(self, plan: DomainPlan) -> None:
        recorded = {each.name for each in plan.intents}
        for name in map(get_domain_intent_name, (plan.new, plan.old)):
            if name not in recorded:
                await self._client.set_alias(name, [f"@{plan.old}", f"@{plan.new}"])
        # Gateways do not check for the intent each time that they find a less specific name.
        fold_user = self._table.delimiter.fold_user
        users = {fold_user(each.name) for each in plan.entries if not get_domain(each.name)}
        moving = (*plan.accounts, *(each.name for each in plan.aliases))
        if any(
            fold_user(each) in users or not fold(each).startswith(f"{fold_user(each)}@")
            for each in moving
        ):
            await asyncio.sleep(DOMAIN_INTENT_MAX_AGE_S)

    async def _remove_stale_targets(self, plan: DomainPlan) -> bool:
        """Remove the targets that were meant for deleted accounts, and return whether there were
        any. They would reach the successors of those accounts once these have become aliases.
        """
        stale: defaultdict[DirectoryEntry, dict[str, str]] = defaultdict(dict)
        references = AliasReferences(self._client, plan.entries, self._table)
        for holder, target, _ in await references.find_stale():
            if plan.old in map(get_domain, (holder.name, *holder.targets)):
                stale[holder][target] = ""
        await _for_each(
            stale.items(), lambda each: AliasChange(*each).apply(self._client, self._table)
        )
        return bool(stale)

    async def _create_new_names(self, plan: DomainPlan) -> list[AccountRename]:
        """Create the copies of all accounts and aliases, and return the renames of the accounts."""
        client, moves_anyone = self._client, not plan.is_merger()
        renames = [
            AccountRename(
                client,
                name,
                plan.rename(name),
                self._bar,
                self._operator,
                moves_anyone=moves_anyone,
            )
            for name in (*plan.accounts, *plan.unreleased_accounts)
        ]
        for rename in renames:
            rename.local_domains = self._table
            rename.renames_domain = True
        # A rename whose copy exists is taken over when its turn comes.
        missing = (each for each in renames if each.new not in plan.copies)
        await _for_each(missing, AccountRename.prepare)
        self._result.accounts.update((each, plan.rename(each)) for each in plan.accounts)
        self._result.aliases.update((each.name, plan.rename(each.name)) for each in plan.aliases)
        # The catch-all comes last, because gateways of 0.5.0 do not know the intent.
        catch_alls = [each for each in plan.aliases if each.name.startswith("@")]
        others = [each for each in plan.aliases if not each.name.startswith("@")]
        for aliases in (others, catch_alls):
            await _for_each(aliases, partial(self._copy_alias, plan))
        self._names_created_s = time.monotonic()
        if (await client.capabilities()).feature_level < feature_levels.RENAMES:
            await self._cover_deletions(plan)
        return renames

    async def _cover_deletions(self, plan: DomainPlan) -> None:
        """Map the old domain to the new one, for the moment between a deletion and its alias."""
        old, new = plan.find(f"@{plan.old}"), plan.find(f"@{plan.new}")
        if old is not None:
            await self._move_alias(plan, old)
        elif new is None or not plan.points_back(new):
            await self._client.set_alias(f"@{plan.old}", [f"@{plan.new}"])

    async def _rename_account(self, rename: AccountRename) -> errors.DataLossError | None:
        """Rename an account. The error of a lost body is returned, so that the others continue."""
        try:
            messages = await rename.run()
        except errors.DataLossError as error:
            return error
        self._messages += messages
        self._stalled_runs = 0
        self._result.notes.extend(f"{rename.new}: {each}" for each in rename.notes)
        return None

    async def _copy_alias(self, plan: DomainPlan, alias: DirectoryEntry) -> DirectoryEntry | None:
        """Copy an alias to its new name. Return what was copied, or None if it has moved."""
        name = plan.get_new_alias_name(alias.name)

        async def attempt() -> DirectoryEntry | None:
            copy = await storage.read_alias(self._client, name)
            current = await storage.read_alias(self._client, alias.name)
            if not current.targets or not plan.is_moving(current):
                return None
            # A second copy of the same targets would undo a change under the new name.
            if self._copied.get(name) != current or not copy.targets:
                await storage.replace_targets(self._client, copy, plan.rename_all(current.targets))
                self._copied[name] = current
            return current

        return await retry_on_conflict(name, attempt)

    async def _move_alias(self, plan: DomainPlan, alias: DirectoryEntry) -> None:
        async def attempt() -> None:
            if copied := await self._copy_alias(plan, alias):
                await storage.replace_targets(self._client, copied, [plan.rename(alias.name)])

        await retry_on_conflict(alias.name, attempt)

    async def _wait_for_gateways(self, plan: DomainPlan) -> None:
        """Wait until no lookup can still miss a new name, so that the intent is not needed."""
        await asyncio.sleep(self._names_created_s + DOMAIN_INTENT_MAX_AGE_S - time.monotonic())
        if any(get_domain(e.name) == plan.new and fold(e.name) != e.name for e in plan.entries):
            await wait_for_name_indexes(self._names_created_s, len(plan.entries))


async def _load_plan(client: AsyncClient, old: str, new: str) -> DomainPlan:
    for domain in (old, new):
        if not is_valid_domain(domain):
            raise SettingsError(f"{domain!r} is not a valid domain", "example: example.org")
    old, new = ascii_domain(old), ascii_domain(new)
    if old == new:
        raise SettingsError("the old and the new domain are the same")
    await require_unlimited_scope(client)
    return DomainPlan(old, new, await list_entries(client))


async def _check(
    client: AsyncClient, operator: AsyncClient, plan: DomainPlan
) -> DomainRenameResult:
    """Check that everything can move, before the first change, and describe the plan."""
    plan.check()

    async def check_account(name: str) -> int:
        account = await AccountRename(client, name, plan.rename(name)).check()
        await check_operator(client, operator, account.account_id)
        return account.usage.messages

    if plan.intents:
        # The first run has checked each account, and mail may be deferred until this one proceeds.
        moving, listing = set(plan.accounts), client.list_accounts(page_size=limits.PAGE_SIZE_MAX)
        counts = [each.usage.messages async for each in listing if each.account_id in moving]
    else:
        counts = await _for_each(plan.accounts, check_account)
    return DomainRenameResult(
        plan.old,
        plan.new,
        accounts={each: plan.rename(each) for each in plan.accounts},
        aliases={each.name: plan.rename(each.name) for each in plan.aliases},
        referrers=[each.holder.name for each in plan.plan_targets()],
        messages=sum(counts),
        notes=[],
    )


async def _remove_intent(client: AsyncClient, plan: DomainPlan) -> None:
    cover = plan.find(f"@{plan.old}")
    # Without a catch-all, the alias would make Postfix accept mail for unknown users.
    if cover and plan.intents and not plan.is_moving(cover) and not plan.find(f"@{plan.new}"):
        is_temporary = cover.targets_set_ms >= min(each.targets_set_ms for each in plan.intents)
        await _delete_aliases(client, [cover] if is_temporary else [])
    await _delete_aliases(client, plan.intents)


async def _delete_aliases(client: AsyncClient, aliases: Iterable[DirectoryEntry]) -> None:
    async def delete(alias: DirectoryEntry) -> None:
        with contextlib.suppress(errors.AliasNotFoundError):
            await client.delete_alias(alias.name)

    await _for_each(aliases, delete)


async def _for_each[T, R](items: Iterable[T], step: Callable[[T], Awaitable[R]]) -> list[R]:
    return await run_concurrently((partial(step, each) for each in items), CONCURRENT_NAMES_MAX)
