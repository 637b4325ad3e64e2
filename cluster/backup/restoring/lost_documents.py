"""Decides which lost changes of documents a restore repeats, and names the others.

MODSEQs tell whether the cluster has changed a document since. Times cannot, because an old site
that is only cut off keeps writing after the recovery.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Final, NamedTuple, Self

from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_PREFIX
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.restoring.ledger import LedgerEntry
from mailraft.cluster.backup.restoring.lost_changes import (
    AccountVersions,
    ChangeStatus,
    Evidence,
    LostChange,
    describe_change,
)
from mailraft.cluster.backup.restoring.lost_document_rules import (
    ReportRule,
    describe_document,
    get_report_rule,
)
from mailraft.internal.v1.recovery_service_pb2 import CopiedDocument
from mailraft.node.mailstore.documents.rows import is_expired
from mailraft.v1.document_pb2 import Document
from mailraft.wire import documents, tokens
from mailraft.wire.data_kinds import Operation, Treatment
from mailraft.wire.limits import PAGE_SIZE_MAX

_NAMES_PER_READ: Final = 32  # A document has up to 1 MiB.
_WRITTEN: Final = (Treatment.COPY, Treatment.ADD)
_NAMED: Final = (ReportRule.EVERY_CHANGE, ReportRule.UNREPEATED)


class _Outcome(NamedTuple):
    """What becomes of the lost version of a document, with the end of a sentence that says so."""

    status: ChangeStatus
    clause: str


_RESTORED: Final = _Outcome(ChangeStatus.REPEATABLE, "and is restored")
_IN_EFFECT: Final = _Outcome(ChangeStatus.SETTLED, "and has been restored")
_DELETED_SINCE: Final = _Outcome(ChangeStatus.SETTLED, "but has been deleted since")
_CHANGED_SINCE: Final = _Outcome(ChangeStatus.SETTLED, "but has been changed again since")
_NOT_RESTORED: Final = _Outcome(ChangeStatus.MANUAL, "and is not restored")
_IN_USE: Final = _Outcome(
    ChangeStatus.MANUAL, "but is not restored, because its present version has been activated since"
)
_SCRIPTS_CHANGED: Final = _Outcome(
    ChangeStatus.SETTLED, "but the scripts have been changed since, so that is not repeated"
)


class DocumentComparison:
    """The documents that the lost changes have touched, and their live versions.

    `etags` has the documents that a restore may write, each with the etag of the live version that
    it replaces, or with "". `operation` is None if nothing is going to be written.
    """

    def __init__(self, versions: AccountVersions, operation: Operation | None) -> None:
        self._versions = versions
        self._operation = operation
        self._since = versions.old.point.modseq
        time_ms = now_ms()
        self._saved = {
            each.name: each
            for each in versions.saved.documents
            if each.record.modseq > self._since and not is_expired(each.record, time_ms)
        }
        self._live: dict[str, Document] = {}
        self._equal: set[str] = set()
        self._live_active = ""
        later = () if versions.later is None else versions.later.documents
        # The MODSEQ of the cluster's last deletion of each document after the divergence point.
        self._live_deletions = {each.name: each.modseq for each in later if each.is_deletion}
        self._created: set[str] = set()  # These did not exist at the divergence point.
        self._deleted: set[str] = set()  # The lost changes end with the deletion of these.
        self._read_events()
        self.etags: dict[str, str] = {}
        self.changes: list[LostChange] = []

    @classmethod
    async def read(
        cls, client: AsyncClient, versions: AccountVersions, operation: Operation | None
    ) -> Self:
        """Compare the documents. Raises MailraftError."""
        comparison = cls(versions, operation)
        if versions.live is not None and versions.live.documents:
            await comparison._read_live(client, versions.live.account_id)
        comparison._decide()
        return comparison

    async def list_written(self, client: AsyncClient, account_id: str) -> list[LedgerEntry]:
        """Return the entries by which a later restore knows the versions that this one wrote."""
        names = [each for each in self.etags if self._get_rule(each) in _NAMED]
        written = _read_documents(client, account_id, names)
        return [self._build_written_entry(e) async for e in written if self._is_equal(e)]

    def _read_events(self) -> None:
        seen = set()
        for event in self._versions.saved.history.documents:
            if event.modseq <= self._since:
                continue
            if event.is_deletion:
                self._deleted.add(event.name)
            else:
                self._deleted.discard(event.name)
            if not event.is_deletion and event.name not in seen:
                self._created.add(event.name)
            seen.add(event.name)

    async def _read_live(self, client: AsyncClient, account_id: str) -> None:
        if not self._saved and not self._deleted:
            return
        listing = client.list_documents(
            account_id, page_size=PAGE_SIZE_MAX, consistency=Consistency.LINEARIZABLE
        )
        async for each in listing:
            is_touched = each.name in self._saved or each.name in self._deleted
            if is_touched or documents.is_script_document(each.name):
                self._live[each.name] = each
        names = [
            each
            for each in self._live
            if each == ACTIVE_DOCUMENT or (each in self._saved and self._get_rule(each) in _NAMED)
        ]
        async for each in _read_documents(client, account_id, names):
            if each.name == ACTIVE_DOCUMENT:
                self._live_active = each.content.decode(errors="replace")
            if each.name in self._saved and self._is_equal(each):
                self._equal.add(each.name)

    def _is_equal(self, live: Document) -> bool:
        saved = self._saved[live.name]
        times = (saved.record.expire_ms, saved.record.due_ms)
        is_same_content = hashlib.sha256(live.content).digest() == saved.sha256
        return is_same_content and times == (live.expire_time_ms, live.due_time_ms)

    def _get_rule(self, name: str) -> ReportRule:
        return get_report_rule(name, self._versions.name)

    def _build_written_entry(self, live: Document) -> LedgerEntry:
        return LedgerEntry(self._versions.old.derive_key("written", live.name, live.etag))

    def _is_changed_since(self, live: Document) -> bool:
        """Return whether the live version is neither from before the recovery nor a restore's."""
        is_newer = tokens.decode_etag(live.etag).modseq > self._versions.resumed_modseq
        return is_newer and self._build_written_entry(live) not in self._versions.ledger

    # ---- Decisions

    def _decide(self) -> None:
        outcomes: dict[str, _Outcome | None] = {}
        # Whether a script is activated depends on what becomes of the scripts.
        for name in sorted(self._saved, key=lambda each: (each == ACTIVE_DOCUMENT, each)):
            outcome = outcomes[name] = self._choose_outcome(self._saved[name])
            if outcome is _RESTORED:
                self.etags[name] = self._live[name].etag if name in self._live else ""
        for name, outcome in outcomes.items():
            if outcome is not None and self._get_rule(name) in _NAMED:
                self.changes += self._describe_write(name, outcome)
        for name in sorted(self._deleted & self._live.keys()):
            self.changes += self._describe_deletion(name)

    def _choose_outcome(self, saved: CopiedDocument) -> _Outcome | None:
        """Return what becomes of a lost version, or None if the cluster has never lacked it."""
        versions = self._versions
        name = saved.name
        live = self._live.get(name)
        is_known = versions.old.build_document_entry(name, saved.record.modseq) in versions.ledger
        is_written = self._is_written(name)
        if live is None:
            if self._is_deleted_since(saved):
                return _DELETED_SINCE
        else:
            modseq = tokens.decode_etag(live.etag).modseq
            is_old = modseq <= versions.resumed_modseq
            if name in self._equal:
                return _IN_EFFECT if is_written and not is_old else None
            if is_old and modseq >= saved.record.modseq:
                is_lost = versions.weigh(saved.record.modseq, modseq) is not Evidence.NOT_LOST
                return _NOT_RESTORED if is_lost else None
            if self._is_changed_since(live):
                # The documents of a renamed account are all new, whether they have changed or not.
                is_certain = versions.old.is_continued_by(versions.live) if versions.live else False
                return _CHANGED_SINCE if is_certain else _NOT_RESTORED
            if is_known and not is_old:
                return None  # An earlier restore has written a newer version.
        if withheld := self._check_scripts(name):
            return withheld
        if not is_written:
            return _NOT_RESTORED
        return _DELETED_SINCE if is_known and live is None else _RESTORED

    def _is_deleted_since(self, saved: CopiedDocument) -> bool:
        """Return whether the cluster lacks a document because of a deletion after its version."""
        if modseq := self._live_deletions.get(saved.name):
            # An uncommitted entry of the surviving log may precede the lost version.
            return modseq > min(self._versions.resumed_modseq, saved.record.modseq - 1)
        # Without a divergence point, the source cannot tell what the cluster has had.
        return bool(self._since) and saved.name not in self._created

    def _is_written(self, name: str) -> bool:
        if self._operation is None:
            return False
        kind = documents.get_kind(name, self._versions.name)
        return kind.get_treatment(self._operation) in _WRITTEN

    def _check_scripts(self, name: str) -> _Outcome | None:
        """Return why a document must not be written, if it would alter a later choice of script."""
        active = self._live.get(ACTIVE_DOCUMENT)
        if name == SCRIPTS_PREFIX + self._live_active and active is not None:
            return _IN_USE if self._is_changed_since(active) else None
        if name != ACTIVE_DOCUMENT:
            return None
        # A deletion of the document leaves no MODSEQ, and its changes accompany those of scripts.
        others = (each for key, each in self._live.items() if key not in self._equal)
        scripts = (each for each in others if documents.is_script_document(each.name))
        if any(map(self._is_changed_since, scripts)):
            return _SCRIPTS_CHANGED
        wanted = self._versions.saved.active_script
        script = SCRIPTS_PREFIX + wanted
        if wanted and script not in self._live and script not in self.etags:
            return _SCRIPTS_CHANGED if self._is_written(script) else _NOT_RESTORED
        return None

    # ---- Descriptions

    def _describe_write(self, name: str, outcome: _Outcome) -> Iterator[LostChange]:
        account_id = self._versions.name
        if outcome in (_RESTORED, _IN_EFFECT) and self._get_rule(name) is ReportRule.UNREPEATED:
            yield LostChange(account_id, outcome.status)
        elif name == ACTIVE_DOCUMENT:
            yield from self._describe_activation(outcome)
        else:
            subject = describe_document(name, account_id)
            verb = "created" if name in self._created else "changed"
            text = f"{subject} was {verb} in the lost changes, {outcome.clause}"
            if outcome in (_RESTORED, _IN_EFFECT) and name == SCRIPTS_PREFIX + self._get_active():
                text += "; it is the active script"
            yield LostChange(account_id, outcome.status, text)

    def _get_active(self) -> str:
        """Return the name of the script that is active after the restore."""
        is_restored = ACTIVE_DOCUMENT in self.etags
        return self._versions.saved.active_script if is_restored else self._live_active

    def _describe_activation(self, outcome: _Outcome) -> Iterator[LostChange]:
        script = self._versions.saved.active_script
        # Every change of a script also writes this document, even if no script is active.
        if not script and not self._live_active:
            return
        state = f'the Sieve script "{script}"' if script else "no Sieve script"
        if outcome is _RESTORED:
            clause = "and is activated" if script else f'so "{self._live_active}" is deactivated'
        elif outcome is _IN_EFFECT:
            clause = "and is active again"
        elif outcome.status is ChangeStatus.SETTLED:
            clause = _SCRIPTS_CHANGED.clause
        else:
            clause = "and that is not repeated"
        text = f"{state} was active in the lost changes, {clause}"
        yield LostChange(self._versions.name, outcome.status, text)

    def _describe_deletion(self, name: str) -> list[LostChange]:
        versions = self._versions
        live = self._live[name]
        if self._get_rule(name) is ReportRule.NOTHING:
            return []
        event = f"{describe_document(name, versions.name)} was deleted"
        if name == ACTIVE_DOCUMENT:
            if not self._live_active:
                return []
            event = f'the Sieve script "{self._live_active}" was deactivated'
        if not self._is_changed_since(live):
            return describe_change(versions.name, event, Evidence.LOST)
        if not versions.is_same:
            return describe_change(versions.name, event, Evidence.UNCERTAIN)
        text = f"{event} in the lost changes, {_CHANGED_SINCE.clause}"
        return [LostChange(versions.name, ChangeStatus.SETTLED, text)]


async def _read_documents(
    client: AsyncClient, account_id: str, names: Sequence[str]
) -> AsyncIterator[Document]:
    for start in range(0, len(names), _NAMES_PER_READ):
        batch = names[start : start + _NAMES_PER_READ]
        found = await client.get_documents(account_id, batch, consistency=Consistency.LINEARIZABLE)
        for each in found.values():
            yield each
