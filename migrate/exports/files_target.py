"""Export formats with one file per message: a Dovecot Maildir, or directories of .eml files."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable
from dataclasses import replace
from itertools import groupby
from pathlib import Path

from mailraft.common import private_files
from mailraft.common.file_status import is_directory, is_file, list_matching
from mailraft.migrate import files as mailfiles
from mailraft.migrate.acl_files import ACL_FILE_NAME
from mailraft.migrate.corpus import MESSAGE_SUFFIX
from mailraft.migrate.document_files import MAILDIR_LAYOUT
from mailraft.migrate.exports.target import ExportTarget
from mailraft.migrate.files import IndexEntry
from mailraft.migrate.sources import maildir

KEYWORDS_NAME, UIDS_NAME = "dovecot-keywords", "dovecot-uidlist"
KEYWORDS_MAX = 26  # Maildir stores keywords as the letters a to z.
# These flags have standard Maildir letters and need no keyword letter.
_FLAGS = {"$answered", "$draft", "$flagged", "$seen"}


class EmlTarget(ExportTarget):
    """An export target with a directory of .eml files per mailbox. Flags are only in the index."""

    def _is_message_file(self, file: str) -> bool:
        return file.endswith(MESSAGE_SUFFIX)

    def _build_mailbox_path(self, mailbox: tuple[str, ...]) -> str:
        return mailfiles.format_file_name(mailbox)

    def _get_mailbox_path(self, entry: IndexEntry) -> str:
        return Path(entry.file).parent.as_posix() if entry.message_id else entry.file

    def _build_file_name(self, entry: IndexEntry) -> str:
        """Return the path of a message's file, relative to the directory of its mailbox."""
        return f"{entry.uid:010d}-{entry.message_id}{MESSAGE_SUFFIX}"

    def _is_present(self, entry: IndexEntry) -> bool:
        path = self.directory / entry.file
        return is_file(path) and path.stat().st_size == entry.size_bytes

    def _update(
        self,
        mailbox: IndexEntry,
        pairs: list[tuple[IndexEntry, IndexEntry]],
        desired: list[IndexEntry],
    ) -> list[IndexEntry]:
        private_files.make_directory(self.directory / mailbox.file)
        present = []
        for old, current in pairs:
            if not self._is_present(old):
                continue
            path = self.directory / old.file
            file = (Path(mailbox.file) / self._build_file_name(current)).as_posix()
            if file != old.file:
                path = path.replace(self.directory / file)
            mailfiles.set_time(path, current.internal_time_ms)
            present.append(replace(current, file=file))
        return present

    def _write(
        self, mailbox: IndexEntry, messages: list[tuple[IndexEntry, bytes]]
    ) -> list[IndexEntry]:
        entries = []
        for entry, raw in messages:
            path = Path(mailbox.file) / self._build_file_name(entry)
            temporary = self.directory / mailbox.file / self._build_temporary_name(entry)
            mailfiles.write_file(
                self.directory / path, raw, temporary, entry.internal_time_ms, syncs=False
            )
            entries.append(replace(entry, file=path.as_posix()))
        # A later run trusts each indexed file that has the right size, whatever its content.
        private_files.sync_paths(self.directory / each.file for each in entries)
        return entries

    def _build_temporary_name(self, entry: IndexEntry) -> str:
        return f"{entry.uid:010d}-{entry.message_id}.tmp"

    def _remove(self, path: Path) -> None:
        if is_directory(path) and not any(path.iterdir()):
            path.rmdir()


class MaildirTarget(EmlTarget):
    """An export target in Maildir++ format, with Dovecot's keyword, UID and subscription files.

    Software that opens a Maildir renames its files, so files are identified by the unique prefix of
    their names.
    """

    document_layout = MAILDIR_LAYOUT

    def _read(self) -> list[IndexEntry]:
        entries = super()._read()
        self._letters: list[str] = []
        files = (
            path.relative_to(self.directory).as_posix()
            for state in maildir.STATES
            for directory in (self.directory, *list_matching(self.directory, ".*"))
            for path in list_matching(directory / state, "*")
        )
        self._current_files = {maildir.strip_volatile_path(file): file for file in files}
        return [replace(each, file=self._find_current_file(each.file)) for each in entries]

    def _find_current_file(self, file: str) -> str:
        return self._current_files.get(maildir.strip_volatile_path(file), file)

    def _is_message_file(self, file: str) -> bool:
        return mailfiles.MAILDIR_INFO in file

    def _build_mailbox_path(self, mailbox: tuple[str, ...]) -> str:
        return mailfiles.format_maildir_directory(mailbox)

    def _get_mailbox_path(self, entry: IndexEntry) -> str:
        return Path(entry.file).parents[1].as_posix() if entry.message_id else entry.file

    def _build_file_name(self, entry: IndexEntry) -> str:
        name = mailfiles.format_maildir_name(
            self._build_temporary_name(entry).removeprefix("tmp/"),
            entry.internal_time_ms,
            entry.keywords,
            entry.deleted,
            self._letters,
        )
        return f"cur/{name}"

    def _build_temporary_name(self, entry: IndexEntry) -> str:
        return f"tmp/{entry.message_id}-{entry.uid_validity}-{entry.uid}"

    def _update(
        self,
        mailbox: IndexEntry,
        pairs: list[tuple[IndexEntry, IndexEntry]],
        desired: list[IndexEntry],
    ) -> list[IndexEntry]:
        directory = self.directory / mailbox.file
        for state in ("new", "tmp", "cur"):
            private_files.make_directory(directory / state)
        if directory != self.directory:
            mailfiles.write_file(directory / "maildirfolder", b"", directory / "tmp/maildirfolder")
        used = {name for each in desired for name in each.keywords}
        # Letters keep their meaning until they run out, because Dovecot may already have read them.
        previous_keywords = [
            each.lower() for each in maildir.read_keyword_letters(directory).values()
        ]
        self._letters = previous_keywords + sorted(used - _FLAGS - set(previous_keywords))
        while self._letters and self._letters[-1] not in used:
            self._letters.pop()
        if len(self._letters) > KEYWORDS_MAX:
            self._letters = [each for each in self._letters if each in used]
        if excess := ", ".join(self._letters[KEYWORDS_MAX:]):
            mailbox_path = "/".join(mailbox.mailbox)
            self.notes.append(
                f"{mailbox_path}: Maildir allows only 26 keywords; these are only in the "
                f"index: {excess}"
            )
            del self._letters[KEYWORDS_MAX:]
        names = self.restore_keyword_case(self._letters)
        lines = "".join(f"{number} {name}\n" for number, name in enumerate(names))
        mailfiles.write_file(directory / KEYWORDS_NAME, lines.encode(), directory / "tmp/keywords")
        return super()._update(mailbox, pairs, desired)

    def _write(
        self, mailbox: IndexEntry, messages: list[tuple[IndexEntry, bytes]]
    ) -> list[IndexEntry]:
        entries = super()._write(mailbox, messages)
        for each in entries:
            if (
                leftover := self._find_current_file(each.file)
            ) != each.file:  # An interrupted run left it.
                (self.directory / leftover).unlink(missing_ok=True)
        return entries

    def _remove(self, path: Path) -> None:
        if not any(list_matching(path / state, "*") for state in maildir.STATES):
            shutil.rmtree(path, ignore_errors=True)

    def write_acl_files(self, format_acl: Callable[[str], str]) -> None:
        """Give each exported mailbox the dovecot-acl file for its id, or none if that is empty."""
        for mailbox in self._mailboxes:
            directory = self.directory / mailbox.file
            if text := format_acl(mailbox.mailbox_id):
                mailfiles.write_file(
                    directory / ACL_FILE_NAME, text.encode(), directory / "tmp/acl"
                )
            else:
                (directory / ACL_FILE_NAME).unlink(missing_ok=True)

    def _write_metadata(self, subscribed: list[tuple[str, ...]]) -> None:
        """Write Dovecot's UID lists and its subscriptions file.

        With the UIDs preserved, clients need not download their mail again after Dovecot takes
        over.
        """
        messages = {
            mailbox_id: sorted(entries, key=lambda each: each.uid)
            for mailbox_id, entries in groupby(self._messages, key=lambda each: each.mailbox_id)
        }
        for mailbox in self._mailboxes:
            directory = self.directory / mailbox.file
            guid = hashlib.sha256(
                f"{mailbox.account}/{mailbox.account_created_ms}/{mailbox.mailbox_id}".encode()
            ).hexdigest()[:32]
            text = f"3 V{mailbox.uid_validity} N{mailbox.uid} G{guid}\n"
            for each in messages.get(mailbox.mailbox_id, []):
                name = maildir.strip_volatile_name(Path(each.file).name)
                text += f"{each.uid}{_format_pop3_fields(each)} :{name}\n"
            mailfiles.write_file(directory / UIDS_NAME, text.encode(), directory / "tmp/uidlist")
        if count := sum(" " in each.pop3_uidl for each in self._messages):
            self.notes.append(
                f"the POP3 UIDLs of {count} messages contain a space, so they are only in the index"
            )
        directories = [self._build_mailbox_path(each) for each in subscribed]
        existing = [each for each in directories if is_directory(self.directory / each / "cur")]
        names = "".join(f"{each.removeprefix('.') or 'INBOX'}\n" for each in existing)
        mailfiles.write_file(
            self.directory / "subscriptions", names.encode(), self.directory / "tmp/subscriptions"
        )


def _format_pop3_fields(entry: IndexEntry) -> str:
    """Return the extension fields of dovecot-uidlist for a saved POP3 UIDL and position."""
    uidl = f" P{entry.pop3_uidl}" if entry.pop3_uidl and " " not in entry.pop3_uidl else ""
    return uidl + (f" O{entry.pop3_order}" if entry.pop3_order else "")
