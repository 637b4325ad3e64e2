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
from mailraft.cluster.backup.restoring.account_restore import AccountRestore
from mailraft.cluster.backup.restoring.account_writer import AccountRestoreResult
from mailraft.cluster.backup.restoring.comparison import (
    LostMailComparison,
    OldAccount,
    compare_account,
    find_account,
    select_point,
)
from mailraft.cluster.backup.restoring.lost_source import LostMailSource
from mailraft.cluster.backup.restoring.old_grantees import OldGrantees
from mailraft.cluster.backup.restoring.readers import LostRevocationError, ReaderComparison
from mailraft.cluster.backup.restoring.renamed import NameIsAliasError
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1.record_pb2 import DivergencePointRecord
from mailraft.node.mailstore.divergence_points import ACCOUNTS_PER_READ_MAX
from mailraft.node.mailstore.queries import logins, queries
from mailraft.v1.account_pb2 import Account
from mailraft.wire import errors, feature_levels, reserved_attributes

# An account is compared again this often if another restore writes to it at the same time.
ATTEMPTS_MAX: Final = 10
# Each request ID takes a round trip through the log, so this many are handled at once.
CONCURRENT_CALLS: Final = 16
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
    nodes: BackupNodeClient, shard: ShardState, account_ids: Iterable[str]
) -> list[OldAccount]:
    """Return some accounts of a shard, except those that are known to have lost nothing."""
    changed = []
    names = iter(account_ids)
    while batch := list(islice(names, ACCOUNTS_PER_READ_MAX)):
        points = await nodes.fetch_divergence_points(batch)
        for snapshot in filter(None, (read_account(shard, each) for each in batch)):
            old = describe_old_account(snapshot, points[snapshot.account_id])
            if snapshot.record.modseq > old.point.modseq:
                changed.append(old)
    return changed


async def find_successor(
    client: AsyncClient, snapshot: AccountSnapshot, old: OldAccount
) -> tuple[Account | None, str]:
    """Return the live account that may receive the lost mail, or None if it has to be created.

    The text says why a restore could undo a deletion or give mail to another person, if it could.
    """
    try:
        live = await client.get_account(old.account_id, consistency=Consistency.LINEARIZABLE)
    except errors.AccountNotFoundError as error:
        # Without a later deletion, the recovery has lost the creation of the account.
        # After a wrong date, a later deletion can have an earlier time, so any unknown one counts.
        deleted_ms = int(error.metadata.get("deleted_time_ms", "0"))
        known_ms = queries.deletion_time_ms(snapshot.shard.view, old.account_id)
        is_deleted = deleted_ms >= old.created_ms or deleted_ms not in (0, known_ms)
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
        has_ledger = target.map.feature_level >= feature_levels.DOCUMENTS
        result, live = await self.restore.write_source(
            source,
            name,
            live,
            journal=source if has_ledger else None,
            creation=self.old.origin,
            may_merge=source.may_merge,
        )
        result.deleted += comparison.deleted
        result.notes += source.notes
        result.notes += self._list_limits(result, is_same=current is not None)
        if live is not None and has_ledger and not self.restore.dry_run:
            client = target.client.for_incarnation(name, live.incarnation)
            await comparison.ledger.record(client, name, source.iter_settled())
            await self._reserve_request_ids(client, name, comparison, source)
        return result

    def _find_request_id(self, name: str, number: int) -> bytes:
        # A request ID belongs to the name under which it was used.
        if self.requests is None or name != self.old.account_id:
            return b""
        return self.requests.find_request_id(name, number)

    async def _omit_repeated(
        self, client: AsyncClient, name: str, comparison: LostMailComparison
    ) -> None:
        async def check(number: int) -> None:
            request_id = self._find_request_id(name, number)
            if request_id and await deliveries.is_repeated(client, name, request_id):
                comparison.missing.remove(number)

        numbers = sorted(comparison.missing)
        await run_concurrently((partial(check, each) for each in numbers), CONCURRENT_CALLS)

    async def _reserve_request_ids(
        self, client: AsyncClient, name: str, comparison: LostMailComparison, source: LostMailSource
    ) -> None:
        # A retry is the only chance for a message whose body is damaged.
        unfinished = {self._find_request_id(name, each) for each in source.damaged}

        async def reserve(number: int) -> None:
            request_id = self._find_request_id(name, number)
            if request_id and request_id not in unfinished and self._is_from_gateway(number):
                await deliveries.reserve_request_id(client, name, request_id)

        calls = (partial(reserve, each) for each in comparison.lost)
        await run_concurrently(calls, CONCURRENT_CALLS)

    def _is_from_gateway(self, number: int) -> bool:
        """Return False for the message of an application, whose retry would get an error."""
        with suppress(DamagedBackupError):
            raw = self.snapshot.read_raw(self.snapshot.read_message(number))
            return raw.startswith(deliveries.GATEWAY_PREFIX)
        return False

    def _list_limits(self, result: AccountRestoreResult, *, is_same: bool) -> list[str]:
        """Return notes on what the restore of an account that has survived cannot do."""
        if not is_same:
            return []
        point = self.old.point
        if not point.history:
            note = (
                "the recovery has not recorded which messages survived it, so some that were "
                "deleted since and can no longer be undeleted may return"
            )
            return [note] if result.appended else []
        passwords = logins.list_passwords(self.snapshot.shard.view, self.old.account_id)
        return [
            f"the password {name!r} was set in the lost changes, and is not restored"
            for name, record in passwords
            if record.modseq > point.modseq
        ]
