"""Imports Sieve scripts, and the other documents of a mailraft export.

The import state records what each run found in the source. A later run applies only what has
changed there since, and never overwrites a change that was made in the account.
"""

from __future__ import annotations

import hashlib
import os
import time
from itertools import islice
from pathlib import Path

from mailraft.accounts.documents import is_portable, is_script_document
from mailraft.accounts.scripts.script_errors import ScriptStoreError
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_PREFIX, AccountScripts
from mailraft.accounts.scripts.validation import validate_script
from mailraft.client import Consistency, PutDocument
from mailraft.migrate.corpus import ESCAPES_DIRECTORY, escapes_directory
from mailraft.migrate.document_files import (
    LAYOUTS,
    DocumentEntry,
    read_document_entries,
)
from mailraft.migrate.imports.account import ImportAccount
from mailraft.migrate.sources.sieve_scripts import SourceScripts
from mailraft.wire import errors, feature_levels

_BATCH_SIZE = 64


def find_document_file(source: Path) -> Path | None:
    """Return the document file of a mailraft export, or None if the source has none."""
    candidates = (source / layout.documents for layout in LAYOUTS)
    # os.path does not raise for an unreadable directory, which the mail source reports.
    return next(filter(os.path.isfile, candidates), None)


async def import_documents(
    account: ImportAccount, scripts: SourceScripts | None, document_file: Path | None
) -> None:
    """Import scripts and documents, and add whatever cannot be imported to the report."""
    if scripts is None and document_file is None:
        return
    level = (await account.client.capabilities()).feature_level
    if level < feature_levels.DOCUMENTS:
        account.report.skipped.append(
            f"Sieve scripts and documents: they need feature level {feature_levels.DOCUMENTS}; "
            "run `mailraft upgrade finalize` and import again"
        )
        return
    if scripts is not None:
        await _ScriptImport(account, scripts).run()
    if document_file is not None:
        await _import_document_file(account, document_file)


class _ScriptImport:
    """One import of the scripts of a source."""

    def __init__(self, account: ImportAccount, found: SourceScripts) -> None:
        self._state, self._report, self._found = account.state, account.report, found
        self._store = AccountScripts(account.client, account.name)

    async def run(self) -> None:
        existing = await self._store.list()
        names = {each.name for each in existing}
        self._report.skipped += [f"Sieve script {each}" for each in self._found.problems]
        imported: set[str] = set()
        # The active script comes first, so that it is not the one that exceeds a limit.
        for name in sorted(self._found.sources, key=lambda each: each != self._found.active):
            try:
                await self._import_script(name, exists=name in names)
                imported.add(name)
            except ScriptStoreError as error:
                self._report.skipped.append(f"Sieve script {self._found.paths[name]}: {error}")
        active = self._found.active
        if active is None:
            self._report.notes.append("the source names no usable active Sieve script")
        elif active and active not in imported:
            self._report.notes.append(
                f'the active Sieve script "{active}" was not imported, so its rules do not apply'
            )
        else:
            await self._activate(active, next((each.name for each in existing if each.active), ""))

    async def _import_script(self, name: str, *, exists: bool) -> None:
        key = SCRIPTS_PREFIX + name
        source = (await validate_script(self._found.sources[name], name)).source
        digest, previous = _compute_digest(source), self._state.get_document_digest(key)
        if digest == previous:
            return
        current = _compute_digest(await self._store.get(name)) if exists else None
        if current != digest:
            if current not in (None, previous):
                raise ScriptStoreError(
                    "the account has a different script of this name; rename or delete that "
                    "script and import again"
                )
            await self._store.put(name, source, validate=False, replace=exists)
            self._report.scripts += 1
        self._state.save_document_digests({key: digest})

    async def _activate(self, name: str, current: str) -> None:
        digest = _compute_digest(name.encode())
        previous = self._state.get_document_digest(ACTIVE_DOCUMENT) or _compute_digest(b"")
        if digest == previous:
            return
        if current not in ("", name) and _compute_digest(current.encode()) != previous:
            self._report.notes.append(
                f'the Sieve script "{current}" stays active, because it was activated in mailraft'
            )
        elif current != name:
            try:
                await (self._store.activate(name) if name else self._store.deactivate())
            except ScriptStoreError as error:
                self._report.skipped.append(f"activation of the Sieve script: {error}")
                return
        self._state.save_document_digests({ACTIVE_DOCUMENT: digest})


async def _import_document_file(account: ImportAccount, path: Path) -> None:
    skipped = account.report.skipped
    if escapes_directory(path.parent, path):
        skipped.append(f"{path.name}: {ESCAPES_DIRECTORY}")
        return
    entries = read_document_entries(path, skipped)
    while batch := list(islice(entries, _BATCH_SIZE)):
        changed: dict[str, DocumentEntry] = {}
        for each in batch:
            if not is_portable(each.name):
                # No export writes these, and a queue entry would make a gateway send mail.
                skipped.append(f"document {each.name!r}: documents of this kind are not imported")
            elif is_script_document(each.name) or 0 < each.expire_time_ms <= time.time() * 1000:
                continue
            elif _compute_entry_digest(each) != account.state.get_document_digest(each.name):
                changed[each.name] = each
        await _import_entries(account, list(changed.values()))


async def _import_entries(account: ImportAccount, entries: list[DocumentEntry]) -> None:
    """Import documents in one call, or one at a time if the store rejects that call."""
    if not entries:
        return
    try:
        await _write_entries(account, entries)
    except (
        errors.EtagMismatchError,
        errors.InvalidArgumentError,
        errors.LimitReachedError,
        errors.MessageTooLargeError,
    ) as error:
        if len(entries) == 1:
            account.report.skipped.append(f"document {entries[0].name!r}: {error}")
            return
        for each in entries:
            await _import_entries(account, [each])


async def _write_entries(account: ImportAccount, entries: list[DocumentEntry]) -> None:
    existing = await account.client.get_documents(
        account.name, [each.name for each in entries], consistency=Consistency.LINEARIZABLE
    )
    changes = []
    for each in entries:
        if current := existing.get(each.name):
            stored = DocumentEntry(
                each.name, current.content, current.expire_time_ms, current.due_time_ms
            )
            if _compute_entry_digest(stored) != account.state.get_document_digest(each.name):
                continue
        changes.append(
            PutDocument(
                each.name,
                each.content,
                expire_time_ms=each.expire_time_ms,
                due_time_ms=each.due_time_ms,
                if_etag=current.etag if current else None,
                if_absent=current is None,
            )
        )
    if changes:
        await account.client.write_documents(account.name, changes)
    account.report.documents += len(changes)
    account.state.save_document_digests(
        {each.name: _compute_entry_digest(each) for each in entries}
    )


def _compute_entry_digest(entry: DocumentEntry) -> bytes:
    return _compute_digest(entry.to_line().encode())


def _compute_digest(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()
