"""Restores an account's documents: Sieve scripts, their memory, and on request the queued mail."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from mailraft.accounts import documents
from mailraft.accounts.document_batches import write_in_batches
from mailraft.accounts.lessons import LESSONS_PREFIX
from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_PREFIX
from mailraft.client import (
    AsyncClient,
    Consistency,
    DeleteDocument,
    DocumentChange,
    PutDocument,
)
from mailraft.cluster.backup.restoring.account import AccountSnapshot, read_document
from mailraft.cluster.backup.restoring.account_writer import AccountRestoreResult, RestorePolicy
from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.queries.documents import scan_documents
from mailraft.v1 import document_pb2
from mailraft.wire import errors, limits

# For this long, an account remembers what a restore has done, so that a repetition skips it.
MARKER_LIFETIME_MS = 30 * 86_400_000


class DocumentWriter:
    """Restores the documents of one account snapshot into the account `result.account_id`."""

    def __init__(
        self,
        client: AsyncClient,
        snapshot: AccountSnapshot,
        policy: RestorePolicy,
        result: AccountRestoreResult,
    ) -> None:
        self._client, self._snapshot, self._policy, self._result = client, snapshot, policy, result
        self._target = result.account_id
        self._saved = dict(scan_documents(snapshot.shard.view, snapshot.account_id, now_ms()))
        self._current: dict[str, document_pb2.Document] = {}

    async def write(self, *, dry_run: bool, exists: bool = True) -> None:
        """Restore the documents, and add the counts and notes to the result.

        `exists` is false for a dry run whose target account would have to be created. Raises
        MailraftError, such as FeatureNotEnabledError if the cluster cannot store documents.
        """
        if exists and (self._saved or not self._policy.keep):
            await self._read_current()
        # Users may have deleted documents since an earlier run of this cluster restore.
        is_once = self._policy.stay_deleted and not self._policy.keep_later_changes
        marker = self._build_marker(f"documents at {self._snapshot.shard.clock_ms}")
        if not (is_once and marker.name in self._current):
            changes = self._plan()
            if dry_run:
                self._result.documents = sum(1 for _ in changes)
            else:
                self._result.documents = await write_in_batches(self._client, self._target, changes)
                if is_once and self._result.documents:
                    await write_in_batches(self._client, self._target, [marker])
        await self._restore_queue(dry_run=dry_run)

    async def _read_current(self) -> None:
        account = await self._client.get_account(self._target, consistency=Consistency.LINEARIZABLE)
        # A cluster that is older than 0.5.0 reports no documents, and cannot list them.
        if account.documents:
            listing = self._client.list_documents(
                self._target, with_content=True, page_size=limits.PAGE_SIZE_MAX
            )
            async for each in listing:
                # Only a digest is kept, because the queue alone may hold hundreds of megabytes.
                each.content = hashlib.sha256(each.content).digest()
                self._current[each.name] = each

    def _plan(self) -> Iterator[DocumentChange]:
        """Yield the changes in an order in which the active script exists at every step."""
        is_other_account = self._target != self._snapshot.account_id
        if is_other_account and ACTIVE_DOCUMENT in self._saved and self._read(ACTIVE_DOCUMENT):
            self._result.notes.append("Sieve scripts are not activated in another account")
        for name in sorted(self._saved, key=lambda each: each == ACTIVE_DOCUMENT):
            if is_other_account and documents.is_delivery_state(name):
                continue
            if documents.is_portable(name) and (change := self._plan_put(name, self._saved[name])):
                yield change
        if self._policy.keep:
            return
        for name, current in self._current.items():
            is_kept = not documents.is_portable(name) or documents.is_sent_mail_record(name)
            if name not in self._saved and not is_kept:
                self._add_script_note(name, "was deleted, because it is newer than the backup")
                yield DeleteDocument(name, if_etag=current.etag)

    def _plan_put(self, name: str, record: record_pb2.DocumentRecord) -> PutDocument | None:
        content, current = self._read(name), self._current.get(name)
        if current is not None:
            saved = hashlib.sha256(content).digest(), record.expire_ms, record.due_ms
            if saved == (current.content, current.expire_time_ms, current.due_time_ms):
                return None
            # A forced recovery can revert a document to a version that is older than the backup.
            is_reverted = (
                self._policy.keep_later_changes and current.modified_time_ms < record.modified_ms
            )
            is_kept = self._policy.keep or documents.is_sent_mail_record(name)
            if is_kept and not is_reverted:
                self._add_script_note(name, "differs from the backup, and was kept")
                return None
            self._add_script_note(name, "was replaced with the version in the backup")
        return PutDocument(
            name,
            content,
            expire_time_ms=record.expire_ms,
            due_time_ms=record.due_ms,
            if_etag=current.etag if current else None,
            if_absent=current is None,
        )

    def _add_script_note(self, name: str, text: str) -> None:
        if name.startswith(SCRIPTS_PREFIX):
            script = name.removeprefix(SCRIPTS_PREFIX)
            self._result.notes.append(f'the Sieve script "{script}" {text}')

    async def _restore_queue(self, *, dry_run: bool) -> None:
        """Report the mail that was queued at the time of the backup, or queue it again."""
        unsent = 0
        for name in filter(documents.is_queued_mail, self._saved):
            marker = self._build_marker(name)
            if name in self._current or marker.name in self._current:
                continue
            if not self._policy.requeue:
                unsent += 1
            elif dry_run or await self._requeue(name, marker):
                self._result.requeued += 1
        if unsent:
            self._result.notes.append(
                f"{unsent} outgoing mails were in the queue at that time, and may have been sent "
                "since; to send them, restore with --requeue"
            )
        lessons = sum(name.startswith(LESSONS_PREFIX) for name in self._saved)
        if lessons and not self._policy.same_account:
            self._result.notes.append(f"{lessons} pending spam lessons are not restored")

    async def _requeue(self, name: str, marker: PutDocument) -> bool:
        """Write the chunks of a queued mail, and then its entry together with the marker."""
        chunks: list[str] = []
        while (chunk := f"{name}/{len(chunks)}") in self._saved:
            chunks.append(chunk)
        puts = (PutDocument(each, self._read(each)) for each in chunks)
        await write_in_batches(self._client, self._target, puts)
        # The entry has no due time in the backup of an account whose rename was in progress.
        entry = PutDocument(name, self._read(name), due_time_ms=now_ms(), if_absent=True)
        try:
            await self._client.write_documents(self._target, [entry, marker])
        except errors.EtagMismatchError:
            return False
        return True

    def _build_marker(self, subject: str) -> PutDocument:
        identity = f"{self._snapshot.account_id}\n{self._snapshot.record.created_ms}\n{subject}"
        name = documents.RESTORE_PREFIX + hashlib.sha256(identity.encode()).hexdigest()[:32]
        return PutDocument(name, expire_time_ms=now_ms() + MARKER_LIFETIME_MS, if_absent=True)

    def _read(self, name: str) -> bytes:
        return read_document(self._snapshot, name, self._saved[name])
