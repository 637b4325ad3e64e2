"""Makes the documents of a target match those of a source, as the table of kinds prescribes."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator

from mailraft.accounts.copy import submissions
from mailraft.accounts.copy.handover import PendingWork, format_record_name
from mailraft.accounts.copy.policy import CopyPolicy, CopyResult
from mailraft.accounts.copy.source import CopySource, SourceScan
from mailraft.accounts.copy.target import CopyTarget
from mailraft.accounts.lessons import LESSONS_PREFIX
from mailraft.accounts.queue.entries import QueueEntry, holds_only_copy, list_recipients, now_ms
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_PREFIX
from mailraft.accounts.submissions.history import raise_floor
from mailraft.accounts.submissions.records import RECORDS_PREFIX
from mailraft.client import DeleteDocument, DocumentChange, PutDocument
from mailraft.v1.document_pb2 import Document
from mailraft.wire import documents, errors
from mailraft.wire.data_kinds import Treatment
from mailraft.wire.documents import get_kind
from mailraft.wire.limits import PAGE_SIZE_MAX

# For this long, an account remembers what a restore has done, so that a repetition skips it.
MARKER_LIFETIME_MS = 30 * 86_400_000
UNSENT_MAILS_LISTED_MAX = 100
_NAMES_PER_READ = 32  # A document has up to 1 MiB.
_LESSON_KINDS = (documents.LESSONS, documents.LESSON_QUEUE)


class DocumentWriter:
    """Copies documents. `target` is None in a dry run for an account that does not exist."""

    def __init__(
        self, source: CopySource, target: CopyTarget | None, policy: CopyPolicy, result: CopyResult
    ) -> None:
        self._source, self._target, self._policy, self._result = source, target, policy, result
        self.pending = PendingWork(target) if target is not None and policy.is_mirror else None
        self._limit_error: errors.LimitReachedError | None = None

    async def write(self, scan: SourceScan, *, dry_run: bool = False) -> None:
        """Copy the documents that a scan lists, and add the counts and notes to the result.

        Raises FeatureNotEnabledError if the cluster cannot store documents. The caller must call
        `check_complete` once it has copied the mail.
        """
        policy, names = self._policy, set(scan.documents)
        existing = await self._list_target() if scan.is_complete else names
        if scan.is_complete and self.pending is not None:
            self.pending.clear()
        # Users may have deleted documents since an earlier run of this cluster restore.
        is_once = policy.stay_deleted and not policy.keep_later_changes
        marker = self._build_marker(f"documents at {scan.state}")
        if not (is_once and marker.name in existing):
            surplus = () if policy.keep else self._find_surplus(existing - names, existing)
            if not dry_run:
                await self._refuse_lost_requests(names, existing)
            count = await self._copy_all(names, surplus, existing, dry_run=dry_run)
            self._result.documents += count
            is_finished = count > 0 and self._limit_error is None and not dry_run
            if is_once and is_finished and self._target is not None:
                await self._target.write_documents([marker])
        await self._report_skipped(names)
        if documents.QUEUED_MAIL.get_treatment(policy.operation) is Treatment.ON_REQUEST:
            await self._restore_queue(names, existing, dry_run=dry_run)

    def check_complete(self) -> None:
        """Raise LimitReachedError if some documents of applications did not fit the target."""
        if self._limit_error is not None:
            raise self._limit_error

    async def _copy_all(
        self, names: set[str], surplus: Collection[str], existing: set[str], *, dry_run: bool
    ) -> int:
        """Copy mailraft's documents and then those of applications, and count the changes."""
        self._limit_error = None
        # In this order, the active script exists at every step.
        order = sorted(names, key=lambda each: (each == ACTIVE_DOCUMENT, each))
        own = [each for each in (*order, *surplus) if not self._belongs_to_application(each)]
        count = await self._copy(own, existing, dry_run=dry_run)
        # The deletions come first, because the target may have no collection to spare.
        others = [each for each in (*surplus, *order) if self._belongs_to_application(each)]
        try:
            count += await self._copy(others, existing, dry_run=dry_run)
        except errors.LimitReachedError as error:
            # The documents of an application must not keep the mail from being restored.
            self._limit_error = error
        return count

    def _belongs_to_application(self, name: str) -> bool:
        return get_kind(name, self._result.account_id) is documents.APPLICATION_DOCUMENTS

    def _get_treatment(self, name: str) -> Treatment:
        if _is_about_submissions(name) and not submissions.may_lack_submissions(self._policy):
            return Treatment.SKIP
        return get_kind(name).get_treatment(self._policy.operation)

    async def _refuse_lost_requests(self, names: set[str], existing: set[str]) -> None:
        """Keep the retry of a submission that is newer than the backup from being sent again."""
        if self._target is None or self._get_treatment(RECORDS_PREFIX) is not Treatment.ADD:
            return
        if any(map(_is_about_submissions, names - existing)):
            await raise_floor(self._target.client, self._target.account_id, now_ms())

    async def _list_target(self) -> set[str]:
        if self._target is None:
            return set()
        client, account_id = self._target.client, self._target.account_id
        return {
            each.name async for each in client.list_documents(account_id, page_size=PAGE_SIZE_MAX)
        }

    def _find_surplus(self, names: Collection[str], existing: Collection[str]) -> list[str]:
        """Return those documents that only the target has and that are to be deleted."""
        return [
            name
            for name in sorted(names)
            # Without a record, a queued mail stems from a delivery to the target itself.
            if self._get_treatment(name) is Treatment.COPY or format_record_name(name) in existing
        ]

    async def _copy(self, names: list[str], existing: Collection[str], *, dry_run: bool) -> int:
        written = (Treatment.COPY, Treatment.ADD, Treatment.HAND_OVER)
        names = [
            each
            for each in names
            if self._get_treatment(each) in written
            or (self.pending is not None and get_kind(each) in _LESSON_KINDS)
        ]
        count, target = 0, self._target
        for start in range(0, len(names), _NAMES_PER_READ):
            batch = names[start : start + _NAMES_PER_READ]
            originals, copies = await self._source.read_documents(batch), dict[str, Document]()
            if target is not None and (present := [each for each in batch if each in existing]):
                copies = await target.client.get_documents(target.account_id, present)
            changes = [
                change
                for name in batch
                for change in self._plan(name, originals.get(name), copies.get(name))
            ]
            is_written = target is not None and not dry_run
            count += (
                await target.write_documents(changes) if target and is_written else len(changes)
            )
        return count

    def _plan(
        self, name: str, original: Document | None, copy: Document | None
    ) -> Iterator[DocumentChange]:
        if self.pending is not None:
            yield from self._plan_mirror(self.pending, name, original, copy)
        elif original is not None and name.startswith(RECORDS_PREFIX):
            yield from submissions.plan_record(original, copy)
        elif original is not None:
            yield from self._plan_restore(original, copy)
        elif copy and not self._policy.keep and self._get_treatment(name) is Treatment.COPY:
            self._add_script_note(name, "was deleted, because it is newer than the backup")
            yield DeleteDocument(name, if_etag=copy.etag)

    def _plan_mirror(
        self, pending: PendingWork, name: str, original: Document | None, copy: Document | None
    ) -> Iterator[DocumentChange]:
        if get_kind(name) in _LESSON_KINDS:
            pending.update_lesson(name, original)
            return
        pending.forget(name)
        is_held = original is not None and (
            original.due_time_ms or self._get_treatment(name) is Treatment.HAND_OVER
        )
        if original is not None and is_held:
            yield pending.hold(original)
        if original is None:
            yield DeleteDocument(name)
        elif copy is None or _get_value(copy) != (original.content, original.expire_time_ms, 0):
            yield PutDocument(name, original.content, expire_time_ms=original.expire_time_ms)
        if copy is not None and not is_held:
            yield DeleteDocument(format_record_name(name))

    def _plan_restore(self, original: Document, copy: Document | None) -> Iterator[PutDocument]:
        name, policy = original.name, self._policy
        if copy is not None and _get_value(original) == _get_value(copy):
            return
        if policy.document_etags is not None:
            if name not in policy.document_etags:
                return
            if policy.document_etags[name] != (copy.etag if copy else ""):
                self._result.add_note(f"{name!r} was changed during the restore, and was kept")
                return
        elif copy is not None:
            # A forced recovery can revert a document to a version that is older than the backup.
            is_reverted = (
                policy.keep_later_changes and copy.modified_time_ms < original.modified_time_ms
            )
            if (policy.keep or self._get_treatment(name) is Treatment.ADD) and not is_reverted:
                self._add_script_note(name, "differs from the backup, and was kept")
                return
            self._add_script_note(name, "was replaced with the version in the backup")
        elif get_kind(name) is documents.OUT_OF_OFFICE:
            self._result.add_note("the out-of-office reply is restored as it was in the backup")
        if name == ACTIVE_DOCUMENT and policy.follows_recovery and policy.document_etags is None:
            self._note_activation(original)
        yield PutDocument(
            name,
            original.content,
            expire_time_ms=original.expire_time_ms,
            due_time_ms=original.due_time_ms,
            if_etag=copy.etag if copy else None,
            if_absent=copy is None,
        )

    def _note_activation(self, active: Document) -> None:
        if script := active.content.decode(errors="replace"):
            self._add_script_note(SCRIPTS_PREFIX + script, "is activated")

    def _add_script_note(self, name: str, text: str) -> None:
        if get_kind(name) is documents.SCRIPTS:
            self._result.add_note(f'the Sieve script "{name.removeprefix(SCRIPTS_PREFIX)}" {text}')
        elif get_kind(name) is documents.OUT_OF_OFFICE:
            self._result.add_note(f"the out-of-office reply {text}")

    async def _report_skipped(self, names: Collection[str]) -> None:
        if ACTIVE_DOCUMENT in names and self._get_treatment(ACTIVE_DOCUMENT) is Treatment.SKIP:
            active = await self._source.read_documents([ACTIVE_DOCUMENT])
            if any(each.content for each in active.values()):
                self._result.add_note("Sieve scripts are not activated in another account")
        is_skipped = self._get_treatment(LESSONS_PREFIX) is Treatment.SKIP
        count = sum(each.startswith(LESSONS_PREFIX) for each in names)
        if count and is_skipped and not self._policy.same_account:
            self._result.add_note(f"{count} pending spam lessons are not restored")

    # ---- Mail that was queued at the time of a backup

    async def _restore_queue(
        self, names: Collection[str], existing: Collection[str], *, dry_run: bool
    ) -> None:
        """Report the mail that is queued in the source, or queue it again."""
        unsent = 0
        scheduled = 0
        foreign = 0
        withheld = []
        for name in sorted(filter(documents.is_queued_mail, names)):
            marker = self._build_marker(name)
            if name in existing or marker.name in existing:
                continue
            if self._get_treatment(name) is Treatment.SKIP:
                foreign += 1
                continue
            changes = [marker]
            send_at_ms = 0
            if get_kind(name) is documents.SUBMITTED_MAIL:
                found = await submissions.find_interrupted(self._source, self._target, name)
                if found is None:
                    continue
                changes.append(found.change)
                send_at_ms = found.send_at_ms
            if self._policy.requeue:
                if dry_run or await self._requeue(name, names, changes, send_at_ms):
                    self._result.requeued += 1
                continue
            withheld.append(name)
            if send_at_ms > now_ms():
                scheduled += 1
            else:
                unsent += 1
        self._report_queue(unsent, scheduled, foreign)
        if self._policy.follows_recovery:
            for name in withheld[:UNSENT_MAILS_LISTED_MAX]:
                self._result.add_note(_describe_unsent(name, await self._read(name)))

    def _report_queue(self, unsent: int, scheduled: int, foreign: int) -> None:
        if foreign:
            self._result.add_note(f"{foreign} queued submissions are not sent from another account")
        if scheduled:
            self._result.add_note(
                f"{scheduled} scheduled mails will not be sent, because they may have been "
                "cancelled since; to schedule them again, restore with --requeue"
            )
        if unsent:
            self._result.add_note(
                f"{unsent} outgoing mails were in the queue at that time, and may have been sent "
                "since; to send them, restore with --requeue"
            )

    async def _requeue(
        self, name: str, names: Collection[str], changes: list[PutDocument], send_at_ms: int
    ) -> bool:
        """Write the chunks of a queued mail, and then its entry together with `changes`."""
        target, number = self._target, 0
        assert target is not None, "only a dry run has no target"
        while (chunk := f"{name}/{number}") in names:
            await target.write_documents([PutDocument(chunk, await self._read(chunk))])
            number += 1
        # The entry has no due time in the backup of an account whose rename was in progress.
        due_ms = max(now_ms(), send_at_ms)
        entry = PutDocument(name, await self._read(name), due_time_ms=due_ms, if_absent=True)
        try:
            await target.write(target.client.write_documents, [entry, *changes])
        except errors.EtagMismatchError:
            return False
        return True

    async def _read(self, name: str) -> bytes:
        return (await self._source.read_documents([name]))[name].content

    def _build_marker(self, subject: str) -> PutDocument:
        name = format_marker_name(self._source.identity, subject)
        return PutDocument(name, expire_time_ms=now_ms() + MARKER_LIFETIME_MS, if_absent=True)


def format_marker_name(source_identity: str, subject: str) -> str:
    """Return the name of the document that records a step, such as the requeuing of a mail."""
    digest = hashlib.sha256(f"{source_identity}\n{subject}".encode()).hexdigest()
    return documents.RESTORE_MARKERS.prefix + digest[:32]


def _describe_unsent(name: str, content: bytes) -> str:
    try:
        entry = QueueEntry.decode(content)
    except ValueError:
        return f"not sent: {name}, which is malformed"
    text = f"not sent: {name}"
    if recipients := list_recipients(entry):
        text += f" to {', '.join(recipients)}"
    if holds_only_copy(entry):
        text += ", which is the only copy of a redirected message"
    return text


def _is_about_submissions(name: str) -> bool:
    return name.startswith(documents.SUBMISSIONS.prefix)


def _get_value(document: Document) -> tuple[bytes, int, int]:
    return document.content, document.expire_time_ms, document.due_time_ms
