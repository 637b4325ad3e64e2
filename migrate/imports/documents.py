"""Imports Sieve scripts, and the other documents of a mailraft export.

The import state records what each run found in the source. A later run applies only what has
changed there since, and reports it if that reverts a change in the account. The import of a move
makes the scripts equal to those of the source, but keeps inactive ones that only the account has.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Collection, Mapping
from itertools import islice
from pathlib import Path

from mailraft.accounts.scripts.mailbox_ids import translate_mailbox_ids
from mailraft.accounts.scripts.script_errors import ScriptStoreError
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_PREFIX, AccountScripts
from mailraft.accounts.scripts.validation import validate_script
from mailraft.client import Consistency, MailboxRole, PutDocument, paths
from mailraft.common.file_status import is_file
from mailraft.migrate.document_files import (
    LAYOUTS,
    DocumentEntry,
    read_document_entries,
)
from mailraft.migrate.folders import INBOX
from mailraft.migrate.imports.account import ImportAccount
from mailraft.migrate.imports.mode import ImportMode
from mailraft.migrate.imports.script_mailboxes import MailboxNameAdapter
from mailraft.migrate.sources.sieve_scripts import SourceScripts
from mailraft.migrate.sources.symlinks import ESCAPES_DIRECTORY, escapes_directory
from mailraft.wire import errors, feature_levels
from mailraft.wire.data_kinds import DataKind
from mailraft.wire.documents import get_kind, is_portable, is_script_document

_BATCH_SIZE = 64
# The state records a script both as the source has it, under this prefix, and as it was stored.
_SOURCE_PREFIX = "source of "
_LOCATION_KEY = "location of the scripts"


def find_document_file(source: Path) -> Path | None:
    """Return the document file of a mailraft export, or None if the source has none."""
    candidates = (source / layout.documents for layout in LAYOUTS)
    return next(filter(is_file, candidates), None)


async def import_documents(
    account: ImportAccount, scripts: SourceScripts | None, document_file: Path | None
) -> ScriptImport | None:
    """Import scripts and documents, and add whatever cannot be imported to the report.

    If scripts were imported, the caller must call `adapt_mailbox_names` once the mailboxes exist.
    """
    if scripts is not None and scripts.is_empty and not _shows_deletion(account, scripts):
        scripts = None
    if scripts is None and account.mode.is_move:
        await _report_unchecked_script(account)
    if scripts is None and document_file is None:
        return None
    level = (await account.client.capabilities()).feature_level
    if level < feature_levels.DOCUMENTS:
        account.report.skipped.append(
            f"Sieve scripts and documents: they need feature level {feature_levels.DOCUMENTS}; "
            "run `mailraft upgrade finalize` and import again"
        )
        return None
    script_import = None
    if scripts is not None:
        script_import = ScriptImport(account, scripts, is_export=document_file is not None)
        await script_import.run()
    if document_file is not None:
        await _import_document_file(account, document_file, level)
    return script_import


def _shows_deletion(account: ImportAccount, scripts: SourceScripts) -> bool:
    """Return whether a location without scripts means that the user has none on the old server."""
    if account.mode is ImportMode.AFTER_MOVE:
        return False
    previous = account.state.get_document_digest(_LOCATION_KEY)
    if account.mode.is_move and (previous is None or scripts.location):
        return True
    return previous == os.fsencode(scripts.location)


async def _report_unchecked_script(account: ImportAccount) -> None:
    if active := await AccountScripts(account.client, account.name).get_active():
        account.report.notes.append(
            f'the Sieve script "{active[0]}" stays active, but may be out of date, because --sieve '
            "does not name the scripts of the old server"
        )


class ScriptImport:
    """One import of the scripts of a source."""

    def __init__(self, account: ImportAccount, found: SourceScripts, *, is_export: bool) -> None:
        self._is_export = is_export
        self._state, self._report, self._found = account.state, account.report, found
        self._store = AccountScripts(account.client, account.name)
        self._account = account
        # These are the valid sources of the scripts that the account has as the import stored them.
        self._unchanged: dict[str, bytes] = {}
        self._stored: set[str] = set()

    async def run(self) -> None:
        """Store and activate the scripts, so that they apply while the mail is imported."""
        adapter = await self._build_adapter(())
        existing = await self._store.list()
        names = {each.name for each in existing}
        self._report.skipped += [f"Sieve script {each}" for each in self._found.problems]
        imported: set[str] = set()
        # The active script comes first, so that it is not the one that exceeds a limit.
        for name in sorted(self._found.sources, key=lambda each: each != self._found.active):
            try:
                await self._import_script(name, adapter, exists=name in names)
                imported.add(name)
            except ScriptStoreError as error:
                self._report.skipped.append(f"Sieve script {self._found.paths[name]}: {error}")
        active = self._found.active
        current = next((each.name for each in existing if each.active), "")
        if active is None:
            self._report.notes.append("the source names no usable active Sieve script")
        elif active and active not in imported:
            self._report.notes.append(
                f'the active Sieve script "{active}" was not imported, so its rules do not apply'
            )
        else:
            await self._activate(active, current)
        await self._delete_missing(names - self._found.paths.keys())
        if not self._found.is_empty:
            self._state.save_document_digests({_LOCATION_KEY: os.fsencode(self._found.location)})

    async def _delete_missing(self, names: Collection[str]) -> None:
        """In a move, delete the unchanged copies of the scripts that the source no longer has."""
        if not self._account.mode.is_move or self._found.problems:
            return
        if self._state.get_document_digest(_LOCATION_KEY) != os.fsencode(self._found.location):
            return  # The scripts may have come from another location, which still has them.
        for name in sorted(names):
            key = SCRIPTS_PREFIX + name
            try:
                content = await self._store.get(name)
                if _compute_digest(content) != self._state.get_document_digest(key):
                    continue
                await self._store.delete(name)
            except ScriptStoreError as error:
                self._report.skipped.append(f'deletion of the Sieve script "{name}": {error}')
                continue
            self._state.save_document_digests({key: b"", _SOURCE_PREFIX + key: b""})
            self._report.notes.append(f'the Sieve script "{name}" was deleted, as in the source')

    async def adapt_mailbox_names(
        self, imported_ids: Collection[str], new_ids: Mapping[str, str]
    ) -> None:
        """Make the scripts name the imported mailboxes, and report the rules that may not.

        `new_ids` has the ID of each of these mailboxes by the ID that it has in an export.
        """
        adapter = await self._build_adapter(imported_ids)
        for name, source in self._unchanged.items():
            adapted, remarks = adapter.adapt(source)
            if self._is_export:
                adapted, problem = translate_mailbox_ids(adapted, new_ids)
                if problem:
                    self._report.notes.append(f'the Sieve script "{name}" {problem}')
            try:
                current = await self._store.get(name)
                if _compute_digest(current) != self._state.get_document_digest(
                    SCRIPTS_PREFIX + name
                ):
                    continue  # The user has changed the script during the import.
                await self._save(name, source, adapted, current)
            except ScriptStoreError as error:
                self._report.skipped.append(f'the mailbox names of the script "{name}": {error}')
                continue
            self._report.notes += [f'Sieve script "{name}", {each}' for each in remarks]

    async def _build_adapter(self, imported_ids: Collection[str]) -> MailboxNameAdapter:
        mailboxes = await self._account.client.list_mailboxes(self._account.name)
        by_id = paths.split_paths(mailboxes)
        by_id |= {each.id: (INBOX,) for each in mailboxes if each.role == int(MailboxRole.INBOX)}
        imported = {by_id[each] for each in imported_ids if each in by_id}
        return MailboxNameAdapter(by_id.values(), imported)

    async def _import_script(self, name: str, adapter: MailboxNameAdapter, *, exists: bool) -> None:
        key = SCRIPTS_PREFIX + name
        source = (await validate_script(self._found.sources[name], name)).source
        current = await self._store.get(name) if exists else None
        previous = self._state.get_document_digest(key)
        is_as_stored = current is not None and _compute_digest(current) == previous
        previous_source = self._state.get_document_digest(_SOURCE_PREFIX + key) or previous
        is_move = self._account.mode.is_move
        if _compute_digest(source) != previous_source or (is_move and not is_as_stored):
            adapted = adapter.adapt(source).source
            if self._is_export:
                adapted = _withhold_mailbox_ids(adapted, current)
            is_different = not is_as_stored and current not in (None, source, adapted)
            if is_different and not is_move:
                raise ScriptStoreError(
                    "the account has a different script of this name; rename or delete that "
                    "script and import again"
                )
            await self._save(name, source, adapted, current)
            if is_different or (previous and current is None):
                change = "was different" if is_different else "had been deleted"
                self._report.notes.append(
                    f'the Sieve script "{name}" {change} in mailraft, and was imported again'
                )
        elif not is_as_stored and current != adapter.adapt(source).source:
            return  # The user has changed or deleted the script since the last import.
        elif current is not None:
            await self._save(name, source, current, current)
        self._unchanged[name] = source

    async def _save(self, name: str, source: bytes, adapted: bytes, current: bytes | None) -> None:
        if adapted != current:
            await self._store.put(name, adapted, validate=False, replace=current is not None)
            self._report.scripts += name not in self._stored
            self._stored.add(name)
        key = SCRIPTS_PREFIX + name
        self._state.save_document_digests(
            {key: _compute_digest(adapted), _SOURCE_PREFIX + key: _compute_digest(source)}
        )

    async def _activate(self, name: str, current: str) -> None:
        digest = _compute_digest(name.encode())
        recorded = self._state.get_document_digest(ACTIVE_DOCUMENT)
        previous = recorded or _compute_digest(b"")
        is_move = self._account.mode.is_move
        if digest == previous and not is_move:
            return
        was_changed = _compute_digest(current.encode()) != previous
        # Without a record, the user may have turned the script off since the move.
        may_be_outdated = self._account.mode is ImportMode.AFTER_MOVE and not self._found.location
        if current not in ("", name) and was_changed and not is_move:
            self._report.notes.append(
                f'the Sieve script "{current}" stays active, because it was activated in mailraft'
            )
        elif current != name and recorded is None and may_be_outdated:
            self._report.notes.append(
                f'the Sieve script "{name}" was not activated, because the account has moved here'
            )
        elif current != name:
            try:
                await (self._store.activate(name) if name else self._store.deactivate())
            except ScriptStoreError as error:
                self._report.skipped.append(f"activation of the Sieve script: {error}")
                return
            if was_changed or self._found.is_empty:
                action = "activated" if name else "deactivated"
                self._report.notes.append(
                    f'the Sieve script "{name or current}" was {action}, as in the source'
                )
        self._state.save_document_digests({ACTIVE_DOCUMENT: digest})


def _withhold_mailbox_ids(exported: bytes, current: bytes | None) -> bytes:
    """Return the script to store until the mailboxes exist, whose old IDs must not name others."""
    withheld = translate_mailbox_ids(exported, {}).source
    if current is not None and translate_mailbox_ids(current, {}).source == withheld:
        return current
    return withheld


async def _import_document_file(account: ImportAccount, path: Path, level: int) -> None:
    skipped = account.report.skipped
    if escapes_directory(path.parent, path):
        skipped.append(f"{path.name}: {ESCAPES_DIRECTORY}")
        return
    entries = read_document_entries(path, skipped)
    too_new: set[DataKind] = set()
    while batch := list(islice(entries, _BATCH_SIZE)):
        changed: dict[str, DocumentEntry] = {}
        for each in batch:
            if not is_portable(each.name):
                # No export writes these, and a queue entry would make a gateway send mail.
                skipped.append(f"document {each.name!r}: documents of this kind are not imported")
            elif is_script_document(each.name) or 0 < each.expire_time_ms <= time.time() * 1000:
                continue
            elif (kind := get_kind(each.name)).import_level > level:
                too_new.add(kind)
            elif _compute_entry_digest(each) != account.state.get_document_digest(each.name):
                changed[each.name] = each
        await _import_entries(account, list(changed.values()))
    for kind in too_new:
        skipped.append(
            f"{kind.description}: this needs feature level {kind.import_level}; "
            "run `mailraft upgrade finalize` and import again"
        )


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
    for each in entries:
        if each.name not in existing and account.state.get_document_digest(each.name):
            account.report.notes.append(
                f"the document {each.name!r} was no longer in the account, and was imported again"
            )
    account.state.save_document_digests(
        {each.name: _compute_entry_digest(each) for each in entries}
    )


def _compute_entry_digest(entry: DocumentEntry) -> bytes:
    return _compute_digest(entry.to_line().encode())


def _compute_digest(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()
