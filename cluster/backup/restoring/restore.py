"""Restores one account, or restores an entire cluster into a new one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, AsyncExitStack, aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from google.protobuf.json_format import ParseDict

from mailraft.accounts.copy.policy import CopyPolicy
from mailraft.accounts.copy.target import read_state
from mailraft.cluster.backup.concurrency import call_store, enter_store
from mailraft.cluster.backup.format.archive import list_segment_names, load_head, read_head
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.forced_marks import describe_abandoned
from mailraft.cluster.backup.format.manifest import SlotOwner, list_manifest_names
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.pack_client import PackClient
from mailraft.cluster.backup.restoring.account import (
    AccountSnapshot,
    iter_account_ids,
    read_account,
)
from mailraft.cluster.backup.restoring.account_restore import (
    UNFINISHED_ATTRIBUTE,
    AccountRestore,
    check_none_lost,
    create_account_from,
    mark_logins_restored,
    refuse_lost_requests,
)
from mailraft.cluster.backup.restoring.account_writer import (
    AccountRestoreResult,
    RestoreTarget,
    preview_new_account,
    write_account,
)
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.cold_messages import ColdMessageMover
from mailraft.cluster.backup.restoring.comparison import find_account
from mailraft.cluster.backup.restoring.known_backups import KnownBackups
from mailraft.cluster.backup.restoring.logins import has_saved_passwords, restore_logins
from mailraft.cluster.backup.restoring.lost_account import (
    LostAccountRestore,
    describe_old_account,
    find_successor,
    restore_old_mailbox,
)
from mailraft.cluster.backup.restoring.names import SavedNames
from mailraft.cluster.backup.restoring.old_grantees import OldGrantees
from mailraft.cluster.backup.restoring.renamed import suggest_other_name
from mailraft.cluster.backup.restoring.replay import RestoredShard, reconstruct_shard
from mailraft.cluster.backup.restoring.rights import SavedRights
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource, list_unreadable
from mailraft.cluster.backup.shard_map import count_recoveries_of, find_shard
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.common.concurrency import run_concurrently
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire import errors, tokens
from mailraft.wire.data_kinds import Operation
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.slots import SLOTS, compute_slot

__all__ = [
    "AccountAbsentAtTimeError",
    "ClusterRestoreResult",
    "RestoreTarget",
    "check_different_cluster",
    "read_revocations",
    "read_settings",
    "restore_account",
    "restore_cluster",
]

# The number of accounts that are restored concurrently.
CONCURRENT = 8
ProgressCallback = Callable[[int], None]


class AccountAbsentAtTimeError(ClusterError):
    """The account did not exist at the requested time."""

    exit_code = ExitCode.NOT_FOUND
    reason = "NO_ACCOUNT_THEN"


@dataclass(slots=True)
class ClusterRestoreResult:
    """The totals of a cluster restore."""

    shards: int = 0
    accounts: int = 0
    messages: int = 0
    appended: int = 0
    new_bytes: int = 0
    clock_ms: int = 0  # The timestamp of the newest restored command.
    kept: int = 0  # Messages that are not in the backup and were kept.
    deleted: int = 0  # Messages that were expunged since an earlier attempt restored them.
    notes: list[str] = field(default_factory=list)  # How restored mailboxes differ from the backup.
    damaged: list[str] = field(default_factory=list)  # Messages that are damaged in the backup.
    # Accounts that were not completed, with reasons.
    failed: list[str] = field(default_factory=list)
    documents: int = 0  # Documents, such as Sieve scripts, that were written.
    requeued: int = 0  # Outgoing mails that were queued again.
    cold: int = 0  # Bodies that were moved to cold storage.
    is_installed: bool = False  # The shards were installed, so all IDs are kept.
    copy_reason: str = ""  # Why the accounts were copied instead.


async def restore_account(
    store: BackupStore,
    cluster_id: str,
    target: RestoreTarget,
    account_id: str,
    *,
    at_ms: int | None = None,
    backup: str = "",
    into: str = "",
    mailbox: str | None = None,
    keep_new: bool = False,
    before_recovery: bool = False,
    requeue: bool = False,
    accept_partial: bool = False,
    dry_run: bool = False,
    scratch_directory: Path | None = None,
    on_progress: ProgressCallback = lambda _: None,
) -> AccountRestoreResult:
    """Restore an account to a point in time, in place or into another account.

    An in-place restore expunges later messages unless `keep_new` is set. The contents of a
    different account, or of a different incarnation of this one, are kept. In another cluster, the
    account starts a new incarnation (docs/design/recovery.md). With `before_recovery`, only the
    data lost in the shard's last forced recovery is restored. With `requeue`, the outgoing mail
    that was queued at that time is sent, although it may have been sent since. With `mailbox`, a
    path, only the missing messages of that mailbox and its descendants are added. Quotas are
    ignored.

    Nothing is written if the requested state is incomplete, unless `accept_partial` is set.
    Messages whose bodies the backup omits are skipped in any case, and listed in `damaged`. A
    restore to the end of an archive whose head file is lost implies `keep_new`.

    Raises AccountAbsentAtTimeError, MailboxAbsentAtTimeError, NotArchivedError, DamagedBackupError
    or MailraftError.
    """
    name, start_state = into or account_id, ""
    # Reading the backup can take hours, and the mail that arrives meanwhile must be kept.
    with suppress(errors.AccountNotFoundError):
        start_state = await read_state(target.client, name)
    await call_store(store, check_has_backup, store, cluster_id)
    reconstruction = reconstruct_shard(
        store,
        cluster_id,
        SlotOwner(compute_slot(account_id)),
        at_ms,
        backup=backup,
        before_history=_get_current_history(target, cluster_id, account_id)
        if before_recovery
        else 0,
        on_demand=True,
        accept_partial=accept_partial,
        find_unreadable=partial(list_unreadable, account_ids=[account_id], mailbox=mailbox),
        scratch_directory=scratch_directory,
        on_progress=on_progress,
    )
    async with enter_store(store, reconstruction) as shard:
        snapshot = await call_store(store, read_account, shard, account_id)
        if snapshot is None:
            message = f"account {account_id!r} did not exist at that time"
            hint = await suggest_other_name(target.client, account_id)
            raise AccountAbsentAtTimeError("; ".join([message, *shard.notes]), hint)
        if at_ms is None and not backup and not before_recovery:
            _warn_if_abandoned(shard, target, cluster_id, account_id)
        # The last segments may have been lost together with the head file.
        may_end_early = at_ms is None and await call_store(store, _has_lost_head, store, cluster_id)
        restore = AccountRestore(
            store,
            cluster_id,
            target,
            mailbox=mailbox,
            keep_new=keep_new or may_end_early,
            before_recovery=before_recovery,
            requeue=requeue,
            accept_partial=accept_partial,
            dry_run=dry_run,
            on_progress=on_progress,
        )
        if before_recovery and name == account_id:
            grantees = OldGrantees.from_backup(target, store, cluster_id, scratch_directory)
            async with aclosing(grantees):
                result = await _restore_lost_changes(restore, snapshot, start_state, grantees)
        else:
            result = await restore.write(snapshot, name, start_state)
        is_asked_to_keep = keep_new or before_recovery or into or mailbox is not None
        if result.kept and may_end_early and not is_asked_to_keep:
            result.notes.append(
                f"{result.kept} messages are not in the archived state and were kept, because the "
                "head file of the archive is lost; a restore with --at expunges them"
            )
        return replace(result, notes=[*shard.notes, *result.notes])


async def _restore_lost_changes(
    restore: AccountRestore, snapshot: AccountSnapshot, start_state: str, grantees: OldGrantees
) -> AccountRestoreResult:
    """Restore what a recovery has lost, or the whole account if that has been deleted since."""
    name = snapshot.account_id
    points = await restore.target.nodes.fetch_divergence_points([name])
    old = describe_old_account(snapshot, points[name])
    live, reason = await find_successor(restore.target.client, snapshot, old)
    if not reason and restore.mailbox is None:
        return await LostAccountRestore(restore, snapshot, old, grantees).write(name, live)
    if live is None:
        return await restore.write(snapshot, name, start_state)
    return await restore_old_mailbox(restore, snapshot, old, live, start_state, grantees)


def _warn_if_abandoned(
    shard: RestoredShard, target: RestoreTarget, cluster_id: str, account_id: str
) -> None:
    """Add a note if the cluster knows of a forced recovery that no backup service has marked."""
    if target.map.cluster_id != cluster_id:
        return
    note = describe_abandoned(find_shard(target.map, account_id))
    if count_recoveries_of(target.map, account_id) > shard.history and note not in shard.notes:
        shard.notes.append(note)


def _has_lost_head(store: BackupStore, cluster_id: str) -> bool:
    """Return whether the store has an archived log, but no proof of how far that reached."""
    with suppress(DamagedBackupError):
        if read_head(store, cluster_id):
            return False
    return bool(load_head(store, cluster_id) or list_segment_names(store, cluster_id))


async def restore_cluster(
    store: BackupStore,
    cluster_id: str,
    target: RestoreTarget,
    *,
    at_ms: int | None = None,
    backup: str = "",
    requeue: bool = False,
    cold_pack_bytes: int = 0,
    accept_partial: bool = False,
    before_writing: Callable[[], Awaitable[object]] | None = None,
    follows_install: bool = False,
    dry_run: bool = False,
    scratch_directory: Path | None = None,
    on_progress: ProgressCallback = lambda _: None,
) -> ClusterRestoreResult:
    """Copy every account into another cluster, which may have a different size.

    Running it again resumes the restore. Mail that arrived in the meantime is kept, as are users'
    changes to restored mail. `backup` selects the base backup; the default is the newest suitable
    one. Unless `cold_pack_bytes` is 0, the bodies that were cold are moved to the target's cold
    storage in packs of about that size. `follows_install` means that an earlier restore has
    installed the target's shards, so that its accounts have had their passwords.

    Unless `accept_partial` is set, all shards are read once before `before_writing` is called and
    anything is written. Raises ColdMoveError or the errors of `restore_account`.
    """
    check_different_cluster(target, cluster_id)
    if not dry_run:
        await target.nodes.check_restore_support()
    if cold_pack_bytes:
        target = replace(target, cold=ColdMessageMover(PackClient(target.nodes), cold_pack_bytes))
    totals, names, rights = ClusterRestoreResult(), SavedNames(), SavedRights()
    policy = CopyPolicy(operation=Operation.RESTORE, keep=True, stay_deleted=True, requeue=requeue)
    await call_store(store, check_has_backup, store, cluster_id)
    reconstruct = partial(
        reconstruct_shard,
        store,
        cluster_id,
        at_ms=at_ms,
        backup=backup,
        accept_partial=accept_partial,
        find_unreadable=lambda shard: list_unreadable(shard, iter_account_ids(shard)),
        scratch_directory=scratch_directory,
        on_progress=on_progress,
    )
    if not accept_partial and not dry_run:
        await _check_shards(store, reconstruct)
    if before_writing is not None:
        await before_writing()
    # Only the replay shows which shards existed at that time, and which slots each of them owned.
    remaining = set(range(SLOTS))
    while remaining:
        owner = SlotOwner(min(remaining))
        async with AsyncExitStack() as stack:
            try:
                shard = await stack.enter_async_context(enter_store(store, reconstruct(owner)))
            except (DamagedBackupError, NotStoredError) as error:
                if not accept_partial:
                    raise
                group, slots = await call_store(store, _find_slots, store, cluster_id, owner)
                totals.failed.append(f"shard {group}: {error}")
                remaining -= slots
                continue
            if not accept_partial:
                check_none_lost(shard.unreadable)
            shard.assigned = shard.collect_slots() & remaining
            remaining.difference_update(shard.assigned)
            await _restore_shard(
                target,
                shard,
                policy,
                totals,
                rights,
                follows_install=follows_install,
                dry_run=dry_run,
                on_progress=on_progress,
            )
            if target.cold is not None:
                await target.cold.flush()
                totals.cold = target.cold.moved
            names.add_shard(shard)
            totals.notes += [each for each in shard.notes if each not in totals.notes]
            totals.shards += 1
            totals.clock_ms = max(totals.clock_ms, shard.clock_ms)
    if not dry_run:
        totals.notes += await names.restore(target.client)
        totals.failed += await rights.restore(target.client)
    return totals


async def _check_shards(
    store: BackupStore, reconstruct: Callable[[SlotOwner], AbstractContextManager[RestoredShard]]
) -> None:
    """Read every shard as a restore does, and raise the error that would interrupt it."""
    remaining = set(range(SLOTS))
    while remaining:
        async with enter_store(store, reconstruct(SlotOwner(min(remaining)))) as shard:
            check_none_lost(shard.unreadable)
            remaining -= shard.collect_slots()


def _find_slots(store: BackupStore, cluster_id: str, owner: SlotOwner) -> tuple[int, set[int]]:
    """Return the shard that owns a slot in the newest backup, and all of its slots."""
    known = KnownBackups(store, cluster_id)
    known.check_usable("")
    shard = known.manifests[-1].shard(owner)
    assert shard is not None, "a backup assigns every slot"
    return shard.group, known.manifests[-1].collect_slots(shard.group)


def check_different_cluster(target: RestoreTarget, cluster_id: str) -> None:
    """Raise ClusterError if the target is the cluster that was backed up."""
    if target.map.cluster_id == cluster_id:
        raise ClusterError(
            "the target of the restore is the cluster that was backed up",
            "restore into a new cluster, or restore single accounts: mailraft restore account",
        )


def read_settings(
    store: BackupStore, cluster_id: str, *, at_ms: int | None = None, backup: str = ""
) -> admin_pb2.Settings | None:
    """Return the cluster-wide settings of the newest suitable backup, or None if it has none.

    Raises DamagedBackupError.
    """
    known = KnownBackups(store, cluster_id)
    known.check_usable(backup)
    manifests = [
        each
        for each in known.manifests
        if each.id == backup or (not backup and (at_ms is None or each.began_ms <= at_ms))
    ]
    if not manifests or not manifests[-1].settings:
        return None
    settings = ParseDict(manifests[-1].settings, admin_pb2.Settings(), ignore_unknown_fields=True)
    settings.ClearField("etag")
    return settings


def read_revocations(store: BackupStore, cluster_id: str) -> list[cluster_pb2.Revocation]:
    """Return the revoked certificates of the newest intact backup.

    The restored time does not matter, because a key that has leaked since then is still leaked.
    """
    manifests = KnownBackups(store, cluster_id).manifests
    saved = manifests[-1].cluster_map.get("revocations", ()) if manifests else ()
    return [ParseDict(each, cluster_pb2.Revocation(), ignore_unknown_fields=True) for each in saved]


async def _restore_shard(
    target: RestoreTarget,
    shard: RestoredShard,
    policy: CopyPolicy,
    totals: ClusterRestoreResult,
    rights: SavedRights,
    *,
    follows_install: bool,
    dry_run: bool,
    on_progress: ProgressCallback,
) -> None:
    async def restore_one(account_id: str) -> None:
        snapshot = read_account(shard, account_id)
        assert snapshot is not None, "the account was just listed"
        try:
            _add_to_totals(
                totals,
                await _restore_one(
                    target,
                    BackupSnapshotSource(snapshot),
                    policy,
                    rights,
                    follows_install=follows_install,
                    dry_run=dry_run,
                    on_progress=on_progress,
                ),
            )
        # The user has filled the account with mailboxes or documents, or it has been deleted.
        except (
            errors.LimitReachedError,
            errors.AccountNotFoundError,
            errors.OverQuotaError,
        ) as error:
            totals.failed.append(f"{account_id}: {error}")

    await run_concurrently(
        (partial(restore_one, each) for each in iter_account_ids(shard)), CONCURRENT
    )


async def _restore_one(
    target: RestoreTarget,
    source: BackupSnapshotSource,
    policy: CopyPolicy,
    rights: SavedRights,
    *,
    follows_install: bool,
    dry_run: bool,
    on_progress: ProgressCallback,
) -> AccountRestoreResult:
    snapshot, name = source.snapshot, source.snapshot.account_id
    if dry_run:
        return await preview_new_account(source, name, policy, with_subjects=False)
    account = await find_account(target.client, name)
    # Only an account that a restore has created, or a later one of its name, has a restore epoch.
    was_restored = account is not None and (
        follows_install or tokens.decode_incarnation(account.incarnation)[0] > 0
    )
    if account is None:
        has_passwords = has_saved_passwords(snapshot.shard, name)
        account = await create_account_from(
            target, snapshot, name, above_earlier=True, is_marked=has_passwords
        )
    await refuse_lost_requests(target.client, snapshot, account)
    rights.add_account(snapshot, account)
    is_unfinished = UNFINISHED_ATTRIBUTE in account.attributes
    notes = await restore_logins(
        target.client,
        snapshot.shard,
        name,
        resume=is_unfinished,
        is_repeated=was_restored and not is_unfinished,
    )
    if is_unfinished:
        await mark_logins_restored(target.client, snapshot)
    result = await write_account(
        target,
        source,
        account,
        policy,
        on_progress=on_progress,
        on_mailboxes=partial(rights.add_grants, snapshot, account),
    )
    return replace(result, notes=[*result.notes, *notes])


def _add_to_totals(totals: ClusterRestoreResult, result: AccountRestoreResult) -> None:
    if result.account_id != WEB_ACCOUNT:
        totals.accounts += 1
    totals.messages += result.messages
    totals.appended += result.appended
    totals.new_bytes += result.new_bytes
    totals.kept += result.kept
    totals.deleted += result.deleted
    totals.notes += [f"{result.account_id}: {each}" for each in result.notes]
    totals.damaged += result.damaged
    totals.documents += result.documents
    totals.requeued += result.requeued


def count_recoveries(target: RestoreTarget, cluster_id: str) -> dict[int, int]:
    """Count the forced recoveries of each shard. Raises ClusterError for another cluster."""
    if target.map.cluster_id != cluster_id:
        raise ClusterError("the backup is from another cluster", "specify a time with --at instead")
    shards = target.map.shards
    return {each.id: count_forced_recoveries(each.configuration_version) for each in shards}


def _get_current_history(target: RestoreTarget, cluster_id: str, account_id: str) -> int:
    """Return the history number of an account's shard, which counts its forced recoveries.

    Raises ClusterError if the target is another cluster or the shard never had a forced recovery.
    """
    group = find_shard(target.map, account_id)
    history = count_recoveries(target, cluster_id)[group]
    if not history:
        raise ClusterError(
            f"shard {group} never had a forced recovery", "specify a time with --at instead"
        )
    return history


def check_has_backup(store: BackupStore, cluster_id: str) -> None:
    """Raise NotArchivedError or DamagedBackupError unless the store has a backup of a cluster."""
    if not list_manifest_names(store, cluster_id):
        KnownBackups(store, cluster_id).check_usable("")
        raise NotArchivedError(f"no backup of cluster {cluster_id}", "see: mailraft backup list")
