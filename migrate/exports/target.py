"""The base class of export formats, which keeps a directory in sync with an account."""

from __future__ import annotations

import fcntl
import hashlib
import os
import posixpath
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import chain
from pathlib import Path

from mailraft.common import private_files
from mailraft.common.errors import SettingsError
from mailraft.common.file_status import exists, is_directory
from mailraft.common.private_files import check_writable
from mailraft.migrate.document_files import HIDDEN_LAYOUT
from mailraft.migrate.files import (
    HIDDEN_INDEX_NAME,
    INDEX_NAME,
    ExportIndex,
    IndexEntry,
    write_file,
)

_OTHER_DIRECTORY_HINT = "export to a different directory"


class ExportTarget(ABC):
    """An export directory with an index of the messages that have been written to it.

    Index lines are appended as messages are written, so an interrupted export can resume. The index
    is rewritten at the end of a run. Subclasses implement the abstract methods for their format.

    A message is on disk before its index line, and a moved one before its old file is removed. The
    whole export is on disk after `sync`.
    """

    index_name = INDEX_NAME
    document_layout = HIDDEN_LAYOUT

    def __init__(self, directory: Path, *, dry_run: bool = False) -> None:
        """Create or open the export directory, lock it and read its index.

        Raises SettingsError if it contains other files or another export is writing to it. With
        `dry_run`, changes are only counted, and `add` must not be called.
        """
        self.directory, self._index = directory, directory / self.index_name
        self.changed = self.removed = 0
        self.notes: list[str] = []
        # This restores the user's spelling of keywords, which the index holds in lower case.
        self.restore_keyword_case: Callable[[Iterable[str]], list[str]] = list
        self._messages: list[IndexEntry] = []
        self._mailboxes: list[IndexEntry] = []
        for path in (directory, *directory.parents):
            if exists(path) and not is_directory(path):
                raise SettingsError(f"{path} is not a directory", _OTHER_DIRECTORY_HINT)
        self.dry_run = dry_run
        self._lock: int | None = None
        self.previous_entries: list[IndexEntry] = []
        self._previous_by_mailbox: dict[str, dict[tuple[int, int], IndexEntry]] = {}
        if dry_run:
            check_writable(directory, create=True)
            if not exists(directory):
                return
        private_files.make_directory(directory)
        self._lock = os.open(directory, os.O_RDONLY)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self.previous_entries = self._read()
        except BlockingIOError:
            self.close()
            raise SettingsError(
                f"another export is writing to {directory}", "wait for it to finish"
            ) from None
        except BaseException:
            self.close()
            raise
        for each in self.previous_entries:
            if each.message_id:
                entries_by_id = self._previous_by_mailbox.setdefault(each.mailbox_id, {})
                entries_by_id[each.uid_validity, each.uid] = each

    def close(self) -> None:
        if self._lock is not None:
            os.close(self._lock)

    def _read(self) -> list[IndexEntry]:
        file_names = {each.name for each in self.directory.iterdir()}
        indexes = file_names & {INDEX_NAME, HIDDEN_INDEX_NAME}
        if file_names and not indexes:
            raise SettingsError(
                f"{self.directory} is not empty and does not contain an export",
                _OTHER_DIRECTORY_HINT,
            )
        index = ExportIndex.read(self._index)
        entries = list(index.entries.values())
        is_same_format = all(
            self._is_message_file(each.file) for each in entries if each.message_id
        )
        if not is_same_format or indexes - {self.index_name}:
            raise SettingsError(
                f"{self.directory} was exported in another format", _OTHER_DIRECTORY_HINT
            )
        # A crash truncated a line, or the export is new.
        if (index.problems or not file_names) and not self.dry_run:
            self._write_index(entries)
        return entries

    def sync_mailbox(self, mailbox: IndexEntry, desired: list[IndexEntry]) -> list[IndexEntry]:
        """Update the exported copy of a mailbox, and return the messages that must still be added.

        `desired` holds the entries of all messages that the mailbox has now.
        """
        mailbox = replace(mailbox, file=self._build_mailbox_path(mailbox.mailbox))
        previous_entries = self._previous_by_mailbox.get(mailbox.mailbox_id, {})
        pairs = []
        for current in desired:
            old = previous_entries.get((current.uid_validity, current.uid))
            if old and (old.message_id, old.size_bytes) == (current.message_id, current.size_bytes):
                pairs.append((old, replace(current, file=old.file, sha256=old.sha256)))
        self._mailboxes.append(mailbox)
        if self.dry_run:
            present = [current for old, current in pairs if self._is_present(old)]
        else:
            present = self._update(mailbox, pairs, desired)
        self._messages += present
        self.changed += sum(_is_changed(old, current) for old, current in pairs)
        self.removed += len(previous_entries) - len(pairs)
        uids = {each.uid for each in present}
        return [each for each in desired if each.uid not in uids]

    def add(self, messages: list[tuple[IndexEntry, bytes]]) -> None:
        """Write messages to the mailbox that was synchronized last, and append them to the
        index.
        """
        entries = self._write(
            self._mailboxes[-1],
            [
                (replace(each, sha256=hashlib.sha256(raw).hexdigest()), raw)
                for each, raw in messages
            ],
        )
        self._append_to_index(entries)
        self._messages += entries

    def finish(self, subscribed: list[tuple[str, ...]], *, whole: bool) -> None:
        """Remove the files of deleted messages and mailboxes, and rewrite the index.

        `whole` means that every mailbox of the account was exported. Otherwise the mailboxes that
        this run did not visit are kept.
        """
        synced_ids = {each.mailbox_id for each in self._mailboxes}
        unsynced = [each for each in self.previous_entries if each.mailbox_id not in synced_ids]
        if whole:
            self.removed += sum(bool(each.message_id) for each in unsynced)
            unsynced = []
        if self.dry_run:
            return
        self.sync()
        entries = [*self._messages, *unsynced, *self._mailboxes]
        current_paths = {each.file for each in entries} | {
            self._get_mailbox_path(each) for each in entries
        }
        for file in {
            each.file for each in self.previous_entries if each.message_id
        } - current_paths:
            (self.directory / file).unlink(missing_ok=True)
        for path in {
            self._get_mailbox_path(each) for each in self.previous_entries
        } - current_paths:
            self._remove(self.directory / path)
        self._write_metadata(subscribed)
        # The new index forgets the removed files, so none of them may return.
        self.sync()
        self._write_index(entries)

    def sync(self) -> None:
        """Flush every directory in which this run may have added, renamed or removed a file."""
        if self.dry_run:
            return
        entries = chain(self.previous_entries, self._messages, self._mailboxes)
        names = {posixpath.dirname(each.file) if each.message_id else each.file for each in entries}
        names.add(self.document_layout.scripts)
        paths = {path for name in names for path in (Path(name), *Path(name).parents)}
        private_files.sync_paths(self.directory / each for each in paths)

    def _write_index(self, entries: Iterable[IndexEntry]) -> None:
        lines = "".join(each.to_line() for each in entries).encode()
        write_file(self._index, lines, self.directory / ".index.tmp")
        private_files.sync_directory(self.directory)

    def _append_to_index(self, entries: Iterable[IndexEntry]) -> None:
        with open(self._index, "a", encoding="utf-8", opener=private_files.opener) as file:
            file.writelines(each.to_line() for each in entries)

    # ---- Methods that depend on the format -------------------------------------------------------

    @abstractmethod
    def _is_message_file(self, file: str) -> bool:
        """Return whether this export format could store a message in a file with this name."""

    @abstractmethod
    def _build_mailbox_path(self, mailbox: tuple[str, ...]) -> str:
        """Return the relative path of the file or directory in which a mailbox is to be stored."""

    @abstractmethod
    def _get_mailbox_path(self, entry: IndexEntry) -> str:
        """Return the relative path of the file or directory that holds an index entry's mailbox."""

    @abstractmethod
    def _is_present(self, entry: IndexEntry) -> bool:
        """Return whether a previously exported message is still intact on disk."""

    @abstractmethod
    def _update(
        self,
        mailbox: IndexEntry,
        pairs: list[tuple[IndexEntry, IndexEntry]],
        desired: list[IndexEntry],
    ) -> list[IndexEntry]:
        """Create a mailbox on disk if necessary, and update its previously exported messages.

        `pairs` holds the old index entry and the current entry of each such message. Return the
        entries of the messages that are still intact on disk.
        """

    @abstractmethod
    def _write(
        self, mailbox: IndexEntry, messages: list[tuple[IndexEntry, bytes]]
    ) -> list[IndexEntry]:
        """Write new messages to a mailbox on disk, and return their entries with the file names
        set.
        """

    @abstractmethod
    def _remove(self, path: Path) -> None:
        """Remove the file or directory of a deleted mailbox, unless it contains foreign files."""

    def _write_metadata(self, subscribed: list[tuple[str, ...]]) -> None:  # noqa: B027  # most have none
        """Write the metadata files that other mail software expects next to the messages."""


def _is_changed(old: IndexEntry, current: IndexEntry) -> bool:
    return (old.mailbox, old.keywords, old.deleted) != (
        current.mailbox,
        current.keywords,
        current.deleted,
    )
