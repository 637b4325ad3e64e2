"""Restores what a forced recovery has lost of one account, from a backup or from a kept copy."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

from mailraft.accounts.copy.target import CopySupersededError
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring import deliveries
from mailraft.cluster.backup.restoring.account import AccountSnapshot, read_account
from mailraft.cluster.backup.restoring.account_restore import UNFINISHED_ATTRIBUTE, AccountRestore
from mailraft.cluster.backup.restoring.account_writer import AccountRestoreResult, RestoreTarget
from mailraft.cluster.backup.restoring.comparison import (
    LostMailComparison,
    OldAccount,
    compare_account,
    find_account,
    find_renamed_account,
    select_point,
)
from mailraft.cluster.backup.restoring.ledger import RestoreLedger
from mailraft.cluster.backup.restoring.lost_changes import ChangeStatus, LostChange
from mailraft.cluster.backup.restoring.lost_comparison import (
    SettingsComparison,
    build_creation_entry,
    compare_settings,
    may_have_lost_changes,
)
from mailraft.cluster.backup.restoring.lost_names import SurvivalBounds
from mailraft.cluster.backup.restoring.lost_source import LostMailSource
from mailraft.cluster.backup.restoring.old_grantees import OldGrantees
from mailraft.cluster.backup.restoring.readers import LostRevocationError, ReaderComparison
from mailraft.cluster.backup.restoring.renamed import NameIsAliasError, find_new_name
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1.record_pb2 import (
    CHANGE_KIND_DESTROYED,
    OBJECT_KIND_MESSAGE,
    DivergencePointRecord,
)
from mailraft.node.mailstore.divergence_points import ACCOUNTS_PER_READ_MAX
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.repair.account_history import scan_changes, scan_times
from mailraft.node.repair.copied_settings import read_settings
from mailraft.v1.account_pb2 import Account
from mailraft.wire import errors, feature_levels, reserved_attributes, tokens
from mailraft.wire.data_kinds import Operation

# An account is compared again this often if another restore writes to it at the same time.
ATTEMPTS_MAX: Final = 10
# Each request ID takes a round trip through the log, so an account handles this many at once.
CONCURRENT_CALLS: Final = 16
# An account takes several round trips through the log, however little it has lost.
CONCURRENT_ACCOUNTS: Final = 32
# These errors concern one account, and do not hold up the others.
ACCOUNT_ERRORS: Final = (
    CopySupersededError,
    DamagedBackupError,
    LostRevocationError,
    NameIsAliasError,
    errors.AccountExistsError,
    errors.AccountNotFoundError,
    errors.LimitReachedError,
    errors.OverQuotaError,
)
_RACES: Final = (CopySupersededError, errors.EtagMismatchError, errors.AccountExistsError)


def describe_old_account(
    snapshot: AccountSnapshot, points: Sequence[DivergencePointRecord]
) -> OldAccount:
    """Return the identity of an account in a snapshot, with the divergence point that applies."""
    record = snapshot.record
    attributes = {each.key: each.value for each in record.attributes}
    return OldAccount(
        snapshot.account_id,
        record.created_ms,
        attributes.get(reserved_attributes.CREATION, ""),
        select_point(points, snapshot.shard.history, record.created_ms),
    )


async def find_changed(
    nodes: BackupNodeClient, shard: ShardState, account_ids: Iterable[str], bounds: SurvivalBounds
) -> list[OldAccount]:
    """Return some accounts of a shard, except those that are known to have lost nothing.

    The last surviving change of each account is added to `bounds`.
    """
    changed = []
    names = iter(account_ids)
    while batch := list(islice(names, ACCOUNTS_PER_READ_MAX)):
        points = await nodes.fetch_divergence_points(batch)
        for snapshot in filter(None, (read_account(shard, each) for each in batch)):
            name = snapshot.account_id
            old = describe_old_account(snapshot, points[name])
            if old.point.modseq:
                _, time_ms = next(scan_times(shard.view, name, old.point.modseq), (0, 0))
                bounds.add(name, time_ms)
            if _is_changed(snapshot, old):
                changed.append(old)
    return changed


def _is_changed(snapshot: AccountSnapshot, old: OldAccount) -> bool:
    passwords = logins.list_passwords(snapshot.shard.view, old.account_id)
    modseqs = (each.modseq for _, each in passwords)
    return may_have_lost_changes(old, snapshot.record.modseq, modseqs)


async def compare_snapshot(
    target: RestoreTarget,
    snapshot: AccountSnapshot,
    old: OldAccount,
    live: Account | None,
    ledger: RestoreLedger,
    operation: Operation | None,
) -> SettingsComparison:
    """Compare everything but the mail of a snapshot with the account that continues it."""
    shard = snapshot.shard
    saved = read_settings(shard.view, old.account_id, old.point.modseq)
    return await compare_settings(
        target.client,
        target.nodes,
        old,
        saved,
        live,
        ledger,
        history=shard.history,
        operation=operation,
    )


async def compare_renamed(
    target: RestoreTarget, snapshot: AccountSnapshot, old: OldAccount
) -> list[LostChange]:
    """Return the lost changes of an account that is skipped, if it has been renamed since."""
    live = await find_renamed_account(target.client, old.account_id)
    if live is None:
        return []
    client = target.client.for_incarnation(live.account_id, live.incarnation)
    ledger = await RestoreLedger.read(client, live.account_id)
    return (await compare_snapshot(target, snapshot, old, live, ledger, None)).changes


async def find_successor(
    client: AsyncClient, snapshot: AccountSnapshot, old: OldAccount
) -> tuple[Account | None, str]:
    """Return the live account that may receive the lost mail, or None if it has to be created.

    The text says why a restore could undo a deletion or give mail to another person, if it could.
    """
    try:
        live = await client.get_account(old.account_id, consistency=Consistency.LINEARIZABLE)
    except errors.AccountNotFoundError as error:
        known_ms = queries.deletion_time_ms(snapshot.shard.view, old.account_id)
        is_deleted = old.is_deleted_since(error, known_ms)
        return None, "it has been deleted or renamed since" if is_deleted else ""
    if old.is_continued_by(live):
        return live, ""
    return None, "it has been created again"


async def restore_old_mailbox(
    restore: AccountRestore,
    snapshot: AccountSnapshot,
    old: OldAccount,
    live: Account,
    start_state: str,
    grantees: OldGrantees,
) -> AccountRestoreResult:
    """Restore `restore.mailbox` as a whole into the successor of an old account.

    Raises LostRevocationError or the errors of `restore_account`.
    """
    name = old.account_id
    client = restore.target.client.for_incarnation(name, live.incarnation)
    current = None
    if old.is_same(live):
        current = await client.list_mailboxes(name, consistency=Consistency.LINEARIZABLE)
    readers = await ReaderComparison.read(client, snapshot, old, current, grantees)
    source = BackupSnapshotSource(snapshot, restore.mailbox)
    for mailbox in source.selected.values():
        if mailbox.id in readers.exposed:
            raise LostRevocationError(
                f"{mailbox.name!r} is shared with others who could not read its lost mail",
                "revoke their rights first, or restore without --mailbox",
            )
    records = (record for _, record in source.iter_messages())
    readers.check_account_grants(each.message for each in records if not old.has_survived(each))
    result, _ = await restore.write_source(
        source,
        name,
        live,
        start_state=start_state,
        may_merge=lambda old_id, live_id: not readers.has_new_readers(old_id, live_id),
    )
    return result


@dataclass(frozen=True, slots=True)
class LostAccountRestore:
    """The restore of one old account. `requests` is None if its request IDs are not known."""

    restore: AccountRestore
    snapshot: AccountSnapshot
    old: OldAccount
    grantees: OldGrantees
    requests: deliveries.DeliveryIndex | None = None

    async def write(self, name: str, live: Account | None) -> AccountRestoreResult:
        """Restore into the account `live`, or else into a new account with the given name.

        Raises CopySupersededError, LostRevocationError or the errors of `restore_account`.
        """
        for _ in range(ATTEMPTS_MAX):
            try:
                return await self._attempt(name, live)
            except _RACES:
                if live is None:
                    live = await find_account(self.restore.target.client, name)
                    if live is not None and not self.old.is_continued_by(live):
                        raise
        raise CopySupersededError(name)

    async def _attempt(self, name: str, live: Account | None) -> AccountRestoreResult:
        target = self.restore.target
        messages = self.snapshot.iter_messages()
        comparison = await compare_account(target.client, target.nodes, self.old, messages, live)
        client = target.client
        current = None
        readers = None
        if live is not None:
            client = client.for_incarnation(name, live.incarnation)
            await self._omit_repeated(client, name, comparison)
            if self.old.is_same(live):
                current = await client.list_mailboxes(name, consistency=Consistency.LINEARIZABLE)
            # Any other account is the operator's choice, and its grants only cause a note.
            if name == self.old.account_id and self.old.is_continued_by(live):
                readers = await ReaderComparison.read(
                    client, self.snapshot, self.old, current, self.grantees
                )
                readers.check_account_grants(comparison.missing)
        source = LostMailSource(self.snapshot, self.old, comparison, client, name, current, readers)
        settings = await self._compare_settings(name, live, comparison.ledger)
        if settings is not None:
            source.chosen_documents = settings.documents.etags
        is_created = live is None or UNFINISHED_ATTRIBUTE in live.attributes
        has_ledger = target.map.feature_level >= feature_levels.DOCUMENTS
        result, live = await self.restore.write_source(
            source,
            name,
            live,
            journal=source if has_ledger else None,
            creation=self.old.origin,
            may_merge=source.may_merge,
            document_etags=None if settings is None else settings.documents.etags,
        )
        result.deleted += comparison.deleted
        result.notes += source.notes
        if settings is not None:
            result.notes += [each.text for each in settings.changes if each.text]
            result.not_repeated = sum(e.status is ChangeStatus.MANUAL for e in settings.changes)
        if current is not None:
            result.notes += self._list_limits(result, comparison)
        if live is not None and has_ledger and not self.restore.dry_run:
            client = target.client.for_incarnation(name, live.incarnation)
            entries = list(source.iter_settled())
            if settings is not None:
                entries += await settings.documents.list_written(client, name)
            if is_created and name == self.old.account_id:
                entries.append(build_creation_entry(self.old, self.snapshot.record.modseq))
            await comparison.ledger.record(client, name, entries)
            await self._reserve_request_ids(client, name, comparison, source)
        return result

    async def _compare_settings(
        self, name: str, live: Account | None, ledger: RestoreLedger
    ) -> SettingsComparison | None:
        """Return None if nothing was lost, or if the account does not continue the old one."""
        if not _is_changed(self.snapshot, self.old):
            return None
        target = self.restore.target
        operation = Operation.RESTORE
        if name != self.old.account_id:
            operation = Operation.RESTORE_INTO
            if await find_new_name(target.client, self.old.account_id) != name:
                return None
        elif live is not None and not self.old.is_continued_by(live):
            return None
        return await compare_snapshot(target, self.snapshot, self.old, live, ledger, operation)

    def _get_requests(self, name: str) -> deliveries.DeliveryIndex | None:
        # A request ID belongs to the name under which it was used.
        return self.requests if name == self.old.account_id else None

    async def _omit_repeated(
        self, client: AsyncClient, name: str, comparison: LostMailComparison
    ) -> None:
        requests = self._get_requests(name)
        if requests is None:
            return

        async def check(number: int) -> None:
            request_id = requests.find_request_id(name, number)
            if request_id and await requests.is_repeated(client, name, request_id):
                comparison.missing.remove(number)

        numbers = sorted(comparison.missing)
        await run_concurrently((partial(check, each) for each in numbers), CONCURRENT_CALLS)
        # The mailbox of the retry may have been renamed or deleted since.
        for number, request_id in requests.list_mailbox_requests(name):
            if await requests.is_repeated(client, name, request_id):
                comparison.repeated_mailboxes.add(tokens.format_mailbox_id(number))

    async def _reserve_request_ids(
        self, client: AsyncClient, name: str, comparison: LostMailComparison, source: LostMailSource
    ) -> None:
        requests = self._get_requests(name)
        if requests is None:
            return
        # A retry is the only chance for a message whose body is damaged.
        unfinished = {requests.find_request_id(name, each) for each in source.damaged}

        async def reserve(number: int) -> None:
            request_id = requests.find_request_id(name, number)
            if request_id and request_id not in unfinished and self._is_from_gateway(number):
                await requests.reserve(client, name, request_id)

        calls = (partial(reserve, each) for each in comparison.lost)
        await run_concurrently(calls, CONCURRENT_CALLS)

    def _is_from_gateway(self, number: int) -> bool:
        """Return False for the message of an application, whose retry would get an error."""
        with suppress(DamagedBackupError):
            raw = self.snapshot.read_raw(self.snapshot.read_message(number))
            return raw.startswith(deliveries.GATEWAY_PREFIX)
        return False

    def _list_limits(
        self, result: AccountRestoreResult, comparison: LostMailComparison
    ) -> list[str]:
        """Return notes on what the restore cannot do to the mail of a surviving account."""
        point = self.old.point
        if not point.history:
            note = (
                "the recovery has not recorded which messages survived it, so some that were "
                "deleted since and can no longer be undeleted may return"
            )
            return [note] if result.appended else []
        expunged = {
            change.number
            for _, change in scan_changes(self.snapshot.shard.view, result.account_id, point.modseq)
            if (change.object, change.change) == (OBJECT_KIND_MESSAGE, CHANGE_KIND_DESTROYED)
        }
        count = len(expunged & comparison.unmatched)
        return (
            [f"{count} messages were expunged in the lost changes, and are kept"] if count else []
        )
