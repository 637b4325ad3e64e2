"""Restores what a forced recovery has lost from a kept copy, or from the disk of an old node."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, aclosing, closing
from functools import partial
from pathlib import Path

from mailraft.cluster.backup.restoring.account import (
    AccountSnapshot,
    iter_account_ids,
    read_account,
)
from mailraft.cluster.backup.restoring.account_restore import AccountRestore
from mailraft.cluster.backup.restoring.account_writer import RestoreTarget
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.comparison import (
    OldAccount,
    compare_account,
    find_account,
    find_renamed_account,
)
from mailraft.cluster.backup.restoring.copy_directory import (
    READ_ERRORS,
    CopiedShard,
    CopyDirectoryError,
    StoredReplica,
    open_copy_directory,
)
from mailraft.cluster.backup.restoring.deliveries import DeliveryIndex
from mailraft.cluster.backup.restoring.lost_account import (
    ACCOUNT_ERRORS,
    CONCURRENT_ACCOUNTS,
    LostAccountRestore,
    compare_renamed,
    find_changed,
    find_successor,
)
from mailraft.cluster.backup.restoring.lost_names import NameComparison, SurvivalBounds
from mailraft.cluster.backup.restoring.old_grantees import OldGrantees
from mailraft.cluster.backup.restoring.recovery import (
    RecoveryRestoreResult,
    collect_recovered_slots,
)
from mailraft.cluster.backup.restoring.restore import count_recoveries
from mailraft.cluster.backup.shard_map import count_recoveries_of
from mailraft.cluster.backup.time_format import format_time
from mailraft.common.concurrency import run_concurrently
from mailraft.node.cold.access import OpenBucket
from mailraft.node.mailstore.queries.documents import scan_names
from mailraft.v1.cluster_pb2 import ClusterMap
from mailraft.wire import reserved_attributes
from mailraft.wire.documents import FORMER_NAMES
from mailraft.wire.slots import compute_slot


async def restore_from_copy(
    directory: Path,
    target: RestoreTarget,
    account_ids: Collection[str] | None = None,
    *,
    into: str = "",
    bucket: OpenBucket | None = None,
    requeue: bool = False,
    dry_run: bool = False,
    scratch_directory: Path | None = None,
    on_progress: Callable[[int], None] = lambda _: None,
) -> RecoveryRestoreResult:
    """Restore the lost changes that a directory has, by default to all accounts.

    With `into`, the lost mail of one account goes to that account. Cold bodies are read from
    `bucket`. Whatever cannot be read or restored is listed in the result, and does not hold up the
    rest. Raises CopyDirectoryError, ClusterError if no shard had a forced recovery, or
    MailraftError.
    """
    recovered_slots = collect_recovered_slots(target)
    restore = AccountRestore(
        None,
        target.map.cluster_id,
        target,
        before_recovery=True,
        requeue=requeue,
        accept_partial=True,
        dry_run=dry_run,
        on_progress=on_progress,
    )
    histories = count_recoveries(target, target.map.cluster_id)
    with open_copy_directory(directory, target.map.cluster_id, scratch_directory) as opened:
        # A shard that only the old site has split off is not in the map.
        newest = max(histories.values())
        replicas = [e for e in opened.replicas if e.history < histories.get(e.group, newest)]
        if not replicas and not opened.problems:
            message = f"{directory} has no replica from before a forced recovery"
            raise CopyDirectoryError("; ".join([message, *opened.notes]), "try another old node")
        grantees = OldGrantees(target, None, partial(_open_owner, target.map, replicas))
        run = _CopyRestore(restore, account_ids, into, grantees)
        run.result.notes += opened.notes
        run.result.failed += opened.problems
        async with aclosing(grantees):
            for replica in replicas:
                await run.restore_replica(replica, bucket)
    run.report_gaps(recovered_slots)
    return run.result


def _open_owner(
    cluster_map: ClusterMap, replicas: list[StoredReplica], name: str
) -> AbstractContextManager[CopiedShard]:
    """Open the most advanced replica that stores an account, or raise NotArchivedError."""
    for each in replicas:
        if not each.is_witness and each.has_slot(cluster_map, compute_slot(name)):
            return each.open(cluster_map, None)
    raise NotArchivedError("this directory has no replica of its shard")


class _CopyRestore:
    """One run of `restore_from_copy`."""

    def __init__(
        self,
        restore: AccountRestore,
        account_ids: Collection[str] | None,
        into: str,
        grantees: OldGrantees,
    ) -> None:
        self._restore = restore
        self._target = restore.target
        self._account_ids = account_ids
        self._into = into
        self._grantees = grantees
        self._names = NameComparison(self._target.client, self._target.nodes)
        self._unseen = set(account_ids or ())
        self._slots: set[int] = set()  # The replicas that were read have owned these slots.
        self.result = RecoveryRestoreResult()

    async def restore_replica(self, replica: StoredReplica, bucket: OpenBucket | None) -> None:
        label = f"shard {replica.group} in {replica.database}"
        if replica.is_witness:
            self.result.failed.append(
                f"{label} is a witness, whose log cannot be read without the accounts; restore "
                "from a full replica"
            )
            return
        try:
            with replica.open(self._target.map, bucket) as shard:
                if shard.damage:
                    self.result.failed.append(f"{label} lacks its newest changes: {shard.damage}")
                await self._restore_shard(shard)
                self._slots |= shard.collect_slots()
                newest = format_time(shard.clock_ms)
                self.result.notes.append(f"read {label}, whose newest change is from {newest}")
        except READ_ERRORS as error:
            self.result.failed.append(f"{label} cannot be read completely: {error}")

    def report_gaps(self, recovered_slots: dict[int, set[int]]) -> None:
        """Name the accounts and the shards for which the directory had no replica."""
        for name in sorted(self._unseen):
            if count_recoveries_of(self._target.map, name):
                self.result.failed.append(f"{name}: the account was not found in this directory")
            else:
                note = f"{name} was skipped, because its shard had no forced recovery"
                self.result.notes.append(note)
        if self._account_ids is None:
            for group, slots in recovered_slots.items():
                if not slots <= self._slots:
                    self.result.notes.append(f"shard {group} must be restored from another node")

    async def _restore_shard(self, shard: CopiedShard) -> None:
        bounds = SurvivalBounds()
        changed = await find_changed(self._target.nodes, shard, self._iter_names(shard), bounds)
        self._unseen = {each for each in self._unseen if not self._has_account(shard, each)}
        if changed:
            await self._restore_accounts(shard, changed)
        if self._account_ids is None:
            changes = self._names.compare_shard(shard, shard.assigned, bounds)
        else:
            owned = filter(shard.owns, self._iter_names(shard))
            changes = self._names.compare_accounts(None, shard, owned)
        await self.result.add_name_changes(shard.group, changes)

    async def _restore_accounts(self, shard: CopiedShard, changed: list[OldAccount]) -> None:
        async def restore(old: OldAccount) -> None:
            try:
                await self._restore_account(shard, old, requests)
            except (*ACCOUNT_ERRORS, *READ_ERRORS) as error:
                self.result.failed.append(f"{old.account_id}: {error}")

        with closing(DeliveryIndex()) as requests:
            try:
                requests.load(shard.view, {each.account_id: each.point.modseq for each in changed})
            except READ_ERRORS as error:
                self.result.notes.append(
                    f"the request IDs of shard {shard.group} cannot be read, so a delivery that "
                    f"was retried may be stored twice: {error}"
                )
            await run_concurrently((partial(restore, e) for e in changed), CONCURRENT_ACCOUNTS)

    def _has_account(self, shard: CopiedShard, name: str) -> bool:
        is_old = shard.history < count_recoveries_of(self._target.map, name)
        return is_old and read_account(shard, name) is not None

    def _iter_names(self, shard: CopiedShard) -> Iterator[str]:
        names = iter_account_ids(shard) if self._account_ids is None else set(self._account_ids)
        for name in names:
            if shard.history < count_recoveries_of(self._target.map, name):
                yield name

    async def _restore_account(
        self, shard: CopiedShard, old: OldAccount, requests: DeliveryIndex
    ) -> None:
        snapshot = read_account(shard, old.account_id)
        assert snapshot is not None, "the account was just listed"
        if self._into:
            live = await find_account(self._target.client, self._into)
        else:
            live, reason = await find_successor(self._target.client, snapshot, old)
            if live is None and not reason and _was_renamed(snapshot):
                # The cluster still has the account under its former name.
                reason = "the recovery has lost the rename that gave it this name"
            if reason:
                await self._report_skipped(snapshot, old, reason)
                self.result.add_changes(await compare_renamed(self._target, snapshot, old))
                return
        restore = LostAccountRestore(self._restore, snapshot, old, self._grantees, requests)
        self.result.add_account(await restore.write(self._into or old.account_id, live))

    async def _report_skipped(
        self, snapshot: AccountSnapshot, old: OldAccount, reason: str
    ) -> None:
        """Name an account that has no successor. It is a failure only if mail is missing."""
        client = self._target.client
        name = old.account_id
        # An operator may have restored the mail with --into.
        other = await find_renamed_account(client, name) or await find_account(client, name)
        messages = snapshot.iter_messages()
        comparison = await compare_account(client, self._target.nodes, old, messages, other)
        if not comparison.missing:
            self.result.notes.append(f"{name} was skipped, because {reason}; no mail is missing")
            return
        is_renamed = other is not None and other.account_id != name
        into = shlex.quote(other.account_id) if other is not None and is_renamed else "ACCOUNT"
        self.result.failed.append(
            f"{name}: {len(comparison.missing)} messages were not restored, because {reason}; to "
            f"restore them, name it alone and add --into {into}"
        )


def _was_renamed(snapshot: AccountSnapshot) -> bool:
    """Return whether a rename has created an account, or was about to."""
    if any(each.key == reserved_attributes.RENAME_COPY for each in snapshot.record.attributes):
        return True
    return any(scan_names(snapshot.shard.view, snapshot.account_id, 0, FORMER_NAMES.prefix))
