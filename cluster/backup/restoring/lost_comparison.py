"""Compares everything but the mail of an old account with the account that continues it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring import lost_settings
from mailraft.cluster.backup.restoring.comparison import OldAccount
from mailraft.cluster.backup.restoring.ledger import LedgerEntry, RestoreLedger
from mailraft.cluster.backup.restoring.lost_changes import AccountVersions, LostChange
from mailraft.cluster.backup.restoring.lost_documents import DocumentComparison
from mailraft.cluster.backup.restoring.lost_mailboxes import MailboxComparison
from mailraft.internal.v1.recovery_service_pb2 import CopiedSettings
from mailraft.node.consensus.forcing import first_index
from mailraft.node.mailstore.renumber import raise_wide_counter
from mailraft.v1.account_pb2 import Account
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire import feature_levels
from mailraft.wire.data_kinds import Operation


@dataclass(frozen=True, slots=True)
class SettingsComparison:
    """The lost changes of an account, and the decisions on its documents."""

    changes: list[LostChange]
    documents: DocumentComparison


def may_have_lost_changes(old: OldAccount, modseq: int, password_modseqs: Iterable[int]) -> bool:
    """Return False if the MODSEQs of an old account prove that it has lost nothing."""
    # A new password takes no MODSEQ, so it has that of the account's previous change.
    return modseq > old.point.modseq or old.point.modseq in password_modseqs


def build_creation_entry(old: OldAccount, modseq: int) -> LedgerEntry:
    """Return the entry that records from which state a restore has created an account."""
    return LedgerEntry(old.derive_key("settings"), modseq)


async def compare_settings(
    client: AsyncClient,
    nodes: BackupNodeClient,
    old: OldAccount,
    saved: CopiedSettings,
    live: Account | None,
    ledger: RestoreLedger,
    *,
    history: int,
    operation: Operation | None,
) -> SettingsComparison:
    """Compare an old account from a history with its successor, or with none.

    `operation` is that of the restore, or None if nothing is written. Raises MailraftError.
    """
    versions = await _read_versions(nodes, old, saved, live, ledger, history)
    changes = list(lost_settings.describe_creation(versions))
    mailboxes: Sequence[Mailbox] = ()
    grants: Sequence[Grant] = ()
    if live is not None:
        name = live.account_id
        client = client.for_incarnation(name, live.incarnation)
        changes += lost_settings.compare_record(versions, live)
        has_logins = nodes.map.feature_level >= feature_levels.LOGINS
        if has_logins and (saved.passwords or versions.has_lost_account_change):
            passwords = await client.list_passwords(name)
            changes += lost_settings.compare_passwords(versions, live, passwords)
        mailboxes = await client.list_mailboxes(name, consistency=Consistency.LINEARIZABLE)
        if live.grants:
            grants = await client.list_rights(name, consistency=Consistency.LINEARIZABLE)
    comparison = MailboxComparison(versions, mailboxes)
    changes += comparison.compare_mailboxes()
    changes += comparison.compare_grants(grants)
    documents = await DocumentComparison.read(client, versions, operation)
    return SettingsComparison([*changes, *documents.changes], documents)


async def _read_versions(
    nodes: BackupNodeClient,
    old: OldAccount,
    saved: CopiedSettings,
    live: Account | None,
    ledger: RestoreLedger,
    history: int,
) -> AccountVersions:
    base_modseq = max(old.point.modseq, ledger.get_modseq(build_creation_entry(old, 0).key))
    resumed_modseq = 0
    after_modseq = 0
    if live is not None and old.is_same(live):
        floor = first_index(old.point.history or history + 1)
        resumed_modseq = raise_wide_counter(old.point.modseq, floor)
        # The uncommitted entries that have survived count as later changes.
        after_modseq = old.point.modseq or resumed_modseq
    later = None if live is None else await nodes.fetch_history(live.account_id, after_modseq)
    if later is not None and later.trimmed_modseq > resumed_modseq:
        later.account_modseq = max(later.account_modseq, later.trimmed_modseq)
    return AccountVersions(old, saved, live, later, ledger, base_modseq, resumed_modseq)
