"""The base class of export formats, which keeps a directory in sync with an account."""

from __future__ import annotations

import fcntl
import hashlib
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

from mailraft.cluster import private
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.migrate.files import (
    HIDDEN_INDEX_NAME,
    INDEX_NAME,
    Entry,
    Index,
    write_file,
)

_OTHER_FOLDER = "export to a different directory"


class Target(ABC):
    """An export directory with an index of the messages that have been written to it.

    Index lines are appended as messages are written, so an interrupted export can resume. The index
    is rewritten at the end of a run. Subclasses implement the abstract methods for their format.
    """

    index_name = INDEX_NAME

    def __init__(self, folder: Path) -> None:
        """Create or open the export directory, lock it and read its index.

        Raises SettingsError if it contains other files or another export is writing to it.
        """
        self.folder, self._index = folder, folder / self.index_name
        self.changed = self.removed = 0
        self.notes: list[str] = []
        # This restores the user's spelling of keywords, which the index holds in lower case.
        self.spell: Callable[[Iterable[str]], list[str]] = list
        self._messages: list[Entry] = []
        self._mailboxes: list[Entry] = []
        for path in (folder, *folder.parents):
            if path.exists() and not path.is_dir():
                raise SettingsError(f"{path} is not a directory", _OTHER_FOLDER)
        private.make_folder(folder)
        self._lock = os.open(folder, os.O_RDONLY)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self.before = self._read()
        except BlockingIOError:
            self.close()
            raise SettingsError(
                f"another export is writing to {folder}", "wait for it to finish"
            ) from None
        except BaseException:
            self.close()
            raise
        self._before: dict[str, dict[tuple[int, int], Entry]] = {}
        for each in self.before:
            if each.message_id:
                known = self._before.setdefault(each.mailbox_id, {})
                known[each.uid_validity, each.uid] = each

    def close(self) -> None:
        os.close(self._lock)

    def _read(self) -> list[Entry]:
        there = {each.name for each in self.folder.iterdir()}
        indexes = there & {INDEX_NAME, HIDDEN_INDEX_NAME}
        if there and not indexes:
            raise SettingsError(
                f"{self.folder} is not empty and does not contain an export", _OTHER_FOLDER
            )
        index = Index.read(self._index)
        entries = list(index.entries.values())
        mine = all(self._is_name(each.file) for each in entries if each.message_id)
        if not mine or indexes - {self.index_name}:
            raise SettingsError(f"{self.folder} was exported in another format", _OTHER_FOLDER)
        if index.problems or not there:  # A crash truncated a line, or the export is new.
            self._write_index(entries)
        return entries

    def follow(self, mailbox: Entry, wanted: list[Entry]) -> list[Entry]:
        """Update the exported copy of a mailbox, and return the messages that must still be added.

        `wanted` holds the entries of all messages that the mailbox has now.
        """
        mailbox = replace(mailbox, file=self._place(mailbox.mailbox))
        before = self._before.get(mailbox.mailbox_id, {})
        pairs = []
        for now in wanted:
            old = before.get((now.uid_validity, now.uid))
            if old and (old.message_id, old.size_bytes) == (now.message_id, now.size_bytes):
                pairs.append((old, replace(now, file=old.file, sha256=old.sha256)))
        self._mailboxes.append(mailbox)
        there = self._update(mailbox, pairs, wanted)
        self._messages += there
        self.changed += sum(_is_changed(old, now) for old, now in pairs)
        self.removed += len(before) - len(pairs)
        uids = {each.uid for each in there}
        return [each for each in wanted if each.uid not in uids]

    def add(self, found: list[tuple[Entry, bytes]]) -> None:
        """Write messages to the mailbox that was synchronized last, and append them to the
        index.
        """
        entries = self._write(
            self._mailboxes[-1],
            [(replace(each, sha256=hashlib.sha256(raw).hexdigest()), raw) for each, raw in found],
        )
        self._note(entries)
        self._messages += entries

    def finish(self, subscribed: list[tuple[str, ...]], *, whole: bool) -> None:
        """Remove the files of deleted messages and mailboxes, and rewrite the index.

        `whole` means that every mailbox of the account was exported. Otherwise the mailboxes that
        this run did not visit are kept.
        """
        followed = {each.mailbox_id for each in self._mailboxes}
        others = [each for each in self.before if each.mailbox_id not in followed]
        if whole:
            self.removed += sum(bool(each.message_id) for each in others)
            others = []
        now = [*self._messages, *others, *self._mailboxes]
        there = {each.file for each in now} | {self._place_of(each) for each in now}
        for file in {each.file for each in self.before if each.message_id} - there:
            (self.folder / file).unlink(missing_ok=True)
        for place in {self._place_of(each) for each in self.before} - there:
            self._remove(self.folder / place)
        self._complete(subscribed)
        self._write_index(now)

    def _write_index(self, entries: Iterable[Entry]) -> None:
        lines = "".join(each.to_line() for each in entries).encode()
        write_file(self._index, lines, self.folder / ".index.tmp")

    def _note(self, entries: Iterable[Entry]) -> None:
        with open(self._index, "a", encoding="utf-8", opener=private.opener) as file:
            file.writelines(each.to_line() for each in entries)

    # ---- Methods that depend on the format -------------------------------------------------------

    @abstractmethod
    def _is_name(self, file: str) -> bool:
        """Return whether this export format could store a message in a file with this name."""

    @abstractmethod
    def _place(self, mailbox: tuple[str, ...]) -> str:
        """Return the relative path of the file or directory in which a mailbox is to be stored."""

    @abstractmethod
    def _place_of(self, entry: Entry) -> str:
        """Return the relative path of the file or directory that holds an index entry's mailbox."""

    @abstractmethod
    def _update(
        self, mailbox: Entry, pairs: list[tuple[Entry, Entry]], wanted: list[Entry]
    ) -> list[Entry]:
        """Create a mailbox on disk if necessary, and update its previously exported messages.

        `pairs` holds the old index entry and the current entry of each such message. Return the
        entries of the messages that are still intact on disk.
        """

    @abstractmethod
    def _write(self, mailbox: Entry, found: list[tuple[Entry, bytes]]) -> list[Entry]:
        """Write new messages to a mailbox on disk, and return their entries with the file names
        set.
        """

    @abstractmethod
    def _remove(self, place: Path) -> None:
        """Remove the file or directory of a deleted mailbox, unless it contains foreign files."""

    def _complete(self, subscribed: list[tuple[str, ...]]) -> None:  # noqa: B027  # most have none
        """Write the metadata files that other mail software expects next to the messages."""


def _is_changed(old: Entry, now: Entry) -> bool:
    return (old.mailbox, old.keywords, old.deleted) != (now.mailbox, now.keywords, now.deleted)
