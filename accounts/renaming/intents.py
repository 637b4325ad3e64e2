"""Reads the progress of renames from the store, and defines the errors of a rename."""

from __future__ import annotations

import asyncio
import enum
import time
from typing import NamedTuple

from mailraft.accounts.addresses.directory import INDEX_MAX_AGE_S
from mailraft.accounts.addresses.name_index import NAMES_PER_S
from mailraft.accounts.addresses.rename_intents import CopyMark, SourceMark, parse_domain_intent
from mailraft.client import AsyncClient, Consistency
from mailraft.common.errors import ClusterError
from mailraft.v1 import account_pb2
from mailraft.wire import errors, limits
from mailraft.wire.addresses import MailAddress, ascii_domain


class BusyAccountError(ClusterError):
    """The account changes faster than the rename can copy the changes."""

    reason = "ACCOUNT_BUSY"


class RenameConflictError(ClusterError):
    """The state of an unfinished rename does not permit the operation."""

    reason = "RENAME_CONFLICT"


class UnfinishedRenameError(RenameConflictError):
    """Another rename of the same account or domain is unfinished."""

    def __init__(self, old: str, new: str) -> None:
        super().__init__(
            f"the rename of {old} to {new} is unfinished",
            "repeat that command, or give it up with --abandon",
        )


class RenameSupersededError(ClusterError):
    """Another run has taken over the rename, or has abandoned it."""

    reason = "RENAME_SUPERSEDED"


class Stage(enum.StrEnum):
    """How far an unfinished rename has come."""

    COPYING = "copying"  # The old name is still in use, so the rename can be abandoned.
    FINISHING = "finishing"  # The new account has taken over.
    ORPHANED = "orphaned"  # The old account was deleted before its copy was complete.


class UnfinishedRename(NamedTuple):
    """A rename that is running or was interrupted. `kind` is "account" or "domain"."""

    kind: str
    old: str
    new: str
    stage: Stage


def get_domain(name: str) -> str:
    """Return the canonical domain of an account ID, alias name or target, or "" if it has none."""
    return ascii_domain(MailAddress.parse(name).domain)


def get_stage(mark: CopyMark, source: account_pb2.Account | None) -> Stage:
    """Return the stage of the rename that made a copy. `source` has the old name at present."""
    if source is not None and source.incarnation == mark.incarnation:
        return Stage.COPYING
    return Stage.FINISHING if mark.is_complete else Stage.ORPHANED


async def read_account(client: AsyncClient, name: str) -> account_pb2.Account | None:
    """Return the current state of the account with exactly this name, or None."""
    try:
        return await client.get_account(name, consistency=Consistency.LINEARIZABLE)
    except errors.AccountNotFoundError:
        return None


async def read_targets(client: AsyncClient, name: str) -> list[str]:
    """Return the targets of the alias with exactly this name, or none if there is no such alias."""
    try:
        return list((await client.get_alias(name)).targets)
    except errors.AliasNotFoundError:
        return []


async def list_unfinished(client: AsyncClient) -> list[UnfinishedRename]:
    """Return all unfinished renames. A domain rename stands for the renames of its accounts."""
    domains = {
        intent
        async for alias in client.list_aliases(page_size=limits.PAGE_SIZE_MAX)
        if (intent := parse_domain_intent(alias.name, tuple(alias.targets)))
    }
    stages: dict[tuple[str, str], Stage] = {}
    async for account in client.list_accounts(
        page_size=limits.PAGE_SIZE_MAX, consistency=Consistency.LINEARIZABLE
    ):
        if source_mark := SourceMark.read(account):
            stages.setdefault((account.account_id, source_mark.new), Stage.COPYING)
        if mark := CopyMark.read(account):
            source = await read_account(client, mark.old)
            stages[mark.old, account.account_id] = get_stage(mark, source)
    return [UnfinishedRename("domain", *each, Stage.COPYING) for each in sorted(domains)] + [
        UnfinishedRename("account", old, new, stage)
        for (old, new), stage in sorted(stages.items())
        if (get_domain(old), get_domain(new)) not in domains or stage is Stage.ORPHANED
    ]


async def wait_for_name_indexes(created_s: float, names: int) -> None:
    """Wait until every gateway finds the names that existed at `created_s` in any letter case.

    This is necessary only for names that are not in canonical form. The time is that of
    time.monotonic(), and `names` is the number of all accounts and aliases.
    """
    await asyncio.sleep(created_s + INDEX_MAX_AGE_S + names / NAMES_PER_S - time.monotonic())
