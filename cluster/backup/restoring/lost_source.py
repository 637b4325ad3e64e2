"""Presents as the source of a copy only what a forced recovery has lost of an account."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final

from mailraft.accounts.copy.mailboxes import format_restored_name
from mailraft.accounts.copy.source import DamagedMessageError, SourceScan, fetch_live_body
from mailraft.client import AsyncClient, DocumentChange, paths
from mailraft.client.calls import INBOX_ID
from mailraft.cluster.backup.restoring.account import AccountSnapshot
from mailraft.cluster.backup.restoring.comparison import LostMailComparison, OldAccount
from mailraft.cluster.backup.restoring.ledger import LedgerEntry
from mailraft.cluster.backup.restoring.readers import ReaderComparison
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.internal.v1 import record_pb2
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.v1.message_pb2 import Message
from mailraft.wire import documents, errors, tokens

# A substitute has the number of its mailbox plus this offset, which no account reaches.
_SUBSTITUTE_OFFSET: Final = 2**31


class LostMailSource(BackupSnapshotSource):
    """An old account without the messages, mailboxes and documents that were deleted since.

    The messages that still exist are included, because their flags may have been lost. The source
    is also the AppendJournal of its restore. `current` has the mailboxes of the account `name`, if
    that is the same incarnation, and is otherwise None. With `readers`, what the lost changes have
    added to a mailbox that would expose it is in an unshared substitute for that mailbox.
    """

    def __init__(
        self,
        snapshot: AccountSnapshot,
        old: OldAccount,
        comparison: LostMailComparison,
        client: AsyncClient,
        name: str,
        current: Sequence[Mailbox] | None,
        readers: ReaderComparison | None = None,
    ) -> None:
        super().__init__(snapshot)
        self._old = old
        self._comparison = comparison
        self._client = client
        self._name = name
        self._current = current or ()
        self._readers = readers
        self._exposed = {} if readers is None else readers.exposed
        self._substituted: dict[str, str] = {}  # The ID of the mailbox for that of each substitute.
        self.notes: list[str] = []
        # These documents are included even if an earlier restore has decided against them.
        self.chosen_documents: Collection[str] = ()
        self.damaged: set[int] = set()  # These are the numbers of the messages that were skipped.
        self._select_mailboxes(current)
        self._add_substitutes()

    def iter_messages(self) -> Iterator[tuple[Message, record_pb2.MessageRecord]]:
        comparison = self._comparison
        for message, record in super().iter_messages():
            if record.message in comparison.missing or record.message in comparison.present:
                self._divert(message, record)
                if message.memberships:
                    yield message, record

    def may_merge(self, mailbox_id: str, live_id: str) -> bool:
        """Return whether a live mailbox may receive the mail of an old one at the same path."""
        old_id = self._substituted.get(mailbox_id, mailbox_id)
        return self._readers is None or not self._readers.has_new_readers(old_id, live_id)

    def split_paths(self) -> dict[str, tuple[str, ...]]:
        """Return the current path of each surviving mailbox, and place the others below those."""
        live_paths = paths.split_paths(self._current)
        existing = {(each.id, each.uid_validity) for each in self._current}
        old_paths = super().split_paths()
        result: dict[str, tuple[str, ...]] = {}
        for each in sorted(self.mailboxes, key=lambda mailbox: len(old_paths[mailbox.id])):
            if (each.id, each.uid_validity) in existing:
                result[each.id] = live_paths[each.id]
            else:
                result[each.id] = (*result.get(each.parent_id, ()), each.name)
        return result

    def describe(self) -> SourceScan:
        return replace(super().describe(), documents=self._select_documents())

    def describe_damage(self, record: record_pb2.MessageRecord) -> str:
        has_live_body = record.sha256 in self._comparison.live_numbers
        return "" if has_live_body else super().describe_damage(record)

    async def read_body(self, message: Message) -> bytes | None:
        number = tokens.parse_message_id(message.id)
        comparison = self._comparison
        # The user has deleted the message or its copy while the restore was running.
        if number not in comparison.missing or comparison.lost[number] in comparison.ledger:
            return None
        try:
            return await super().read_body(message)
        except DamagedMessageError:
            # The duplicate of a cold message has no local body, but the cluster has the original.
            raw = await self._fetch_identical(self.read_record(message))
            if raw is None:
                self.damaged.add(number)
                raise
            return raw

    def iter_settled(self) -> Iterator[LedgerEntry]:
        """Yield everything that no later restore must write, after a complete pass."""
        old = self._old
        for number, entry in self._comparison.lost.items():
            if number not in self.damaged:
                yield entry
        # A replica that is behind still has the messages that the old site has expunged.
        for message in self.snapshot.iter_expunged():
            if not old.has_survived(message):
                yield old.build_entry(message)
        for mailbox in self.mailboxes:
            if mailbox.created_modseq > old.point.modseq and mailbox.id != INBOX_ID:
                yield self._old.build_mailbox_entry(mailbox)
        yield from map(self._build_document_entry, self._select_documents())

    # ---- AppendJournal

    def build_changes(self, original_ids: Sequence[str]) -> list[DocumentChange]:
        return [self._comparison.ledger.build_change(self._get_entries(original_ids))]

    def add(self, pairs: Sequence[tuple[str, str]]) -> None:
        self._comparison.ledger.confirm(self._get_entries([original for original, _ in pairs]))

    async def flush(self) -> None:
        """Do nothing, because every entry has been written with its message."""

    def _get_entries(self, original_ids: Sequence[str]) -> list[LedgerEntry]:
        return [self._comparison.lost[tokens.parse_message_id(each)] for each in original_ids]

    # ---- Selection

    def _select_mailboxes(self, current: Sequence[Mailbox] | None) -> None:
        existing = {(each.id, each.uid_validity) for each in current or ()}
        by_id = {each.id: each for each in self.mailboxes}
        wanted = {INBOX_ID}
        for number in self._comparison.missing:
            memberships = self.snapshot.read_message(number).memberships
            wanted.update(tokens.format_mailbox_id(each.mailbox) for each in memberships)
        deleted = set()
        for each in self.mailboxes:
            has_survived = each.created_modseq <= self._old.point.modseq
            is_known = self._old.build_mailbox_entry(each) in self._comparison.ledger
            is_settled = has_survived or is_known or each.id in self._comparison.repeated_mailboxes
            if (each.id, each.uid_validity) in existing or not is_settled:
                wanted.add(each.id)
            elif has_survived and current is not None and each.id != INBOX_ID:
                deleted.add(each.id)
        self.selected = {}
        for mailbox_id in wanted:
            mailbox = by_id.get(mailbox_id)
            while mailbox is not None:
                self.selected[mailbox.id] = mailbox
                mailbox = by_id.get(mailbox.parent_id)
        self.mailboxes = [each for each in self.mailboxes if each.id in self.selected]
        for each in self.mailboxes:
            if each.id in deleted and each.parent_id not in deleted:
                self._replace_deleted(each)

    def _replace_deleted(self, mailbox: Mailbox) -> None:
        """Choose another name, because a newer mailbox of this name may be shared with others."""
        name = format_restored_name(mailbox.name)
        self.notes.append(
            f"{mailbox.name!r} has been deleted since, so its lost mail is in {name!r}"
        )
        mailbox.name = name
        mailbox.ClearField("role")

    def _add_substitutes(self) -> None:
        """Add an unshared mailbox beside each exposed one that would receive a message."""
        if not self._exposed:
            return
        receiving = set()
        with_missing = set()
        comparison = self._comparison
        for message, record in super().iter_messages():
            if record.message in comparison.missing:
                with_missing.update(self._list_exposing(message, record))
            elif record.message in comparison.present:
                receiving.update(self._list_exposing(message, record))
        for mailbox in list(self.mailboxes):
            substitute = Mailbox(
                id=_format_substitute_id(mailbox.id),
                name=format_restored_name(mailbox.name),
                parent_id=mailbox.parent_id,
                uid_validity=mailbox.uid_validity,
                subscribed=True,
                created_modseq=self._old.point.modseq + 1,
            )
            is_settled = self._old.build_mailbox_entry(substitute) in comparison.ledger
            if mailbox.id in with_missing or (mailbox.id in receiving and not is_settled):
                self.mailboxes.append(substitute)
                self.selected[substitute.id] = substitute
                self._substituted[substitute.id] = mailbox.id
                self.notes.append(
                    f"{mailbox.name!r} is shared with others who could not read its lost mail, so "
                    f"that is in {substitute.name!r}; repeat any revocation that was lost"
                )
                assert self._readers is not None, "only they can expose a mailbox"
                self.notes += self._readers.list_reasons(mailbox.id)

    def _list_exposing(self, message: Message, record: record_pb2.MessageRecord) -> list[str]:
        """Return the exposed mailboxes to which the lost changes may have added a message."""
        if record.modseq <= self._old.point.modseq:
            return []
        # The ID of a lost message may belong to another message now.
        is_lost = record.message in self._comparison.lost
        exposed = (e.mailbox_id for e in message.memberships if e.mailbox_id in self._exposed)
        return [each for each in exposed if is_lost or message.id not in self._exposed[each]]

    def _divert(self, message: Message, record: record_pb2.MessageRecord) -> None:
        """Replace the memberships that would expose a message with those in the substitutes."""
        for mailbox_id in self._list_exposing(message, record):
            [membership] = [each for each in message.memberships if each.mailbox_id == mailbox_id]
            membership.mailbox_id = _format_substitute_id(mailbox_id)
            if membership.mailbox_id not in self.selected:
                message.memberships.remove(membership)

    def _select_documents(self) -> list[str]:
        names = []
        for name, record in self._documents.items():
            if name.startswith(documents.QUEUE.prefix):
                is_lost = self._is_queued_since_divergence_point(name)
            else:
                is_changed = record.modseq > self._old.point.modseq
                is_lost = (
                    is_changed and self._build_document_entry(name) not in self._comparison.ledger
                )
            if is_lost or name in self.chosen_documents:
                names.append(name)
        return names

    def _is_queued_since_divergence_point(self, name: str) -> bool:
        """Return whether a document of the queue belongs to a mail that the cluster never had."""
        # Each attempt changes the entry, but not the first chunk of its message.
        record = self._documents.get(f"{name}/0") or self._documents[name]
        return record.modseq > self._old.point.modseq

    def _build_document_entry(self, name: str) -> LedgerEntry:
        return self._old.build_document_entry(name, self._documents[name].modseq)

    async def _fetch_identical(self, record: record_pb2.MessageRecord) -> bytes | None:
        number = self._comparison.live_numbers.get(record.sha256)
        if number is None:
            return None
        try:
            return await fetch_live_body(self._client, self._name, tokens.format_message_id(number))
        except errors.DataLossError, errors.ColdStorageUnavailableError:
            return None


def _format_substitute_id(mailbox_id: str) -> str:
    return tokens.format_mailbox_id(tokens.parse_mailbox_id(mailbox_id) + _SUBSTITUTE_OFFSET)
