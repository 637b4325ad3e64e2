"""Restores one account, or restores an entire cluster into a new one."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from google.protobuf.json_format import ParseDict

from mailraft.accounts.addresses.directory import FORWARD_ATTRIBUTE, forwarding_targets
from mailraft.accounts.copy.policy import CopyPolicy
from mailraft.accounts.copy.quota import put_back_quota, update_account_record
from mailraft.accounts.copy.target import read_state
from mailraft.accounts.personal_names import PERSONAL_NAME_ATTRIBUTE
from mailraft.accounts.shares.private_mailboxes import describe_exposure
from mailraft.accounts.submissions.history import refuse_requests_of_old_cluster
from mailraft.client import AsyncClient, Consistency
from mailraft.client.ids import request_ids
from mailraft.cluster.backup.concurrency import call_store, enter_store
from mailraft.cluster.backup.format.archive import list_segment_names, load_head, read_head
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import SlotOwner, list_manifest_names
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.pack_client import PackClient
from mailraft.cluster.backup.restoring.account import (
    AccountSnapshot,
    iter_account_ids,
    read_account,
)
from mailraft.cluster.backup.restoring.account_writer import (
    AccountRestoreResult,
    RestoreTarget,
    preview_new_account,
    write_account,
)
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.cold_messages import ColdMessageMover
from mailraft.cluster.backup.restoring.known_backups import KnownBackups
from mailraft.cluster.backup.restoring.logins import has_saved_passwords, restore_logins
from mailraft.cluster.backup.restoring.names import SavedNames
from mailraft.cluster.backup.restoring.renamed import check_not_alias, suggest_other_name
from mailraft.cluster.backup.restoring.replay import RestoredShard, reconstruct_shard
from mailraft.cluster.backup.restoring.rights import SavedRights, describe_omitted_rights
from mailraft.cluster.backup.restoring.shortfall import PARTIAL_HINT
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource, list_unreadable
from mailraft.cluster.backup.shard_map import find_shard
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.node.services.convert import to_account, to_attribute_records
from mailraft.v1 import account_pb2, admin_pb2, cluster_pb2
from mailraft.wire import errors, feature_levels, limits, reserved_attributes, tokens
from mailraft.wire.data_kinds import Operation, Treatment
from mailraft.wire.documents import PASSWORDS
from mailraft.wire.expiry import get_default_ages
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
# An account that a restore has created has this attribute until its logins are restored too.
UNFINISHED_ATTRIBUTE = reserved_attributes.UNFINISHED_RESTORE
_DISPLACED_PREFIX = reserved_attributes.DISPLACED_VALUE_PREFIX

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

    Nothing is written if the requested state is incomplete, unless `accept_partial` is set. A
    restore to the end of an archive whose head file is lost implies `keep_new`.

    Raises AccountAbsentAtTimeError, MailboxAbsentAtTimeError, NotArchivedError, DamagedBackupError
    or MailraftError.
    """
    name, start_state = into or account_id, ""
    # Reading the backup can take hours, and the mail that arrives meanwhile must be kept.
    with suppress(errors.AccountNotFoundError):
        start_state = await read_state(target.client, name)
    await call_store(store, _check_has_backup, store, cluster_id)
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
        result = await restore.write(snapshot, name, start_state)
        is_asked_to_keep = keep_new or before_recovery or into or mailbox is not None
        if result.kept and may_end_early and not is_asked_to_keep:
            result.notes.append(
                f"{result.kept} messages are not in the archived state and were kept, because the "
                "head file of the archive is lost; a restore with --at expunges them"
            )
        return replace(result, notes=[*shard.notes, *result.notes])


@dataclass(frozen=True, slots=True)
class AccountRestore:
    """Writes accounts of a reconstructed shard. `restore_account` describes the options."""

    store: BackupStore
    cluster_id: str
    target: RestoreTarget
    on_progress: ProgressCallback
    mailbox: str | None = None
    keep_new: bool = False
    before_recovery: bool = False
    requeue: bool = False
    accept_partial: bool = False
    dry_run: bool = False

    async def write(
        self, snapshot: AccountSnapshot, name: str, start_state: str = ""
    ) -> AccountRestoreResult:
        """Restore a loaded snapshot into the account `name`, which is created if necessary."""
        client = self.target.client
        source = BackupSnapshotSource(snapshot, self.mailbox)
        live = await _find_account(client, name)
        policy = self._choose_policy(snapshot, name, live)
        if live is None:
            await check_not_alias(client, snapshot.account_id, name)
        if self.dry_run:
            result = await self._preview(source, name, live, policy, start_state)
        else:
            # A body that the backup has lost is needed only if the account lacks its message.
            if snapshot.shard.unreadable:
                await self._preview(source, name, live, policy, start_state)
            live, notes = await self._prepare_account(snapshot, name, live, policy)
            if self.target.map.cluster_id != self.cluster_id:
                await _refuse_lost_requests(client, snapshot, live)
            result = await write_account(
                self.target,
                source,
                live,
                policy,
                start_state=start_state,
                repair_bodies=True,
                on_progress=self.on_progress,
            )
            result.notes += notes
        if live is None:
            return result
        saved = to_account(snapshot.account_id, snapshot.record)
        if name != snapshot.account_id and forwarding_targets(saved):
            result.notes.append("forwarding is not restored into another account")
        if result.appended:
            result.notes += describe_exposure(live)
        if result.mailboxes or not policy.same_account:
            result.notes += await call_store(self.store, describe_omitted_rights, snapshot)
        return result

    async def _preview(
        self,
        source: BackupSnapshotSource,
        name: str,
        live: account_pb2.Account | None,
        policy: CopyPolicy,
        start_state: str,
    ) -> AccountRestoreResult:
        """Return what would change. Raises DamagedBackupError if that is less than required."""
        if live is None:
            result = await preview_new_account(source, name, policy, with_subjects=True)
        else:
            result = await write_account(
                self.target, source, live, policy, start_state=start_state, dry_run=True
            )
        if not self.accept_partial:
            _check_none_lost(result.damaged)
        return result

    def _choose_policy(
        self, snapshot: AccountSnapshot, name: str, live: account_pb2.Account | None
    ) -> CopyPolicy:
        has_same_name = name == snapshot.account_id
        # IDs are comparable only within the same incarnation of the account.
        same = live is not None and live.created_time_ms == snapshot.record.created_ms
        same = same and has_same_name and self.target.map.cluster_id == self.cluster_id
        # A state that is earlier than the requested one is no reason to undo anything.
        only_adds = self.before_recovery or snapshot.shard.shortfall is not None
        return CopyPolicy(
            operation=Operation.RESTORE if has_same_name else Operation.RESTORE_INTO,
            same_account=same,
            keep=self.keep_new or only_adds or not same or self.mailbox is not None,
            stay_deleted=self.before_recovery,
            keep_later_changes=only_adds,
            requeue=self.requeue,
            is_partial=self.mailbox is not None,
            default_ages=get_default_ages(self.target.map.policy),
        )

    async def _prepare_account(
        self,
        snapshot: AccountSnapshot,
        name: str,
        live: account_pb2.Account | None,
        policy: CopyPolicy,
    ) -> tuple[account_pb2.Account, list[str]]:
        """Create a missing account with its logins, and return it with notes for the operator."""
        target = self.target
        has_logins = PASSWORDS.get_treatment(policy.operation) is not Treatment.SKIP
        is_moved = target.map.cluster_id != self.cluster_id
        account = live or await _create(
            target, snapshot, name, above_earlier=is_moved, is_marked=has_logins
        )
        if not has_logins or UNFINISHED_ATTRIBUTE not in account.attributes:
            return account, []
        notes = await restore_logins(target.client, snapshot.shard, name, resume=live is not None)
        await _mark_logins_restored(target.client, snapshot)
        return account, notes


def _has_lost_head(store: BackupStore, cluster_id: str) -> bool:
    """Return whether the store has an archived log, but no proof of how far that reached."""
    with suppress(DamagedBackupError):
        if read_head(store, cluster_id):
            return False
    return bool(load_head(store, cluster_id) or list_segment_names(store, cluster_id))


def _check_none_lost(problems: Sequence[str]) -> None:
    if problems:
        message = f"{len(problems)} messages cannot be restored; the first is of {problems[0]}"
        raise DamagedBackupError(message, PARTIAL_HINT)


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
    dry_run: bool = False,
    scratch_directory: Path | None = None,
    on_progress: ProgressCallback = lambda _: None,
) -> ClusterRestoreResult:
    """Restore every account into another cluster, which may have a different size.

    Running it again resumes the restore. Mail that arrived in the meantime is kept, as are users'
    changes to restored mail. `backup` selects the base backup; the default is the newest suitable
    one. Unless `cold_pack_bytes` is 0, the bodies that were cold are moved to the target's cold
    storage in packs of about that size.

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
    await call_store(store, _check_has_backup, store, cluster_id)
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
                _check_none_lost(shard.unreadable)
            shard.assigned = shard.collect_slots() & remaining
            remaining.difference_update(shard.assigned)
            await _restore_shard(
                target, shard, policy, totals, rights, dry_run=dry_run, on_progress=on_progress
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
            _check_none_lost(shard.unreadable)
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
    dry_run: bool,
    on_progress: ProgressCallback,
) -> AccountRestoreResult:
    snapshot, name = source.snapshot, source.snapshot.account_id
    if dry_run:
        return await preview_new_account(source, name, policy, with_subjects=False)
    account = await _find_account(target.client, name)
    # Only an account that a restore has created, or a later one of its name, has a restore epoch.
    was_restored = account is not None and tokens.decode_incarnation(account.incarnation)[0] > 0
    if account is None:
        has_passwords = has_saved_passwords(snapshot.shard, name)
        account = await _create(target, snapshot, name, above_earlier=True, is_marked=has_passwords)
    await _refuse_lost_requests(target.client, snapshot, account)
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
        await _mark_logins_restored(target.client, snapshot)
    result = await write_account(
        target,
        source,
        account,
        policy,
        on_progress=on_progress,
        on_mailboxes=partial(rights.add_grants, snapshot, account),
    )
    return replace(result, notes=[*result.notes, *notes])


async def _refuse_lost_requests(
    client: AsyncClient, snapshot: AccountSnapshot, account: account_pb2.Account
) -> None:
    """Keep the retry of a submission that the old cluster has accepted from being sent again."""
    # A request ID belongs to the name under which it was used, and `$web` sends nothing.
    if account.account_id != snapshot.account_id or account.account_id == WEB_ACCOUNT:
        return
    guarded = client.for_incarnation(account.account_id, account.incarnation)
    # A cluster that cannot store documents cannot send either.
    with suppress(errors.FeatureNotEnabledError):
        await refuse_requests_of_old_cluster(guarded, account, snapshot.shard.clock_ms)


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


async def _find_account(client: AsyncClient, account_id: str) -> account_pb2.Account | None:
    with suppress(errors.AccountNotFoundError):
        return await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
    return None


async def _create(
    target: RestoreTarget,
    snapshot: AccountSnapshot,
    name: str,
    *,
    above_earlier: bool,
    is_marked: bool = False,
) -> account_pb2.Account:
    """Create the account `name` with the quota and attributes of the snapshot, and return it.

    `above_earlier` means that the snapshot is from another cluster, so the new account must not
    reuse that account's states or UIDVALIDITY values. `is_marked` adds UNFINISHED_ATTRIBUTE.
    """
    record = snapshot.record
    saved = to_account(name, record)
    put_back_quota(saved)
    # These attributes describe an operation that was in progress at the time of the backup.
    omitted = (*reserved_attributes.RENAME_MARKS.patterns, UNFINISHED_ATTRIBUTE)
    if name != snapshot.account_id:
        # The owner of another account has not chosen these forwarding addresses or this name.
        omitted += (FORWARD_ATTRIBUTE, PERSONAL_NAME_ATTRIBUTE)
    attributes = {
        key: value for key, value in saved.attributes.items() if not key.startswith(omitted)
    }
    if is_marked:
        attributes[UNFINISHED_ATTRIBUTE] = snapshot.account_id
    shares_limit = target.map.feature_level < feature_levels.RESERVED_ATTRIBUTES
    if is_marked and shares_limit and len(attributes) > limits.ATTRIBUTES_MAX:
        # The marker takes the place of an application's attribute, and records its key.
        displaced = max(
            attributes.keys() - {UNFINISHED_ATTRIBUTE},
            key=lambda key: (not key.startswith("mailraft."), -len(key.encode()), key),
        )
        del attributes[displaced]
        attributes[UNFINISHED_ATTRIBUTE] = _DISPLACED_PREFIX + displaced
    if not above_earlier:
        return await target.client.create_account(
            name,
            max_bytes=saved.quota.max_bytes,
            max_messages=saved.quota.max_messages,
            attributes=attributes,
            undelete_window_ms=record.undelete_window_ms,
        )
    request = pb.CreateRestoredRequest(
        account_id=name,
        quota_bytes=saved.quota.max_bytes,
        quota_messages=saved.quota.max_messages,
        attributes=to_attribute_records(attributes.items()),
        undelete_window_ms=record.undelete_window_ms,
        # Use the current time, so that two restores of the same backup get different epochs.
        restore_epoch=max(record.restore_epoch + 1, int(time.time())),
        last_uid_validity=record.last_uid_validity,
        request_id=request_ids.next(),
    )
    await target.nodes.create_restored(request)
    return await target.client.get_account(name, consistency=Consistency.LINEARIZABLE)


async def _mark_logins_restored(client: AsyncClient, snapshot: AccountSnapshot) -> None:
    saved = to_account(snapshot.account_id, snapshot.record).attributes

    def remove_marker(account: account_pb2.Account) -> None:
        marker = account.attributes.pop(UNFINISHED_ATTRIBUTE, "")
        key = marker.removeprefix(_DISPLACED_PREFIX)
        if key != marker and key in saved and key not in account.attributes:
            account.attributes[key] = saved[key]

    await update_account_record(client, snapshot.account_id, remove_marker)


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


def _check_has_backup(store: BackupStore, cluster_id: str) -> None:
    if not list_manifest_names(store, cluster_id):
        KnownBackups(store, cluster_id).check_usable("")
        raise NotArchivedError(f"no backup of cluster {cluster_id}", "see: mailraft backup list")
