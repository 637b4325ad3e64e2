"""Export formats with one file per message: a Dovecot Maildir, or directories of .eml files."""

from __future__ import annotations

import hashlib
import shutil
from dataclasses import replace
from itertools import groupby
from pathlib import Path

from mailraft.cluster import private
from mailraft.cluster.migrate import files as mailfiles
from mailraft.cluster.migrate.corpus import MESSAGE_SUFFIX
from mailraft.cluster.migrate.exports.target import Target
from mailraft.cluster.migrate.files import Entry
from mailraft.cluster.migrate.sources import maildir

KEYWORDS_NAME, UIDS_NAME = "dovecot-keywords", "dovecot-uidlist"
KEYWORDS_MAX = 26  # Maildir stores keywords as the letters a to z.
# These flags have standard Maildir letters and need no keyword letter.
_FLAGS = {"$answered", "$draft", "$flagged", "$seen"}


class EmlTarget(Target):
    """An export target with a directory of .eml files per mailbox. Flags are only in the index."""

    def _is_name(self, file: str) -> bool:
        return file.endswith(MESSAGE_SUFFIX)

    def _place(self, mailbox: tuple[str, ...]) -> str:
        return mailfiles.file_name(mailbox)

    def _place_of(self, entry: Entry) -> str:
        return Path(entry.file).parent.as_posix() if entry.message_id else entry.file

    def _name(self, entry: Entry) -> str:
        """Return the path of a message's file, relative to the directory of its mailbox."""
        return f"{entry.uid:010d}-{entry.message_id}{MESSAGE_SUFFIX}"

    def _update(
        self, mailbox: Entry, pairs: list[tuple[Entry, Entry]], wanted: list[Entry]
    ) -> list[Entry]:
        private.make_folder(self.folder / mailbox.file)
        there = []
        for old, now in pairs:
            path = self.folder / old.file
            if not path.is_file() or path.stat().st_size != old.size_bytes:
                continue
            file = (Path(mailbox.file) / self._name(now)).as_posix()
            if file != old.file:
                path = path.replace(self.folder / file)
            mailfiles.set_time(path, now.internal_time_ms)
            there.append(replace(now, file=file))
        return there

    def _write(self, mailbox: Entry, found: list[tuple[Entry, bytes]]) -> list[Entry]:
        entries = []
        for entry, raw in found:
            path = Path(mailbox.file) / self._name(entry)
            temporary = self.folder / mailbox.file / self._temporary(entry)
            mailfiles.write_file(self.folder / path, raw, temporary, entry.internal_time_ms)
            entries.append(replace(entry, file=path.as_posix()))
        return entries

    def _temporary(self, entry: Entry) -> str:
        return f"{entry.uid:010d}-{entry.message_id}.tmp"

    def _remove(self, place: Path) -> None:
        if place.is_dir() and not any(place.iterdir()):
            place.rmdir()


class MaildirTarget(EmlTarget):
    """An export target in Maildir++ format, with Dovecot's keyword, UID and subscription files.

    Software that opens a Maildir renames its files, so files are identified by the unique prefix of
    their names.
    """

    def _read(self) -> list[Entry]:
        entries = super()._read()
        self._letters: list[str] = []
        files = (
            path.relative_to(self.folder).as_posix()
            for state in maildir.STATES
            for folder in (self.folder, *self.folder.glob(".*"))
            for path in (folder / state).glob("*")
        )
        self._there = {maildir.lasting_path(file): file for file in files}
        return [replace(each, file=self._file_now(each.file)) for each in entries]

    def _file_now(self, file: str) -> str:
        return self._there.get(maildir.lasting_path(file), file)

    def _is_name(self, file: str) -> bool:
        return mailfiles.INFO in file

    def _place(self, mailbox: tuple[str, ...]) -> str:
        return mailfiles.maildir_folder(mailbox)

    def _place_of(self, entry: Entry) -> str:
        return Path(entry.file).parents[1].as_posix() if entry.message_id else entry.file

    def _name(self, entry: Entry) -> str:
        name = mailfiles.maildir_name(
            self._temporary(entry).removeprefix("tmp/"),
            entry.internal_time_ms,
            entry.keywords,
            entry.deleted,
            self._letters,
        )
        return f"cur/{name}"

    def _temporary(self, entry: Entry) -> str:
        return f"tmp/{entry.message_id}-{entry.uid_validity}-{entry.uid}"

    def _update(
        self, mailbox: Entry, pairs: list[tuple[Entry, Entry]], wanted: list[Entry]
    ) -> list[Entry]:
        folder = self.folder / mailbox.file
        for state in ("new", "tmp", "cur"):
            private.make_folder(folder / state)
        if folder != self.folder:
            mailfiles.write_file(folder / "maildirfolder", b"", folder / "tmp/maildirfolder")
        used = {name for each in wanted for name in each.keywords}
        # Letters keep their meaning until they run out, because Dovecot may already have read them.
        had = [each.lower() for each in maildir.keyword_letters(folder).values()]
        self._letters = had + sorted(used - _FLAGS - set(had))
        while self._letters and self._letters[-1] not in used:
            self._letters.pop()
        if len(self._letters) > KEYWORDS_MAX:
            self._letters = [each for each in self._letters if each in used]
        if more := ", ".join(self._letters[KEYWORDS_MAX:]):
            where = "/".join(mailbox.mailbox)
            self.notes.append(
                f"{where}: Maildir allows only 26 keywords; these are only in the index: {more}"
            )
            del self._letters[KEYWORDS_MAX:]
        names = self.spell(self._letters)
        lines = "".join(f"{number} {name}\n" for number, name in enumerate(names))
        mailfiles.write_file(folder / KEYWORDS_NAME, lines.encode(), folder / "tmp/keywords")
        return super()._update(mailbox, pairs, wanted)

    def _write(self, mailbox: Entry, found: list[tuple[Entry, bytes]]) -> list[Entry]:
        entries = super()._write(mailbox, found)
        for each in entries:
            if (left := self._file_now(each.file)) != each.file:  # An interrupted run left it.
                (self.folder / left).unlink(missing_ok=True)
        return entries

    def _remove(self, place: Path) -> None:
        if not any(any((place / state).glob("*")) for state in maildir.STATES):
            shutil.rmtree(place, ignore_errors=True)

    def _complete(self, subscribed: list[tuple[str, ...]]) -> None:
        """Write Dovecot's UID lists and its subscriptions file.

        With the UIDs preserved, clients need not download their mail again after Dovecot takes
        over.
        """
        messages = {
            mailbox_id: sorted(entries, key=lambda each: each.uid)
            for mailbox_id, entries in groupby(self._messages, key=lambda each: each.mailbox_id)
        }
        for mailbox in self._mailboxes:
            folder = self.folder / mailbox.file
            guid = hashlib.sha256(
                f"{mailbox.account}/{mailbox.account_created_ms}/{mailbox.mailbox_id}".encode()
            ).hexdigest()[:32]
            text = f"3 V{mailbox.uid_validity} N{mailbox.uid} G{guid}\n"
            for each in messages.get(mailbox.mailbox_id, []):
                text += f"{each.uid} :{maildir.unique(Path(each.file).name)}\n"
            mailfiles.write_file(folder / UIDS_NAME, text.encode(), folder / "tmp/uidlist")
        places = [self._place(each) for each in subscribed]
        there = [each for each in places if (self.folder / each / "cur").is_dir()]
        names = "".join(f"{each.removeprefix('.') or 'INBOX'}\n" for each in there)
        mailfiles.write_file(
            self.folder / "subscriptions", names.encode(), self.folder / "tmp/subscriptions"
        )
