"""Restores one account of a backup into an account of a cluster, by way of the reconciler.

Only what differs is written. An interrupted restore therefore resumes when it is run again, and
unchanged messages keep their UIDs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial

from mailraft.accounts.copy.documents import DocumentWriter
from mailraft.accounts.copy.index import CopyIndex
from mailraft.accounts.copy.journal import AppendJournal
from mailraft.accounts.copy.mailboxes import limit_expiry
from mailraft.accounts.copy.matching import MessageHash
from mailraft.accounts.copy.policy import CopyPolicy, CopyResult
from mailraft.accounts.copy.reconciler import Reconciler
from mailraft.accounts.copy.target import CopyTarget
from mailraft.client import AsyncClient
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.cold_messages import ColdMessageMover
from mailraft.cluster.backup.restoring.lost_bodies import LostBodyRepair
from mailraft.cluster.backup.restoring.preview import MailboxPreview, preview_mailboxes
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.cluster.backup.shard_map import find_shard
from mailraft.v1 import account_pb2, cluster_pb2, message_pb2
from mailraft.wire import tokens


@dataclass(slots=True)
class AccountRestoreResult(CopyResult):
    """What a restore changed in one account, or would change in a dry run."""

    preview: list[MailboxPreview] = field(default_factory=list)  # Only a dry run fills this in.
    repaired: int = 0  # Existing messages whose lost bodies were stored again.
    not_repeated: int = 0  # Changes that a forced recovery has lost, and that `notes` only names.


@dataclass(frozen=True, slots=True)
class RestoreTarget:
    """The cluster that a restore writes to. `nodes` provides the internal RPCs for restoring."""

    client: AsyncClient
    nodes: BackupNodeClient
    cold: ColdMessageMover | None = None

    @property
    def map(self) -> cluster_pb2.ClusterMap:
        return self.nodes.map


async def write_account(
    target: RestoreTarget,
    source: BackupSnapshotSource,
    account: account_pb2.Account,
    policy: CopyPolicy,
    *,
    start_state: str = "",
    journal: AppendJournal | None = None,
    repair_bodies: bool = False,
    dry_run: bool = False,
    on_progress: Callable[[int], None] = lambda _: None,
    on_mailboxes: Callable[[Mapping[str, str]], None] = lambda _: None,
) -> AccountRestoreResult:
    """Restore a source into an existing account. `on_progress` receives numbers of bytes.

    `on_mailboxes` receives the id of the copy for each mailbox of the source. With
    `repair_bodies`, the bodies of the messages that already exist are checked and repaired.
    Whatever was added to the account after `start_state` is kept. A source with a `journal` has
    already left out the messages that stay deleted. Raises ColdMoveError, DamagedBackupError or
    MailraftError.
    """

    async def move_cold(pairs: Sequence[tuple[message_pb2.Message, str]]) -> None:
        if target.cold is not None:
            records = [(source.read_record(original), copy_id) for original, copy_id in pairs]
            group = find_shard(target.map, account.account_id)
            await target.cold.add(group, source.snapshot, records)

    async def on_appended(pairs: Sequence[tuple[message_pb2.Message, str]]) -> None:
        on_progress(sum(original.size_bytes for original, _ in pairs))
        await move_cold(pairs)

    result = AccountRestoreResult(account.account_id)
    repair = LostBodyRepair(target.client, target.nodes, source, result)
    on_found = None if target.cold is None else move_cold
    with Reconciler(
        source,
        CopyTarget(target.client, account),
        policy,
        result,
        fetch_hashes=partial(
            _fetch_hashes, target.nodes, account.account_id, with_expunged=journal is None
        ),
        journal=journal,
        on_appended=on_appended,
        on_found=repair.check if repair_bodies else on_found,
    ) as reconciler:
        if start_state:
            reconciler.set_start(start_state)
        if dry_run:
            await reconciler.preview()
            result.preview = preview_mailboxes(source, reconciler.index)
            missing = (each for each in reconciler.index.iter_originals() if not each.copy_id)
            _list_damaged(source, (each.message for each in missing), result)
        else:
            await reconciler.catch_up()
            result.repaired = repair.repaired
            on_mailboxes(reconciler.mailbox_ids)
    return result


async def preview_new_account(
    source: BackupSnapshotSource, name: str, policy: CopyPolicy, *, with_subjects: bool
) -> AccountRestoreResult:
    """Return what a restore would write into an account that does not exist yet."""
    result = AccountRestoreResult(name, len(source.mailboxes))
    for mailbox in source.mailboxes:
        result.notes += limit_expiry(deepcopy(mailbox), None, policy)
    for message, _ in source.iter_messages():
        result.messages = result.appended = result.messages + 1
        result.new_bytes += message.size_bytes
    _list_damaged(source, (message for message, _ in source.iter_messages()), result)
    if with_subjects:
        with closing(CopyIndex()) as index:
            await source.scan(index, everything=True)
            result.preview = preview_mailboxes(source, index)
    if not policy.is_partial:
        await DocumentWriter(source, None, policy, result).write(source.describe(), dry_run=True)
    return result


def _list_damaged(
    source: BackupSnapshotSource, messages: Iterable[message_pb2.Message], result: CopyResult
) -> None:
    """Correct the result of a dry run for those messages to append whose bodies are lost."""
    if not source.snapshot.shard.may_lack_bodies:
        return
    for message in messages:
        if problem := source.describe_damage(source.read_record(message)):
            result.damaged.append(problem)
            result.appended -= 1
            result.new_bytes -= message.size_bytes


async def _fetch_hashes(
    nodes: BackupNodeClient, account_id: str, *, with_expunged: bool
) -> Iterable[MessageHash]:
    return (
        MessageHash(
            tokens.format_message_id(each.message),
            each.sha256,
            each.internal_time_ms,
            each.expunged,
        )
        for each in await nodes.fetch_contents(account_id) or ()
        if with_expunged or not each.expunged
    )
