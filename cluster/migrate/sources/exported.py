"""Reads the index that a mailraft export wrote, so that an import can restore the metadata."""

from __future__ import annotations

import hashlib
import unicodedata
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from mailraft.client import MailboxRole
from mailraft.cluster.errors import CorpusError
from mailraft.cluster.migrate.corpus import LEADS_OUT, leads_out
from mailraft.cluster.migrate.files import INFO, Entry, as_delivered, entries_of
from mailraft.cluster.migrate.sources import maildir
from mailraft.cluster.migrate.sources.disk_map import DiskMap
from mailraft.cluster.migrate.sources.source import Folder, LeftOut, Message

NAMES = ("index.jsonl", ".index.jsonl")


class Notes:
    """The metadata of the mail in an exported directory tree. It is empty if there is no index."""

    def __init__(self, folder: Path, names: tuple[str, ...]) -> None:
        """Load the index in a directory.

        `names` is the mailbox path to import its mailboxes under.
        """
        self._folder, self._names = folder, names
        path = next((folder / name for name in NAMES if (folder / name).is_file()), None)
        self._problems: list[str] = []
        self._mailboxes: dict[str, Entry] = {}  # Keyed by file name.
        self._entries, self._met = DiskMap(), DiskMap()
        self._is_there = path is not None
        if path is not None and leads_out(folder, path):
            self._problems.append(f"{path.name}: {LEADS_OUT}")
        elif path is not None:
            for entry in entries_of(path, self._problems):
                self._note(entry)

    def _note(self, entry: Entry) -> None:
        if not entry.sha256:
            self._mailboxes[entry.file] = entry
            return
        number = 1  # A new first entry means that the mbox file was rewritten.
        while entry.number == 1 and self._entries.get(_key(entry.file, number)):
            self._entries.put(_key(entry.file, number), "")
            number += 1
        self._entries.put(_key(entry.file, entry.number), entry.to_line())

    def problems(self) -> Iterator[LeftOut]:
        """Yield a skipped item for each invalid line of the index."""
        for problem in self._problems:
            name, _, why = problem.partition(": ")
            yield LeftOut(name, why)

    def folder(self, path: Path, otherwise: Folder | None = None) -> Folder | None:
        """Return the mailbox that was exported to a file or directory.

        Return `default` if the index does not list it. Return None if the index lists no mailboxes
        at all, as in exports by version 0.3.0.
        """
        if entry := self._mailboxes.get(self._file(path)):
            return replace(self._mailbox(entry), uid_next=entry.uid)
        return None if self._is_there and not self._mailboxes else otherwise

    def missing(self) -> Iterator[LeftOut]:
        """Yield the index entries whose messages were not found.

        Call this after reading everything.

        In a Maildir they do not count as lost, because mail software deletes and moves its files.
        """
        for key, line in self._entries:
            if line and not self._met.get(key):
                entry = Entry.from_line(line)
                name = f"{entry.file}#{entry.number}" if entry.number else entry.file
                yield LeftOut(name, "listed in the index, but missing", lost=INFO not in entry.file)

    def uid(self, path: Path) -> int:
        entry = self.entry(path)
        return entry.uid if entry else 0

    def entry(self, path: Path, number: int = 0) -> Entry | None:
        """Return the index entry of a message, if any, and mark the message as found.

        `number` is its position in an mbox file, starting at 1, or 0 for other formats.
        """
        if not self._is_there:
            return None
        key = _key(self._file(path), number)
        self._met.put(key, "met")
        line = self._entries.get(key)
        return Entry.from_line(line) if line else None

    def applied(self, message: Message, entry: Entry) -> Message:
        """Return a source message with the metadata from its index entry.

        Reading the returned message raises CorpusError if its bytes do not match the entry's
        checksum.
        """
        return replace(
            message,
            folder=self._mailbox(entry),
            read=lambda: _checked(message.read(), entry),
            keywords=entry.keywords,
            deleted=entry.deleted,
            received_ms=entry.internal_time_ms,
            uid=entry.uid,
            original_id=entry.message_id and f"{entry.account}/{entry.message_id}",
        )

    def _file(self, path: Path) -> str:
        return path.relative_to(self._folder).as_posix()

    def _mailbox(self, entry: Entry) -> Folder:
        """Return the source folder of an index entry.

        Below a parent mailbox it gets no role, so that the inboxes of several accounts stay
        separate.
        """
        has_role = not self._names and entry.role in list(MailboxRole)
        role = MailboxRole(entry.role) if has_role else MailboxRole.NONE
        return Folder(self._names + tuple(entry.mailbox), role, entry.uid_validity)


def _key(file: str, number: int) -> str:
    """Return an index key that survives Maildir flag changes and macOS Unicode normalization."""
    return f"{unicodedata.normalize('NFC', maildir.lasting_path(file))}#{number}"


def _checked(raw: bytes | None, entry: Entry) -> bytes | None:
    if raw is None or hashlib.sha256(raw).hexdigest() == entry.sha256:
        return raw
    if entry.number and (found := as_delivered(raw, entry)):
        return found
    hint = " (remove the index to import it as it is)" if entry.number else ""
    raise CorpusError(f"corrupt: the message does not match its checksum in the index{hint}")
