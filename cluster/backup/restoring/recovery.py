"""Restores what a forced recovery has lost to many accounts, and reads each shard only once."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.concurrency import call_store, enter_store
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import SlotOwner
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.restoring.account import (
    AccountSnapshot,
    iter_account_ids,
    read_account,
)
from mailraft.cluster.backup.restoring.account_writer import AccountRestoreResult, RestoreTarget
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.renamed import NameIsAliasError
from mailraft.cluster.backup.restoring.replay import RestoredShard, reconstruct_shard
from mailraft.cluster.backup.restoring.restore import AccountRestore, count_recoveries
from mailraft.cluster.backup.restoring.snapshot_source import list_unreadable
from mailraft.cluster.errors import ClusterError
from mailraft.node.mailstore.queries import queries
from mailraft.wire import errors
from mailraft.wire.slots import compute_slot


@dataclass(slots=True)
class RecoveryRestoreResult:
    """The accounts that were restored after a forced recovery, and those that were not."""

    accounts: list[AccountRestoreResult] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  # These name the accounts that were skipped.
    failed: list[str] = field(default_factory=list)  # Accounts and shards, with the reasons.


async def restore_lost_mail(
    store: BackupStore,
    cluster_id: str,
    target: RestoreTarget,
    account_ids: Collection[str] | None = None,
    *,
    requeue: bool = False,
    accept_partial: bool = False,
    dry_run: bool = False,
    scratch_directory: Path | None = None,
    on_progress: Callable[[int], None] = lambda _: None,
) -> RecoveryRestoreResult:
    """Restore what the last forced recovery of each shard has lost, by default to all accounts.

    An account that cannot be restored is listed in the result, and does not hold up the others.
    Raises ClusterError if no shard had a forced recovery, or MailraftError.
    """
    histories = count_recoveries(target, cluster_id)
    slots: dict[int, set[int]] = {group: set() for group, count in histories.items() if count}
    for each in target.map.slots:
        if each.shard in slots:
            slots[each.shard].update(range(each.first_slot, each.last_slot + 1))
    if not any(slots.values()):
        raise ClusterError("no shard had a forced recovery", "specify a time with --at instead")
    result = RecoveryRestoreResult()
    restore = AccountRestore(
        store,
        cluster_id,
        target,
        before_recovery=True,
        requeue=requeue,
        accept_partial=accept_partial,
        dry_run=dry_run,
        on_progress=on_progress,
    )
    for name in account_ids or ():
        if not any(compute_slot(name) in each for each in slots.values()):
            result.notes.append(f"{name} was skipped, because its shard had no forced recovery")
    for group, remaining in slots.items():
        if account_ids is not None:
            remaining.intersection_update(map(compute_slot, account_ids))
        while remaining:
            select = partial(_select_accounts, account_ids, remaining)
            reconstruction = reconstruct_shard(
                store,
                cluster_id,
                SlotOwner(min(remaining)),
                None,
                before_history=histories[group],
                on_demand=account_ids is not None,
                accept_partial=accept_partial,
                find_unreadable=partial(_list_unreadable, select),
                scratch_directory=scratch_directory,
                on_progress=on_progress,
            )
            try:
                async with enter_store(store, reconstruction) as shard:
                    for name in await call_store(store, select, shard):
                        await _restore_one(restore, shard, name, result)
                    remaining.difference_update(shard.collect_slots())
                    result.notes += [each for each in shard.notes if each not in result.notes]
            except (DamagedBackupError, NotStoredError, NotArchivedError) as error:
                result.failed.append(f"shard {group}: {error}")
                break
    return result


def _select_accounts(
    account_ids: Collection[str] | None, slots: Collection[int], shard: RestoredShard
) -> list[str]:
    names = iter_account_ids(shard) if account_ids is None else sorted(set(account_ids))
    return [each for each in names if compute_slot(each) in slots and shard.owns(each)]


def _list_unreadable(
    select: Callable[[RestoredShard], list[str]], shard: RestoredShard
) -> list[str]:
    return list_unreadable(shard, select(shard))


async def _restore_one(
    restore: AccountRestore, shard: RestoredShard, name: str, result: RecoveryRestoreResult
) -> None:
    snapshot = await call_store(restore.store, read_account, shard, name)
    if snapshot is None:
        result.failed.append(f"{name}: the account did not exist before the recovery")
    elif reason := await _find_reason_to_skip(restore.target.client, snapshot):
        result.notes.append(
            f"{name} was skipped, because {reason}; to restore it anyway, name it alone"
        )
    else:
        try:
            result.accounts.append(await restore.write(snapshot, name))
        except (
            DamagedBackupError,
            NameIsAliasError,
            errors.AccountNotFoundError,
            errors.LimitReachedError,
            errors.OverQuotaError,
        ) as error:
            result.failed.append(f"{name}: {error}")


async def _find_reason_to_skip(client: AsyncClient, snapshot: AccountSnapshot) -> str:
    """Return why a restore could undo a deletion or give mail to another person, or ""."""
    created_ms = snapshot.record.created_ms
    try:
        live = await client.get_account(snapshot.account_id, consistency=Consistency.LINEARIZABLE)
    except errors.AccountNotFoundError as error:
        # Without a later deletion, the recovery has lost the creation of the account.
        # After a wrong date, a later deletion can have an earlier time, so any unknown one counts.
        deleted_ms = int(error.metadata.get("deleted_time_ms", "0"))
        known_ms = queries.deletion_time_ms(snapshot.shard.view, snapshot.account_id)
        is_deleted = deleted_ms >= created_ms or deleted_ms not in (0, known_ms)
        return "it has been deleted or renamed since" if is_deleted else ""
    return "" if live.created_time_ms == created_ms else "it has been created again"
