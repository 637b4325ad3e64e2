"""Restores one account, or restores an entire cluster into a new one."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from google.protobuf.json_format import ParseDict

from mailraft.client import AsyncClient
from mailraft.client.ids import request_ids
from mailraft.cluster.backup.format.manifest import Manifest, backups
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.nodes import Nodes
from mailraft.cluster.backup.restoring.account import AccountAt, account_at, account_ids
from mailraft.cluster.backup.restoring.account_writer import AccountWriter, Manner, Written
from mailraft.cluster.backup.restoring.bases import NotArchivedError
from mailraft.cluster.backup.restoring.contents import Contents
from mailraft.cluster.backup.restoring.logins import restore_aliases, restore_passwords
from mailraft.cluster.backup.restoring.replay import ShardAt, shard_at
from mailraft.cluster.backup.together import together
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.consensus.forcing import times_forced
from mailraft.v1 import account_pb2, admin_pb2, cluster_pb2
from mailraft.wire import errors
from mailraft.wire.slots import slot_of

# The number of accounts that are restored concurrently.
CONCURRENT = 8

Tell = Callable[[int], None]


class NoAccountThenError(ClusterError):
    """The account did not exist at the requested time."""

    exit_code = ExitCode.NOT_FOUND
    reason = "NO_ACCOUNT_THEN"


@dataclass(slots=True)
class ClusterRestored:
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


@dataclass(frozen=True, slots=True)
class Target:
    """The cluster that a restore writes to. `nodes` provides the internal RPCs for restoring."""

    client: AsyncClient
    nodes: Nodes

    @property
    def map(self) -> cluster_pb2.ClusterMap:
        return self.nodes.map


async def restore_account(
    store: BackupStore,
    cluster_id: str,
    target: Target,
    account_id: str,
    *,
    at_ms: int | None = None,
    into: str = "",
    keep_new: bool = False,
    before_recovery: bool = False,
    dry_run: bool = False,
    folder: Path | None = None,
    tell: Tell = lambda _: None,
) -> Written:
    """Restore an account to a point in time, in place or into another account.

    An in-place restore expunges later messages unless `keep_new` is set. The contents of a
    different account, or of a different incarnation of this one, are kept. In another cluster, the
    account starts a new incarnation (docs/decisions/0012). With `before_recovery`, only the data
    lost in the shard's last forced recovery is restored.

    Raises NoAccountThenError, NotArchivedError, DamagedBackupError or MailraftError.
    """
    name = into or account_id
    # Slots never move between shards, so any map of that cluster identifies the shard.
    was_map = ParseDict(_newest(store, cluster_id).cluster_map, cluster_pb2.ClusterMap())
    group = _shard_of(was_map, account_id)
    with shard_at(
        store,
        cluster_id,
        group,
        at_ms,
        before_history=_history_now(target, cluster_id, group) if before_recovery else 0,
        folder=folder,
        tell=tell,
    ) as shard:
        was = account_at(shard, account_id)
        if was is None:
            raise NoAccountThenError(f"account {account_id!r} did not exist at that time")
        same_cluster = target.map.cluster_id == cluster_id
        now = await _account(target.client, name)
        if now is None and dry_run:
            return Written(name, len(was.mailboxes), len(was.messages), len(was.messages))
        if now is None:
            await _create(target, was, name, above_earlier=not same_cluster)
            if name == account_id:
                await restore_passwords(target.client, shard, name)
        # IDs are comparable only within the same incarnation of the account.
        same = now is not None and name == account_id and same_cluster
        same = same and now is not None and now.created_time_ms == was.record.created_ms
        manner = Manner(
            same_account=same,
            keep=keep_new or before_recovery or not same,
            stay_deleted=before_recovery,
            later_counts=before_recovery,
        )
        return await _write(target, was, name, manner, dry_run=dry_run, tell=tell)


async def restore_cluster(
    store: BackupStore,
    cluster_id: str,
    target: Target,
    *,
    at_ms: int | None = None,
    backup: str = "",
    dry_run: bool = False,
    folder: Path | None = None,
    tell: Tell = lambda _: None,
) -> ClusterRestored:
    """Restore every account into another cluster, which may have a different size.

    Running it again resumes the restore. Mail that arrived in the meantime is kept, as are users'
    changes to restored mail. `backup` selects the base backup; the default is the newest suitable
    one. Raises the same errors as `restore_account`.
    """
    check_other(target, cluster_id)
    if not dry_run:
        await target.nodes.know_restoring()
    done = ClusterRestored()
    for group in [shard.group for shard in _newest(store, cluster_id).shards]:
        with shard_at(
            store, cluster_id, group, at_ms, backup=backup, folder=folder, tell=tell
        ) as shard:
            await _restore_shard(target, shard, done, dry_run=dry_run, tell=tell)
            done.shards += 1
            done.clock_ms = max(done.clock_ms, shard.clock_ms)
    return done


def check_other(target: Target, cluster_id: str) -> None:
    """Raise ClusterError if the target is the cluster that was backed up."""
    if target.map.cluster_id == cluster_id:
        raise ClusterError(
            "this is the cluster that was backed up",
            "restore into a new cluster, or restore single accounts: mailraft restore account",
        )


def settings_at(
    store: BackupStore, cluster_id: str, *, at_ms: int | None = None, backup: str = ""
) -> admin_pb2.Settings | None:
    """Return the cluster-wide settings of the newest suitable backup, or None if it has none.

    Raises DamagedBackupError.
    """
    found = [
        each
        for each in backups(store, cluster_id)
        if each.id == backup or (not backup and (at_ms is None or each.began_ms <= at_ms))
    ]
    if not found or not found[-1].settings:
        return None
    settings = ParseDict(found[-1].settings, admin_pb2.Settings(), ignore_unknown_fields=True)
    settings.ClearField("etag")
    return settings


async def _restore_shard(
    target: Target, shard: ShardAt, done: ClusterRestored, *, dry_run: bool, tell: Tell
) -> None:
    async def one(account_id: str) -> None:
        was = account_at(shard, account_id)
        assert was is not None, "the account was just listed"
        try:
            _count(done, await _restore_one(target, was, dry_run=dry_run, tell=tell))
        # New mail used up the quota; continue with the other accounts.
        except errors.OverQuotaError as error:
            done.failed.append(f"{account_id}: {error}")

    await together((partial(one, each) for each in account_ids(shard)), CONCURRENT)
    if not dry_run:
        await restore_aliases(target.client, shard)


async def _restore_one(target: Target, was: AccountAt, *, dry_run: bool, tell: Tell) -> Written:
    if dry_run:
        size_bytes = sum(each.size_bytes for each in was.messages)
        count = len(was.messages)
        return Written(was.account_id, len(was.mailboxes), count, count, new_bytes=size_bytes)
    if await _account(target.client, was.account_id) is None:
        await _create(target, was, was.account_id, above_earlier=True)
    await restore_passwords(target.client, was.shard, was.account_id)
    manner = Manner(same_account=False, keep=True, stay_deleted=True)
    return await _write(target, was, was.account_id, manner, dry_run=False, tell=tell)


async def _write(
    target: Target, was: AccountAt, name: str, manner: Manner, *, dry_run: bool, tell: Tell
) -> Written:
    ask = partial(target.nodes.contents, _shard_of(target.map, name), name)
    contents = Contents(target.client, name, ask)
    writer = AccountWriter(target.client, was, name, manner, contents, tell=tell)
    return await writer.write(dry_run=dry_run)


def _count(done: ClusterRestored, written: Written) -> None:
    done.accounts += 1
    done.messages += written.messages
    done.appended += written.appended
    done.new_bytes += written.new_bytes
    done.kept += written.kept
    done.deleted += written.deleted
    done.notes += [f"{written.account_id}: {each}" for each in written.notes]
    done.damaged += written.damaged


async def _account(client: AsyncClient, account_id: str) -> account_pb2.Account | None:
    with suppress(errors.AccountNotFoundError):
        return await client.get_account(account_id)
    return None


async def _create(target: Target, was: AccountAt, name: str, *, above_earlier: bool) -> None:
    """Create the account `name` with the quota and attributes of the snapshot.

    `above_earlier` means that the snapshot is from another cluster, so the new account must not
    reuse that account's states or UIDVALIDITY values.
    """
    record = was.record
    if not above_earlier:
        await target.client.create_account(
            name,
            max_bytes=record.quota_bytes,
            max_messages=record.quota_messages,
            attributes={each.key: each.value for each in record.attributes},
            undelete_window_ms=record.undelete_window_ms,
        )
        return
    request = pb.CreateRestoredRequest(
        account_id=name,
        quota_bytes=record.quota_bytes,
        quota_messages=record.quota_messages,
        attributes=record.attributes,
        undelete_window_ms=record.undelete_window_ms,
        # Use the current time, so that two restores of the same backup get different epochs.
        restore_epoch=max(record.restore_epoch + 1, int(time.time())),
        last_uid_validity=record.last_uid_validity,
        request_id=request_ids.next(),
    )
    await target.nodes.create_restored(_shard_of(target.map, name), request)


def _history_now(target: Target, cluster_id: str, group: int) -> int:
    """Return the shard's current history number.

    Raises ClusterError if the target is another cluster or the shard never had a forced recovery.
    """
    if target.map.cluster_id != cluster_id:
        raise ClusterError("the backup is from another cluster", "specify a time with --at instead")
    shard = next(each for each in target.map.shards if each.id == group)
    history = times_forced(shard.configuration_version)
    if not history:
        raise ClusterError(
            f"shard {group} never had a forced recovery", "specify a time with --at instead"
        )
    return history


def _shard_of(cluster_map: cluster_pb2.ClusterMap, account_id: str) -> int:
    slot = slot_of(account_id)
    parts = cluster_map.slots
    return next(each.shard for each in parts if each.first_slot <= slot <= each.last_slot)


def _newest(store: BackupStore, cluster_id: str) -> Manifest:
    found = backups(store, cluster_id)
    if not found:
        raise NotArchivedError(f"no backup of cluster {cluster_id}", "see: mailraft backup list")
    return found[-1]
