"""Turns a reconstructed shard into the first state of a shard of another cluster.

The old cluster may have continued after the backup, and the same backup may be restored more than
once. No value that either of them has assigned may be assigned again. The counters therefore
advance as in a forced recovery, and further by amounts that depend on the time of the restore and
on the ID of the new cluster.

The changes are made in the temporary engine, with the state machine's own functions.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

from mailraft.accounts import lost_uids
from mailraft.accounts.copy import submissions
from mailraft.accounts.submissions.records import RECORDS_PREFIX, decode_record
from mailraft.accounts.uid_gaps import UID_GAP_MIN
from mailraft.accounts.uidls import saved_uidls
from mailraft.accounts.uidls.saved_uidls import SavedUidl
from mailraft.cluster.backup.restoring.account import iter_account_ids
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.internal.v1 import command_pb2, meta_pb2, record_pb2, split_pb2
from mailraft.node.common.interfaces import Delete, DeleteRange
from mailraft.node.consensus import forcing
from mailraft.node.engine import keys
from mailraft.node.mailstore import renumber, rules
from mailraft.node.mailstore.accounts.account_change import AccountChange, account_key_prefix
from mailraft.node.mailstore.accounts.accounts import INBOX, create_account
from mailraft.node.mailstore.documents.rows import DocumentRows
from mailraft.node.mailstore.messages import blobs
from mailraft.node.mailstore.splits import pruning
from mailraft.node.mailstore.transaction import CommandContext, Transaction
from mailraft.v1 import document_pb2
from mailraft.wire import documents, errors
from mailraft.wire.data_kinds import DataKind, Operation, Treatment
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.slots import compute_slot

# A restore that copies accounts skips these kinds only because it changes IDs or rights.
KINDS_VALID_AFTER_INSTALL = (
    documents.REJECTIONS,
    documents.LESSONS,
    documents.LESSON_QUEUE,
    documents.SHARE_POINTERS,
    documents.JOURNAL,
)
_DAY_MS = 86_400_000
_COUNTER_BITS_PER_MS = 10  # An account makes fewer than 1,024 changes in a millisecond.
# The gap in the UIDs grows with the age of the backup, so that a later restore continues above an
# earlier one. It grows quickly for the first 12 days, and then by one UID a second.
_UID_STEP_MS, _QUICK_UIDS_MAX = 16, 1 << 26
_JITTER_BITS = 16
_PRUNED_PER_STEP = 1_000


@dataclass(frozen=True, slots=True)
class NewHistory:
    """What distinguishes the restored shards from those of any other cluster."""

    cluster_id: str
    time_ms: int
    renews_uid_validity: bool
    # The documents that `$web` had in the new cluster. They replace those of the backup.
    web_documents: Sequence[meta_pb2.CarriedDocument] = ()

    def compute_first_index(self, history: int) -> int:
        """Return the index at which a log begins. Blob IDs are derived from it."""
        return forcing.first_index(history) + self.draw(forcing.HISTORY_BITS - 1)

    def draw(self, bits: int) -> int:
        """Return a number that differs between clusters, but not between attempts."""
        digest = hashlib.sha256(self.cluster_id.encode()).digest()
        return int.from_bytes(digest) % (1 << bits)


def rewrite_shard(shard: RestoredShard, slots: range, history: NewHistory) -> None:
    """Reduce a shard to some of its slots, and separate it from the cluster that was backed up."""
    divergence_points = keys.divergence_points(b"")
    shard.rewrite(
        (
            # The backup has the cold bodies, and the packs belong to the old cluster.
            DeleteRange(*keys.COLD_ROWS),
            # These count the forced recoveries of the old cluster.
            DeleteRange(divergence_points, keys.prefix_end(divergence_points)),
            Delete(keys.NAME_POINTERS_RECORD),
            Delete(keys.SPLIT),
        )
    )
    _prune(shard, slots)
    _collect_garbage(shard)
    if history.web_documents and compute_slot(WEB_ACCOUNT) in slots:
        _ensure_web_account(shard)
    for account_id in iter_account_ids(shard):
        context = _open_context(shard)
        _AccountRewrite(context, account_id, history).run()
        shard.rewrite(context.txn.effects())
    # The clock of this host may be behind.
    floor_ms = max(history.time_ms, shard.clock_ms) + _DAY_MS
    floor = (floor_ms << _COUNTER_BITS_PER_MS) + history.draw(_COUNTER_BITS_PER_MS + _JITTER_BITS)
    counters = renumber.compute_effects(shard.view, floor)
    shard.rewrite((*counters, renumber.record_recovery(history.time_ms)))


def is_installed(kind: DataKind) -> bool:
    """Return whether the documents of a kind stay in an installed shard."""
    treatment = kind.get_treatment(Operation.RESTORE)
    is_omitted = treatment in (Treatment.SKIP, Treatment.ON_REQUEST)
    return not is_omitted or kind in KINDS_VALID_AFTER_INSTALL


def _open_context(shard: RestoredShard, *, later_ms: int = 0) -> CommandContext:
    return CommandContext(
        txn=Transaction(shard.view),
        entry_index=shard.position[0] + 1,
        now_ms=shard.clock_ms + later_ms,
        body_base=0,
        body_count=0,
        undelete_window_ms=0,
        step_messages=_PRUNED_PER_STEP,
    )


def _prune(shard: RestoredShard, slots: range) -> None:
    """Delete the rows of all other slots, as a shard does after a split."""
    record = split_pb2.SplitRecord(
        first_slot=slots[0], last_slot=slots[-1], phase=split_pb2.SPLIT_PHASE_PRUNING
    )
    while record.phase == split_pb2.SPLIT_PHASE_PRUNING:
        context = _open_context(shard)
        pruning.prune(context, record)
        shard.rewrite(context.txn.effects())


def _collect_garbage(shard: RestoredShard) -> None:
    """Forget the bodies that no message refers to, so that they are not sent."""
    has_more = True
    while has_more:
        context = _open_context(shard, later_ms=rules.BODY_GRACE_MS)
        has_more = blobs.collect(context, command_pb2.Command()).chore.more
        shard.rewrite(context.txn.effects())


def _ensure_web_account(shard: RestoredShard) -> None:
    if shard.view.get(keys.account_record(account_key_prefix(WEB_ACCOUNT))) is None:
        context = _open_context(shard)
        create_account(context, command_pb2.CreateAccount(account_id=WEB_ACCOUNT))
        shard.rewrite(context.txn.effects())


class _AccountRewrite:
    """The changes to one account."""

    def __init__(self, context: CommandContext, account_id: str, history: NewHistory) -> None:
        self._txn = context.txn
        self._account_id = account_id
        self._history = history
        self._age_ms = max(0, history.time_ms - context.now_ms)
        self._prefix = account_key_prefix(account_id)
        self._account = AccountChange(context, self._prefix)
        self._documents = DocumentRows(self._account)

    def run(self) -> None:
        self._omit_documents()
        self._raise_counters()
        if self._account_id == WEB_ACCOUNT:
            for each in self._history.web_documents:
                self._put_document(each.name, each.content, expire_ms=each.expire_time_ms)
        self._documents.close()
        self._account.close()

    def _omit_documents(self) -> None:
        """Delete the logins and the pending work that must not simply continue."""
        first = keys.document(self._prefix)
        for key, value in list(self._txn.scan(first, keys.prefix_end(first))):
            name = key.removeprefix(first).decode()
            stored = record_pb2.DocumentRecord.FromString(value)
            if not is_installed(documents.get_kind(name, self._account_id)):
                self._documents.delete(name, stored)
            elif name.startswith(RECORDS_PREFIX) and not stored.expire_ms:
                self._interrupt_submission(name)

    def _interrupt_submission(self, name: str) -> None:
        """Give a pending submission the status UNKNOWN, because its queue entry is deleted."""
        document = document_pb2.Document(name=name, content=self._read_content(name))
        try:
            is_pending = decode_record(document).is_pending
        except errors.InternalError:
            return  # The damaged record is kept, and its readers report it.
        if is_pending:
            [put] = submissions.plan_record(document, None)
            self._put_document(name, put.content, expire_ms=put.expire_time_ms)

    def _raise_counters(self) -> None:
        record, history = self._account.record, self._history
        jitter = history.draw(_JITTER_BITS)
        record.next_mailbox = renumber.raise_counter(record.next_mailbox, jitter)
        behind_s = max(0, history.time_ms // 1000 - record.last_uid_validity)
        skipped = behind_s + renumber.UID_VALIDITIES_LOST_MAX + jitter
        record.last_uid_validity = renumber.raise_counter(record.last_uid_validity, skipped)
        quick_uids = min(self._age_ms // _UID_STEP_MS, _QUICK_UIDS_MAX)
        gap = UID_GAP_MIN + quick_uids + self._age_ms // 1000
        lost: dict[int, range] = {}
        for mailbox in self._edit_mailboxes():
            first_lost = mailbox.uid_next
            mailbox.uid_next = renumber.raise_counter(first_lost, gap)
            if history.renews_uid_validity and record.last_uid_validity < rules.UINT32_MAX:
                self._renew_uid_validity(mailbox)
                lost[mailbox.uid_validity] = range(first_lost, mailbox.uid_next)
        if lost and self._account_id != WEB_ACCOUNT:
            expire_ms = history.time_ms + lost_uids.LIFETIME_MS
            self._put_document(lost_uids.DOCUMENT, lost_uids.encode(lost), expire_ms=expire_ms)

    def _edit_mailboxes(self) -> Iterator[record_pb2.MailboxRecord]:
        rows = self._txn.scan(keys.mailbox_record(self._prefix), keys.mailbox_name(self._prefix, 0))
        for key, _ in list(rows):
            yield self._txn.edit_or_create(key, record_pb2.MailboxRecord)

    def _renew_uid_validity(self, mailbox: record_pb2.MailboxRecord) -> None:
        previous = mailbox.uid_validity
        mailbox.uid_validity = self._account.next_uid_validity()
        if mailbox.mailbox == INBOX:
            self._save_uidls(previous, mailbox.uid_validity)

    def _save_uidls(self, previous: int, uid_validity: int) -> None:
        """Keep the POP3 UIDLs, which are otherwise derived from the UIDVALIDITY."""
        inbox = keys.uid_mailbox(self._prefix, INBOX)
        uids = [keys.parse_uid(key) for key, _ in self._txn.scan(inbox, keys.prefix_end(inbox))]
        for old_name, block in groupby(uids, lambda uid: saved_uidls.format_name(previous, uid)):
            saved: dict[int, SavedUidl] = {}
            if (stored := self._documents.read(old_name)) is not None:
                saved = saved_uidls.parse_document(old_name, self._read_content(old_name))
                self._documents.delete(old_name, stored)
            entries = {uid: saved.get(uid) or SavedUidl(previous, uid) for uid in block}
            name = saved_uidls.format_name(uid_validity, min(entries))
            self._put_document(name, saved_uidls.encode_document(entries))

    def _read_content(self, name: str) -> bytes:
        return self._txn.get(keys.document_content(self._prefix, name)) or b""

    def _put_document(self, name: str, content: bytes, *, expire_ms: int = 0) -> None:
        record = record_pb2.DocumentRecord(
            format=rules.FORMAT,
            modseq=self._account.modseq,
            size_bytes=len(content),
            modified_ms=self._account.context.now_ms,
            expire_ms=expire_ms,
        )
        self._documents.write(name, self._documents.read(name), record, content)
