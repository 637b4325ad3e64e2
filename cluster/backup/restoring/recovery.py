"""Restores what a forced recovery has lost to many accounts, and reads each shard only once."""

from __future__ import annotations

from bisect import insort
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from mailraft.cluster.backup.concurrency import call_store, enter_store
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import SlotOwner
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.restoring.account import (
    iter_account_ids,
    read_account,
)
from mailraft.cluster.backup.restoring.account_restore import AccountRestore
from mailraft.cluster.backup.restoring.account_writer import AccountRestoreResult, RestoreTarget
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.deliveries import DeliveryIndex
from mailraft.cluster.backup.restoring.lost_account import (
    ACCOUNT_ERRORS,
    CONCURRENT_ACCOUNTS,
    LostAccountRestore,
    compare_renamed,
    describe_old_account,
    find_changed,
    find_successor,
)
from mailraft.cluster.backup.restoring.lost_changes import ChangeStatus, LostChange
from mailraft.cluster.backup.restoring.lost_names import NameComparison, SurvivalBounds
from mailraft.cluster.backup.restoring.old_grantees import OldGrantees
from mailraft.cluster.backup.restoring.replay import RestoredShard, reconstruct_shard
from mailraft.cluster.backup.restoring.restore import count_recoveries
from mailraft.cluster.backup.restoring.snapshot_source import list_unreadable
from mailraft.cluster.errors import ClusterError
from mailraft.common.concurrency import run_concurrently
from mailraft.wire import errors
from mailraft.wire.slots import compute_slot


@dataclass(slots=True)
class RecoveryRestoreResult:
    """The accounts that were restored after a forced recovery, and those that were not."""

    accounts: list[AccountRestoreResult] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  # These name the accounts that were skipped.
    failed: list[str] = field(default_factory=list)  # Accounts and shards, with the reasons.
    # The lost changes that the notes leave to the operator, including those in `accounts`.
    not_repeated: int = 0

    def add_account(self, account: AccountRestoreResult) -> None:
        """Add the result of one account, in the order of the names."""
        insort(self.accounts, account, key=lambda each: each.account_id)
        self.not_repeated += account.not_repeated

    def add_changes(self, changes: Iterable[LostChange]) -> None:
        """Name some lost changes that belong to no restored account."""
        for each in changes:
            if each.text:
                self.notes.append(f"{each.name}: {each.text}")
            self.not_repeated += each.status is ChangeStatus.MANUAL

    async def add_name_changes(self, group: int, changes: Awaitable[list[LostChange]]) -> None:
        """Name the lost changes of a shard's names, or say why they could not be compared."""
        try:
            self.add_changes(await changes)
        # The aliases are listed in all shards, one of which must not hold up the mail of others.
        except errors.MailraftError as error:
            self.failed.append(
                f"shard {group}: its aliases and deleted accounts cannot be compared: {error}"
            )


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
    slots = collect_recovered_slots(target)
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
    grantees = OldGrantees.from_backup(target, store, cluster_id, scratch_directory)
    comparison = NameComparison(target.client, target.nodes)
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
                async with enter_store(store, reconstruction) as shard, aclosing(grantees):
                    names = await call_store(store, select, shard)
                    bounds = await _restore_shard(restore, shard, names, grantees, result)
                    if account_ids is None:
                        changes = comparison.compare_shard(shard, remaining, bounds)
                    else:
                        changes = comparison.compare_accounts(store, shard, names)
                    await result.add_name_changes(group, changes)
                    remaining.difference_update(shard.collect_slots())
                    result.notes += [each for each in shard.notes if each not in result.notes]
            except (DamagedBackupError, NotStoredError, NotArchivedError) as error:
                result.failed.append(f"shard {group}: {error}")
                break
    return result


def collect_recovered_slots(target: RestoreTarget) -> dict[int, set[int]]:
    """Return the slots of each shard that had a forced recovery, or raise ClusterError."""
    histories = count_recoveries(target, target.map.cluster_id)
    slots: dict[int, set[int]] = {group: set() for group, count in histories.items() if count}
    for each in target.map.slots:
        if each.shard in slots:
            slots[each.shard].update(range(each.first_slot, each.last_slot + 1))
    if not any(slots.values()):
        raise ClusterError("no shard had a forced recovery", "specify a time with --at instead")
    return slots


def _select_accounts(
    account_ids: Collection[str] | None, slots: Collection[int], shard: RestoredShard
) -> list[str]:
    names = iter_account_ids(shard) if account_ids is None else sorted(set(account_ids))
    return [each for each in names if compute_slot(each) in slots and shard.owns(each)]


def _list_unreadable(
    select: Callable[[RestoredShard], list[str]], shard: RestoredShard
) -> list[str]:
    return list_unreadable(shard, select(shard))


async def _restore_shard(
    restore: AccountRestore,
    shard: RestoredShard,
    names: list[str],
    grantees: OldGrantees,
    result: RecoveryRestoreResult,
) -> SurvivalBounds:
    bounds = SurvivalBounds()
    with closing(DeliveryIndex()) as requests:
        # For a few accounts, it is not worth downloading the request IDs of the whole shard.
        if shard.partial is None:
            changed = await find_changed(restore.target.nodes, shard, names, bounds)
            requests.load(shard.view, {each.account_id: each.point.modseq for each in changed})
        calls = (
            partial(_restore_one, restore, shard, each, grantees, requests, result)
            for each in names
        )
        await run_concurrently(calls, CONCURRENT_ACCOUNTS)
    return bounds


async def _restore_one(
    restore: AccountRestore,
    shard: RestoredShard,
    name: str,
    grantees: OldGrantees,
    requests: DeliveryIndex,
    result: RecoveryRestoreResult,
) -> None:
    # The check for unreadable messages has loaded the rows of the account.
    snapshot = read_account(shard, name)
    if snapshot is None:
        result.failed.append(f"{name}: the account did not exist before the recovery")
        return
    points = await restore.target.nodes.fetch_divergence_points([name])
    old = describe_old_account(snapshot, points[name])
    live, reason = await find_successor(restore.target.client, snapshot, old)
    account_restore = LostAccountRestore(restore, snapshot, old, grantees, requests)
    try:
        if reason:
            result.notes.append(
                f"{name} was skipped, because {reason}; to restore it anyway, name it alone"
            )
            result.add_changes(await compare_renamed(restore.target, snapshot, old))
        else:
            result.add_account(await account_restore.write(name, live))
    except ACCOUNT_ERRORS as error:
        result.failed.append(f"{name}: {error}")
