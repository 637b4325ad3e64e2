"""Export formats with one mbox file per mailbox: a flat directory, or Thunderbird's layout."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import BinaryIO

from mailraft.common import private_files
from mailraft.common.file_status import is_file
from mailraft.migrate import files as mailfiles
from mailraft.migrate.exports.target import ExportTarget
from mailraft.migrate.files import HIDDEN_INDEX_NAME, MBOX_SUFFIX, IndexEntry


class MboxTarget(ExportTarget):
    """An export target with one mbox file per mailbox.

    New messages are appended. For any other change, the file is rewritten under a temporary name
    and then replaces the old one.
    """

    def _is_message_file(self, file: str) -> bool:
        return file.endswith(MBOX_SUFFIX)

    def _build_mailbox_path(self, mailbox: tuple[str, ...]) -> str:
        return mailfiles.format_file_name(mailbox) + MBOX_SUFFIX

    def _get_mailbox_path(self, entry: IndexEntry) -> str:
        return entry.file

    @cached_property
    def _end_offsets(self) -> dict[tuple[str, int], int]:
        return {(each.file, each.number): each.end_bytes for each in self.previous_entries}

    def _is_present(self, entry: IndexEntry) -> bool:
        start = self._end_offsets.get((entry.file, entry.number - 1), 0) if entry.number > 1 else 0
        return self._read_message(entry, start) is not None

    def _update(
        self,
        mailbox: IndexEntry,
        pairs: list[tuple[IndexEntry, IndexEntry]],
        desired: list[IndexEntry],
    ) -> list[IndexEntry]:
        before = self._previous_by_mailbox.get(mailbox.mailbox_id, {}).values()
        end_offsets = {each.number: each.end_bytes for each in before}
        start_offsets = {each.number: end_offsets.get(each.number - 1, 0) for each in before}
        path = self.directory / mailbox.file
        pairs.sort(key=lambda pair: pair[0].number)
        if (
            len(pairs) == len(before)
            and all(
                old.file == mailbox.file and _format_flags(old) == _format_flags(current)
                for old, current in pairs
            )
            and _is_intact(path, start_offsets.values(), max(end_offsets.values(), default=0))
        ):
            return [
                replace(current, number=old.number, end_bytes=old.end_bytes)
                for old, current in pairs
            ]
        private_files.make_directory(path.parent)
        temporary = self.directory / ".mbox.tmp"
        with open(temporary, "wb", opener=private_files.opener) as file:
            # A crash or another program may have altered the old file, so each message is verified.
            kept = (
                (current, self._read_message(old, start_offsets[old.number]))
                for old, current in pairs
            )
            intact = ((current, raw) for current, raw in kept if raw is not None)
            present = _append(file, mailbox, None, intact)
        temporary.replace(path)
        self._append_to_index(present)
        return present

    def _read_message(self, entry: IndexEntry, start: int) -> bytes | None:
        """Read a message from its offset in an mbox file.

        Return None if it is missing or altered.
        """
        path = self.directory / entry.file
        if not is_file(path):
            return None
        with path.open("rb") as file:
            file.seek(start)
            message = file.read(max(0, entry.end_bytes - start))
        separator, _, text = message.partition(b"\n")
        raw = mailfiles.unquote_from_lines(mailfiles.remove_mbox_ending(text, separator))
        return mailfiles.restore_original(raw, entry)

    def _write(
        self, mailbox: IndexEntry, messages: list[tuple[IndexEntry, bytes]]
    ) -> list[IndexEntry]:
        last = self._messages[-1] if self._messages else None
        if last and last.mailbox_id != mailbox.mailbox_id:
            last = None
        with open(self.directory / mailbox.file, "ab", opener=private_files.opener) as file:
            return _append(file, mailbox, last, messages)

    def _remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)


def _append(
    file: BinaryIO,
    mailbox: IndexEntry,
    last: IndexEntry | None,
    messages: Iterable[tuple[IndexEntry, bytes]],
) -> list[IndexEntry]:
    """Append messages to an mbox file, sync the file, and return their index entries.

    `last` is the entry of the message that currently ends the file, or None if the file is empty.
    """
    end_bytes, number = (last.end_bytes, last.number) if last else (0, 0)
    entries = []
    for entry, raw in messages:
        text = mailfiles.mask_stale_flags(raw, entry.keywords, entry.deleted)
        end_bytes += file.write(
            mailfiles.format_mbox_message(text, entry.internal_time_ms, _format_flags(entry))
        )
        number += 1
        entries.append(replace(entry, file=mailbox.file, number=number, end_bytes=end_bytes))
    file.flush()
    os.fsync(file.fileno())
    return entries


def _format_flags(entry: IndexEntry) -> bytes:
    """Return the header lines with the flags of a message in an mbox file.

    An entry without an account comes from version 0.3.0 or earlier, which wrote no flags.
    """
    return mailfiles.format_mbox_flags(entry.keywords, entry.deleted) if entry.account else b""


def _is_intact(path: Path, start_offsets: Iterable[int], end_bytes: int) -> bool:
    """Return whether an mbox file has the expected size and a "From " line at each offset.

    This is false after an interrupted export, or if another program changed the file.
    """
    if not is_file(path) or path.stat().st_size != end_bytes:
        return False
    with path.open("rb", buffering=0) as file:
        return all(
            file.seek(start) == start and file.read(5) == b"From " for start in start_offsets
        )


class ThunderbirdTarget(MboxTarget):
    """An mbox export in Thunderbird's layout, where the children of "Work" are in "Work.sbd"."""

    index_name = HIDDEN_INDEX_NAME

    def _is_message_file(self, file: str) -> bool:
        return True

    def _build_mailbox_path(self, mailbox: tuple[str, ...]) -> str:
        *parents, last = map(mailfiles.format_thunderbird_name, mailbox)
        return "/".join([*(f"{name}.sbd" for name in parents), last])

    def _remove(self, path: Path) -> None:
        """Remove an mbox file, Thunderbird's .msf summary of it, and parents that become empty."""
        super()._remove(path)
        path.with_name(f"{path.name}.msf").unlink(missing_ok=True)
        while path.parent != self.directory and not any(path.parent.iterdir()):
            path = path.parent
            path.rmdir()
