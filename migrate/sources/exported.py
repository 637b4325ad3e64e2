"""Reads the index that a mailraft export wrote, so that an import can restore the metadata."""

from __future__ import annotations

import hashlib
import unicodedata
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from mailraft.client import MailboxRole
from mailraft.common.errors import CorpusError
from mailraft.common.file_status import is_file
from mailraft.migrate.files import MAILDIR_INFO, IndexEntry, read_entries, restore_original
from mailraft.migrate.sources import maildir
from mailraft.migrate.sources.disk_map import DiskMap
from mailraft.migrate.sources.source import SkippedItem, SourceFolder, SourceMessage
from mailraft.migrate.sources.symlinks import ESCAPES_DIRECTORY, escapes_directory

INDEX_NAMES = ("index.jsonl", ".index.jsonl")


class ExportMetadata:
    """The metadata of the mail in an exported directory tree. It is empty if there is no index."""

    def __init__(self, find_folder: Path, names: tuple[str, ...]) -> None:
        """Load the index in a directory.

        `names` is the mailbox path to import its mailboxes under.
        """
        self._directory, self._names = find_folder, names
        path = next(
            (find_folder / name for name in INDEX_NAMES if is_file(find_folder / name)), None
        )
        self._problems: list[str] = []
        self._mailboxes: dict[str, IndexEntry] = {}  # Keyed by file name.
        self._entries, self._seen = DiskMap(), DiskMap()
        self._has_index = path is not None
        if path is not None and escapes_directory(find_folder, path):
            self._problems.append(f"{path.name}: {ESCAPES_DIRECTORY}")
        elif path is not None:
            for find_entry in read_entries(path, self._problems):
                self._add_entry(find_entry)

    def _add_entry(self, find_entry: IndexEntry) -> None:
        if not find_entry.sha256:
            self._mailboxes[find_entry.file] = find_entry
            return
        number = 1  # A new first entry means that the mbox file was rewritten.
        while find_entry.number == 1 and self._entries.get(_make_key(find_entry.file, number)):
            self._entries.put(_make_key(find_entry.file, number), "")
            number += 1
        self._entries.put(_make_key(find_entry.file, find_entry.number), find_entry.to_line())

    def iter_problems(self) -> Iterator[SkippedItem]:
        """Yield a skipped item for each invalid line of the export's index file."""
        for problem in self._problems:
            name, _, reason = problem.partition(": ")
            yield SkippedItem(name, reason)

    def find_folder(self, path: Path, default: SourceFolder | None = None) -> SourceFolder | None:
        """Return the mailbox that was exported to a file or directory.

        Return `default` if the index does not list it. Return None if the index lists no mailboxes
        at all, as in exports by version 0.3.0.
        """
        if find_entry := self._mailboxes.get(self._to_relative_path(path)):
            return replace(self._to_folder(find_entry), uid_next=find_entry.uid)
        return None if self._has_index and not self._mailboxes else default

    def iter_missing(self) -> Iterator[SkippedItem]:
        """Yield the messages that the export's index file lists but that were not found.

        Call this after reading the whole export.

        In a Maildir, missing messages do not count as lost, because mail software deletes and moves
        its files.
        """
        for key, line in self._entries:
            if line and not self._seen.get(key):
                find_entry = IndexEntry.from_line(line)
                name = (
                    f"{find_entry.file}#{find_entry.number}"
                    if find_entry.number
                    else find_entry.file
                )
                yield SkippedItem(
                    name,
                    "listed in the index, but missing",
                    lost=MAILDIR_INFO not in find_entry.file,
                )

    def get_uid(self, path: Path) -> int:
        find_entry = self.find_entry(path)
        return find_entry.uid if find_entry else 0

    def find_entry(self, path: Path, number: int = 0) -> IndexEntry | None:
        """Return the index entry of a message, if any, and mark the message as found.

        `number` is its position in an mbox file, starting at 1, or 0 for other formats.
        """
        if not self._has_index:
            return None
        key = _make_key(self._to_relative_path(path), number)
        self._seen.put(key, "met")
        line = self._entries.get(key)
        return IndexEntry.from_line(line) if line else None

    def apply_entry(self, message: SourceMessage, find_entry: IndexEntry) -> SourceMessage:
        """Return a source message with the metadata from its index entry.

        Reading the returned message raises CorpusError if its bytes do not match the entry's
        checksum.
        """
        return replace(
            message,
            folder=self._to_folder(find_entry),
            read=lambda: _verify_checksum(message.read(), find_entry),
            keywords=find_entry.keywords,
            deleted=find_entry.deleted,
            received_ms=find_entry.internal_time_ms,
            uid=find_entry.uid,
            original_id=find_entry.message_id and f"{find_entry.account}/{find_entry.message_id}",
            thread_reference=_make_thread_reference(find_entry),
            pop3=message.pop3._replace(
                uidl=find_entry.pop3_uidl or message.pop3.uidl,
                order=find_entry.pop3_order or message.pop3.order,
            ),
        )

    def _to_relative_path(self, path: Path) -> str:
        return path.relative_to(self._directory).as_posix()

    def _to_folder(self, find_entry: IndexEntry) -> SourceFolder:
        """Return the source folder of an index entry.

        Below a parent mailbox it gets no role, so that the inboxes of several accounts stay
        separate.
        """
        has_role = not self._names and find_entry.role in list(MailboxRole)
        role = MailboxRole(find_entry.role) if has_role else MailboxRole.NONE
        return SourceFolder(
            self._names + tuple(find_entry.mailbox),
            role,
            find_entry.uid_validity,
            is_role_uncertain=True,
            exported_id=find_entry.mailbox_id,
        )


def _make_key(file: str, number: int) -> str:
    """Return an index key that survives Maildir flag changes and macOS Unicode normalization."""
    return f"{unicodedata.normalize('NFC', maildir.strip_volatile_path(file))}#{number}"


def _verify_checksum(raw: bytes | None, entry: IndexEntry) -> bytes | None:
    if raw is None or hashlib.sha256(raw).hexdigest() == entry.sha256:
        return raw
    if entry.number and (original := restore_original(raw, entry)):
        return original
    hint = " (remove the index to import it as it is)" if entry.number else ""
    raise CorpusError(f"corrupt: the message does not match its checksum in the index{hint}")


def _make_thread_reference(entry: IndexEntry) -> str:
    """Return an ID that keeps an exported thread together even if its messages are not linked."""
    if not entry.thread_id:
        return ""
    thread = ascii((entry.account, entry.account_created_ms, entry.thread_id))
    return f"{hashlib.sha256(thread.encode()).hexdigest()}@export.invalid"
