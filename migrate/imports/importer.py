"""Imports mail from a source into an account, storing each message once across repeated runs.

A later run imports new messages and applies flag changes and moves. On request, it also expunges
the messages that are no longer in the source.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from mailraft.client import AsyncClient
from mailraft.client.calls import INBOX_ID
from mailraft.common.errors import CorpusError, SettingsError
from mailraft.common.progress import ProgressBar
from mailraft.migrate import header, marks
from mailraft.migrate.imports import leftovers
from mailraft.migrate.imports.account import ImportAccount
from mailraft.migrate.imports.digests import list_digests
from mailraft.migrate.imports.documents import import_documents
from mailraft.migrate.imports.mailboxes import MailboxMapper, TargetMailbox
from mailraft.migrate.imports.mode import ImportMode
from mailraft.migrate.imports.namesakes import NamesakeGuard
from mailraft.migrate.imports.reconciling import StateReconciler
from mailraft.migrate.imports.report import ImportReport
from mailraft.migrate.imports.reverts import RevertCounter
from mailraft.migrate.imports.state import (
    ImportRecord,
    ImportState,
    UidlOptions,
    make_legacy_key,
)
from mailraft.migrate.imports.threaded_source import ThreadedSource
from mailraft.migrate.imports.uidls import UidlImport
from mailraft.migrate.imports.writer import Arrival, ImportWriter, RecordChange
from mailraft.migrate.sources.sieve_scripts import SourceScripts
from mailraft.migrate.sources.source import (
    ImportSource,
    SkippedItem,
    SourceFolder,
    SourceMessage,
    SourceNote,
)

# This much is buffered before it is written to the account.
PENDING_MAX, PENDING_MAX_BYTES = 500, 8 * 1024 * 1024
DEFERRED_MAX = 10_000  # Messages that are deferred to the end because their UIDs are already taken.

ImportStep = Callable[[], Awaitable[object]]


class Importer:
    def __init__(
        self,
        client: AsyncClient,
        account: str,
        source: ImportSource,
        state: ImportState,
        mailbox: str,
        bar: ProgressBar,
    ) -> None:
        """Prepare an import from a source into an account.

        `mailbox` is the ID, the path or "INBOX" of a single mailbox that receives all mail. If it
        is empty, the folder structure of the source is kept.
        """
        self.report = ImportReport()
        self.targets: list[TargetMailbox] = []  # These are the folders of a completed run.
        self._account = ImportAccount(client, account, state, self.report)
        self._source = ThreadedSource(source)
        self._mailbox = mailbox
        self._bar = bar

    async def run(
        self,
        *,
        expunge: bool = False,
        keep_uids: bool = False,
        uid_gap: bool = True,
        again: bool = False,
        scripts: SourceScripts | None = None,
        document_file: Path | None = None,
        uidl_options: UidlOptions | None = None,
        mode: ImportMode = ImportMode.ORDINARY,
        location: str = "",
        guard: NamesakeGuard | None = None,
    ) -> ImportReport:
        """Run the import and return its report.

        `expunge` removes the messages that are no longer in the source. `keep_uids` preserves the
        UIDs of the source. `again` reimports the messages that were expunged from the account.
        `scripts` and `document_file` are imported before the mail, which may take hours.
        With `uid_gap`, the kept UIDs of an export are followed by a gap for those that it lacks.
        `uidl_options` update those of earlier runs, and require that UIDs are preserved.

        `location` identifies the source. If the `guard` refuses it, or if that of a move has
        nothing in common with the account, CorpusError is raised before anything is stored.
        """
        account = replace(self._account, mode=mode)
        only_mailbox = None
        if self._mailbox:
            only_mailbox = await account.client.find_mailbox(account.name, self._mailbox)
        mailbox_id = only_mailbox.id if only_mailbox else ""
        mailboxes = MailboxMapper(account, only_mailbox, keep_uids, uid_gap=uid_gap)
        reconciler = StateReconciler(account, self._source, mailboxes)
        await reconciler.run(location, mailbox_id, guard, again=again)
        keep_uids = mailboxes.keeps_uids
        if uidl_options is not None:
            if not keep_uids:
                raise SettingsError("POP3 UIDLs are imported only with UIDs", "add --keep-uids")
            account.state.save_uidl_options(uidl_options)
        script_import = await import_documents(account, scripts, document_file)
        uidls = UidlImport(account, keep_uids=keep_uids)
        reader = _SourceReader(account, self._source, mailboxes, uidls, self._bar)
        await reader.run()
        await mailboxes.assign_guessed_roles()
        await mailboxes.finish_uids()
        await uidls.save()
        if mode is ImportMode.AFTER_MOVE:
            leftovers.report_missing(account)
        elif not reader.has_postponed:
            await leftovers.remove_missing(
                account, is_complete=reader.is_complete, expunge=expunge, keep_uids=keep_uids
            )
            if reader.is_complete:
                await mailboxes.remove_obsolete()
        await mailboxes.report_changed_uids()
        if script_import is not None:
            await script_import.adapt_mailbox_names(
                mailboxes.list_target_ids(), mailboxes.map_exported_ids()
            )
        self.targets = mailboxes.list_targets()
        return self.report


@dataclass(slots=True)
class _PendingWrites:
    """The messages and changes that have been read but not yet written to the account.

    `keys` holds the source keys of all of them. `moved` holds the previous keys of those that were
    moved or renamed. `originals` holds the records of the new messages by their original ID.
    """

    keys: set[str] = field(default_factory=set)
    moved: set[str] = field(default_factory=set)
    originals: dict[str, ImportRecord] = field(default_factory=dict)
    size_bytes: int = 0
    arrivals: dict[TargetMailbox, list[Arrival]] = field(default_factory=dict)
    changes: list[RecordChange] = field(default_factory=list)


class _SourceReader:
    """Reads the source of an import and decides what to do with each message.

    `is_complete` stays true as long as everything in the source could be read. `has_postponed`
    means that some messages are left to the last import of a move.
    """

    def __init__(
        self,
        account: ImportAccount,
        source: ThreadedSource,
        mailboxes: MailboxMapper,
        uidls: UidlImport,
        bar: ProgressBar,
    ) -> None:
        self._mode = account.mode
        self._state, self._report = account.state, account.report
        self._source, self._mailboxes, self._bar = source, mailboxes, bar
        self._writer, self._uidls = ImportWriter(account, mailboxes), uidls
        self._pending = _PendingWrites()
        self._reverts = RevertCounter(account)
        self._is_first_run = self._state.is_new()
        self.is_complete = True
        self.has_postponed = False

    async def run(self) -> None:
        """Read the source in a thread, and perform the resulting writes on the event loop.

        Reading may block, and the client needs the event loop for its calls.
        """
        steps = self._plan_steps()
        try:
            while step := await self._source.run(lambda: next(steps, None)):
                await step()
        finally:
            self._reverts.report()
        if not self.has_postponed:
            self._state.clear_local_changes()

    async def _send(self) -> None:
        pending, self._pending = self._pending, _PendingWrites()
        await self._writer.apply_changes(pending.changes)
        for target, arrivals in pending.arrivals.items():
            await self._writer.add(target, arrivals)

    # ---- The following methods run in the reader thread. -----------------------------------------

    def _iter_importable(self) -> Iterator[SourceFolder | SourceMessage]:
        """Yield the folders and messages that need a mailbox, and report the other items."""
        for item in self._source:
            if isinstance(item, SkippedItem | SourceNote):
                self._record_in_report(item)
            elif isinstance(item, SourceFolder):
                if not self._stays_removed(item):
                    yield item
            elif self._stays_removed(item.folder) and (previous := self._state.get(item.key)):
                self._report.found += 1
                self._report.before += 1
                self._bar.advance(previous.size_bytes)
            else:
                yield item

    def _stays_removed(self, folder: SourceFolder) -> bool:
        return self._mode is ImportMode.AFTER_MOVE and self._mailboxes.was_removed(folder)

    def _find_record(self, message: SourceMessage, target: TargetMailbox) -> ImportRecord | None:
        """Return the record of a message, unless it has yet to be added to its mailbox."""
        record = self._state.get(message.key)
        if record and self._mode.is_move and record.mailbox_id != target.id:
            with self._state.transaction():
                self._state.save_misplaced(record)
            return None
        return record

    def _plan_steps(self) -> Iterator[ImportStep]:
        """Read the source and yield async actions.

        Each must finish before the next is requested.
        """
        deferred: list[tuple[SourceMessage, TargetMailbox]] = []
        for item in self._iter_importable():
            folder = item if isinstance(item, SourceFolder) else item.folder
            while (target := self._mailboxes.find_target(folder)) is None:
                yield partial(self._mailboxes.open, folder)
            if isinstance(item, SourceFolder):
                continue
            if target.id == INBOX_ID:
                self._uidls.record(item)
            if self._is_full() or item.key in self._pending.keys:
                yield self._send
            if previous := self._find_record(item, target):
                self._update_imported(item, target, previous)
            elif target.has_passed(item.uid) and len(deferred) < DEFERRED_MAX:
                deferred.append((item, target))  # Stored now, it would take the next message's UID.
            else:
                self._queue_new(item, target)
        for message, target in deferred:
            if self._is_full():
                yield self._send
            self._queue_new(message, target)
        yield self._send

    def _is_full(self) -> bool:
        pending = self._pending
        return len(pending.keys) >= PENDING_MAX or pending.size_bytes >= PENDING_MAX_BYTES

    def _record_in_report(self, item: SkippedItem | SourceNote) -> None:
        if isinstance(item, SourceNote):
            self._report.notes.append(item.text)
            self.is_complete &= not item.is_inconclusive
        elif item.lost:
            self.is_complete = False
            self._report.skipped.append(f"{item.name}: {item.reason}")
        else:
            self._report.record_ignored(item.name, item.reason)

    def _count(self, record: ImportRecord) -> None:
        self._report.found += 1
        self._pending.keys.add(record.key)
        self._bar.advance(record.size_bytes)

    def _update_imported(
        self, message: SourceMessage, target: TargetMailbox, previous: ImportRecord
    ) -> None:
        self._count(previous)
        self._report.before += 1
        self._state.mark_seen(previous.key)  # The first pass may have missed it.
        if self._mode is not ImportMode.AFTER_MOVE:  # The move has reported it.
            target.check_uid(message.uid, previous.uid)
        current = replace(previous, keywords=message.keywords, deleted=message.deleted)
        if current != previous:
            self._reverts.count(message.folder, previous, current)
            self._report.changed += _get_visible_state(previous) != _get_visible_state(current)
            self._pending.changes.append((previous, current))

    def _queue_new(self, message: SourceMessage, target: TargetMailbox) -> None:
        arrival = self._build_further_copy(message, target) or self._read(message, target)
        if arrival is None:
            return
        pending = self._pending
        previous = None if self._is_first_run else self._find_previous(message, arrival, target)
        is_in_place = previous is not None and previous.mailbox_id == target.id
        if (
            self._mode is ImportMode.MOVE_START
            and target.has_passed(message.uid)
            and not is_in_place
        ):
            # The old server could still give the new UID of this message to a delivery.
            self.has_postponed = True
            return
        self._count(arrival.record)
        self._reverts.count(message.folder, previous, arrival.record)
        if previous:
            pending.moved.add(previous.key)  # An old record can match only one message.
            self._report.before += 1
            self._report.changed += _get_visible_state(previous) != _get_visible_state(
                arrival.record
            )
        if previous and is_in_place:
            current = replace(arrival.record, message_id=previous.message_id, uid=previous.uid)
            target.check_uid(message.uid, current.uid)
            pending.changes.append((previous, current))
        else:
            pending.size_bytes += len(arrival.raw)
            pending.originals[message.original_id] = arrival.record
            pending.arrivals.setdefault(target, []).append(replace(arrival, previous=previous))

    def _find_previous(
        self, message: SourceMessage, arrival: Arrival, target: TargetMailbox
    ) -> ImportRecord | None:
        """Return the earlier record of a message whose key changed by a rename or move, or None."""
        record = arrival.record
        earlier = self._state.get(make_legacy_key(message.name))
        if earlier and earlier.size_bytes == record.size_bytes:
            return replace(record, key=earlier.key, message_id=earlier.message_id)
        digests = list_digests(arrival.raw) if arrival.raw else [record.digest]
        candidates = [
            each
            for digest in digests
            for each in self._state.find_unseen_copies(digest)
            if each.key not in self._pending.moved
            # A UID cannot change within a mailbox.
            and not (
                target.keeps_uids and each.mailbox_id == target.id and record.uid >= target.uid_next
            )
        ]
        return min(
            candidates,
            key=lambda each: (
                (each.mailbox_id, each.uid) != (target.id, record.uid),
                each.received_ms != record.received_ms,
                each.mailbox_id != target.id,
            ),
            default=None,
        )

    def _build_further_copy(self, message: SourceMessage, target: TargetMailbox) -> Arrival | None:
        """Return a message without its bytes if they have been downloaded for another folder.

        Gmail shows a message in the folder of each label, and limits the downloads per day.
        """
        if not message.content_id or message.received_ms is None:
            return None
        originals = self._state.find_by_original_id(message.original_id)
        if pending := self._pending.originals.get(message.original_id):
            originals.append(pending)
        for each in originals:
            if each.size_bytes == message.size_bytes:
                record = _build_record(message, target, each.digest, each.size_bytes)
                download = partial(self._source.run, partial(self._read_late, message, target))
                return Arrival(message.name, b"", record, download=download)
        return None

    def _read_late(self, message: SourceMessage, target: TargetMailbox) -> Arrival | None:
        """Read a message that has already been counted."""
        found = self._report.found
        arrival = self._read(message, target)
        self._report.found = found
        return arrival

    def _read(self, message: SourceMessage, target: TargetMailbox) -> Arrival | None:
        """Read the bytes of a source message. Return None if it has disappeared or is skipped."""
        raw = None
        try:
            raw = message.read()
            if raw is None:
                self._report.record_ignored(message.name, "moved or deleted during the import")
                return None
            check_size(raw, self._state.max_bytes)
        except CorpusError as error:
            self._report.found += 1
            self._report.skipped.append(f"{message.name}: {error.message}")
            self.is_complete &= raw is not None  # An unreadable message may be one that was moved.
            return None
        record = _build_record(message, target, marks.compute_digest(raw), len(raw))
        if record.received_ms is None:
            record = replace(record, received_ms=header.find_received_ms(header.read_fields(raw)))
        return Arrival(message.name, raw, record, thread_reference=message.thread_reference)


def _build_record(
    message: SourceMessage, target: TargetMailbox, digest: bytes, size_bytes: int
) -> ImportRecord:
    return ImportRecord(
        message.key,
        message_id="",
        mailbox_id=target.id,
        digest=digest,
        size_bytes=size_bytes,
        keywords=message.keywords,
        deleted=message.deleted,
        original_id=message.original_id,
        received_ms=message.received_ms,
        uid=message.uid,
    )


def _get_visible_state(record: ImportRecord) -> tuple[object, ...]:
    return record.mailbox_id, record.fold_keywords(), record.deleted


def check_size(raw: bytes, max_bytes: int) -> bytes:
    """Return a message unchanged, or raise CorpusError if it is empty or too large to store."""
    if not raw:
        raise CorpusError("empty")
    if len(raw) > max_bytes:
        raise CorpusError(f"larger than {max_bytes} bytes")
    return raw
