"""Writes one account of a reconstructed shard to a cluster, and creates it if necessary."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from mailraft.accounts.addresses.directory import FORWARD_ATTRIBUTE, forwarding_targets
from mailraft.accounts.copy.journal import AppendJournal
from mailraft.accounts.copy.policy import CopyPolicy
from mailraft.accounts.copy.quota import put_back_quota, update_account_record
from mailraft.accounts.personal_names import PERSONAL_NAME_ATTRIBUTE
from mailraft.accounts.shares.private_mailboxes import describe_exposure
from mailraft.accounts.submissions.history import refuse_requests_of_old_cluster
from mailraft.client import AsyncClient, Consistency
from mailraft.client.ids import request_ids
from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.restoring.account import (
    AccountSnapshot,
)
from mailraft.cluster.backup.restoring.account_writer import (
    AccountRestoreResult,
    RestoreTarget,
    preview_new_account,
    write_account,
)
from mailraft.cluster.backup.restoring.comparison import find_account
from mailraft.cluster.backup.restoring.logins import restore_logins
from mailraft.cluster.backup.restoring.renamed import check_not_alias
from mailraft.cluster.backup.restoring.rights import describe_omitted_rights
from mailraft.cluster.backup.restoring.shard_state import OMITTED
from mailraft.cluster.backup.restoring.shortfall import PARTIAL_HINT
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.services.convert import to_account, to_attribute_records
from mailraft.v1 import account_pb2
from mailraft.wire import errors, feature_levels, limits, reserved_attributes
from mailraft.wire.data_kinds import Operation, Treatment
from mailraft.wire.documents import PASSWORDS
from mailraft.wire.expiry import get_default_ages
from mailraft.wire.name_search import WEB_ACCOUNT

# An account that a restore has created has this attribute until its logins are restored too.
UNFINISHED_ATTRIBUTE = reserved_attributes.UNFINISHED_RESTORE
NAMED_MESSAGES_MAX = 5  # A refusal names this many, and a partial restore all.
_DISPLACED_PREFIX = reserved_attributes.DISPLACED_VALUE_PREFIX


@dataclass(frozen=True, slots=True)
class AccountRestore:
    """Writes accounts of a reconstructed shard. `restore_account` describes the options."""

    store: BackupStore | None  # This is None for a kept copy.
    cluster_id: str
    target: RestoreTarget
    on_progress: Callable[[int], None]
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
        source = BackupSnapshotSource(snapshot, self.mailbox)
        live = await find_account(self.target.client, name)
        result, _ = await self.write_source(source, name, live, start_state=start_state)
        return result

    async def write_source(
        self,
        source: BackupSnapshotSource,
        name: str,
        live: account_pb2.Account | None,
        *,
        start_state: str = "",
        journal: AppendJournal | None = None,
        creation: str = "",
        may_merge: Callable[[str, str], bool] | None = None,
        document_etags: Mapping[str, str] | None = None,
    ) -> tuple[AccountRestoreResult, account_pb2.Account | None]:
        """Restore a source into the account `live`, or else create the account `name` for it.

        Returns the result and the account, which a dry run may lack. A new account gets `creation`
        as its attribute CREATION. CopyPolicy describes `may_merge` and `document_etags`.
        """
        client = self.target.client
        snapshot = source.snapshot
        policy = self._choose_policy(snapshot, name, live)
        policy = replace(policy, may_merge=may_merge, document_etags=document_etags)
        if live is None:
            await check_not_alias(client, snapshot.account_id, name)
        if self.dry_run:
            result = await self._preview(source, name, live, policy, start_state, journal)
        else:
            # A body that the backup has lost is needed only if the account lacks its message.
            if snapshot.shard.unreadable:
                await self._preview(source, name, live, policy, start_state, journal)
            live, notes = await self._prepare_account(snapshot, name, live, policy, creation)
            if self.target.map.cluster_id != self.cluster_id:
                await refuse_lost_requests(client, snapshot, live)
            result = await write_account(
                self.target,
                source,
                live,
                policy,
                start_state=start_state,
                journal=journal,
                # Nodes fetch lost bodies from kept copies by themselves.
                repair_bodies=self.store is not None,
                on_progress=self.on_progress,
            )
            result.notes += notes
        if live is None:
            return result, None
        saved = to_account(snapshot.account_id, snapshot.record)
        if name != snapshot.account_id and forwarding_targets(saved):
            result.notes.append("forwarding is not restored into another account")
        if result.appended:
            result.notes += describe_exposure(live)
        if result.mailboxes or not policy.same_account:
            result.notes += await call_store(self.store, describe_omitted_rights, snapshot)
        return result, live

    async def _preview(
        self,
        source: BackupSnapshotSource,
        name: str,
        live: account_pb2.Account | None,
        policy: CopyPolicy,
        start_state: str,
        journal: AppendJournal | None,
    ) -> AccountRestoreResult:
        """Return what would change. Raises DamagedBackupError if that is less than required."""
        if live is None:
            result = await preview_new_account(source, name, policy, with_subjects=True)
        else:
            result = await write_account(
                self.target,
                source,
                live,
                policy,
                start_state=start_state,
                journal=journal,
                dry_run=True,
            )
        if not self.accept_partial:
            check_none_lost(result.damaged)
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
        creation: str,
    ) -> tuple[account_pb2.Account, list[str]]:
        """Create a missing account with its logins, and return it with notes for the operator."""
        target = self.target
        has_logins = PASSWORDS.get_treatment(policy.operation) is not Treatment.SKIP
        is_moved = target.map.cluster_id != self.cluster_id
        account = live or await create_account_from(
            target, snapshot, name, above_earlier=is_moved, is_marked=has_logins, creation=creation
        )
        if not has_logins or UNFINISHED_ATTRIBUTE not in account.attributes:
            return account, []
        notes = await restore_logins(target.client, snapshot.shard, name, resume=live is not None)
        await mark_logins_restored(target.client, snapshot)
        return account, notes


def check_none_lost(problems: Sequence[str]) -> None:
    """Raise DamagedBackupError if damage has made any message unreadable.

    A body that the backup omits does not count, because no repair of the store would bring it back.
    """
    damaged = [each for each in problems if not each.endswith(OMITTED)]
    if damaged:
        named = "; ".join(damaged[:NAMED_MESSAGES_MAX])
        rest = "; and others" if len(damaged) > NAMED_MESSAGES_MAX else ""
        message = f"{len(damaged)} messages cannot be restored: {named}{rest}"
        raise DamagedBackupError(message, PARTIAL_HINT)


async def refuse_lost_requests(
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


async def create_account_from(
    target: RestoreTarget,
    snapshot: AccountSnapshot,
    name: str,
    *,
    above_earlier: bool,
    is_marked: bool = False,
    creation: str = "",
) -> account_pb2.Account:
    """Create the account `name` with the quota and attributes of the snapshot, and return it.

    `above_earlier` means that the snapshot is from another cluster, so the new account must not
    reuse that account's states or UIDVALIDITY values. `is_marked` adds UNFINISHED_ATTRIBUTE.
    By its attribute `creation`, a later restore can tell the account from a namesake.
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
    if creation and not (shares_limit and len(attributes) >= limits.ATTRIBUTES_MAX):
        attributes[reserved_attributes.CREATION] = creation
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
            source_counters=account_pb2.IdCounters(
                next_message=record.next_message, next_mailbox=record.next_mailbox
            ),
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
        next_message=record.next_message,
        next_mailbox=record.next_mailbox,
    )
    await target.nodes.create_restored(request)
    return await target.client.get_account(name, consistency=Consistency.LINEARIZABLE)


async def mark_logins_restored(client: AsyncClient, snapshot: AccountSnapshot) -> None:
    """Remove UNFINISHED_ATTRIBUTE from the restored account."""
    saved = to_account(snapshot.account_id, snapshot.record).attributes

    def remove_marker(account: account_pb2.Account) -> None:
        marker = account.attributes.pop(UNFINISHED_ATTRIBUTE, "")
        key = marker.removeprefix(_DISPLACED_PREFIX)
        if key != marker and key in saved and key not in account.attributes:
            account.attributes[key] = saved[key]

    await update_account_record(client, snapshot.account_id, remove_marker)
