"""Export formats with one mbox file per mailbox: a flat directory, or Thunderbird's layout."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from mailraft.cluster import private
from mailraft.cluster.migrate import files as mailfiles
from mailraft.cluster.migrate.exports.target import Target
from mailraft.cluster.migrate.files import HIDDEN_INDEX_NAME, MBOX_SUFFIX, Entry


class MboxTarget(Target):
    """An export target with one mbox file per mailbox.

    New messages are appended. For any other change, the file is rewritten under a temporary name
    and then replaces the old one.
    """

    def _is_name(self, file: str) -> bool:
        return file.endswith(MBOX_SUFFIX)

    def _place(self, mailbox: tuple[str, ...]) -> str:
        return mailfiles.file_name(mailbox) + MBOX_SUFFIX

    def _place_of(self, entry: Entry) -> str:
        return entry.file

    def _update(
        self, mailbox: Entry, pairs: list[tuple[Entry, Entry]], wanted: list[Entry]
    ) -> list[Entry]:
        before = self._before.get(mailbox.mailbox_id, {}).values()
        ends = {each.number: each.end_bytes for each in before}
        begins = {each.number: ends.get(each.number - 1, 0) for each in before}
        path = self.folder / mailbox.file
        pairs.sort(key=lambda pair: pair[0].number)
        if (
            len(pairs) == len(before)
            and all(old.file == mailbox.file and _flags(old) == _flags(now) for old, now in pairs)
            and _is_whole(path, begins.values(), max(ends.values(), default=0))
        ):
            return [replace(now, number=old.number, end_bytes=old.end_bytes) for old, now in pairs]
        private.make_folder(path.parent)
        temporary = self.folder / ".mbox.tmp"
        with open(temporary, "wb", opener=private.opener) as file:
            # A crash or another program may have altered the old file, so each message is verified.
            kept = ((now, self._raw(old, begins[old.number])) for old, now in pairs)
            whole = ((now, raw) for now, raw in kept if raw is not None)
            there = _append(file, mailbox, None, whole)
        temporary.replace(path)
        self._note(there)
        return there

    def _raw(self, entry: Entry, begin: int) -> bytes | None:
        """Read a message from its offset in an mbox file.

        Return None if it is missing or altered.
        """
        path = self.folder / entry.file
        if not path.is_file():
            return None
        with path.open("rb") as file:
            file.seek(begin)
            message = file.read(max(0, entry.end_bytes - begin))
        raw = mailfiles.unquoted(message.partition(b"\n")[2].removesuffix(b"\n"))
        return mailfiles.as_delivered(raw, entry)

    def _write(self, mailbox: Entry, found: list[tuple[Entry, bytes]]) -> list[Entry]:
        last = self._messages[-1] if self._messages else None
        if last and last.mailbox_id != mailbox.mailbox_id:
            last = None
        with open(self.folder / mailbox.file, "ab", opener=private.opener) as file:
            return _append(file, mailbox, last, found)

    def _remove(self, place: Path) -> None:
        place.unlink(missing_ok=True)


def _append(
    file: BinaryIO, mailbox: Entry, last: Entry | None, found: Iterable[tuple[Entry, bytes]]
) -> list[Entry]:
    """Append messages to an mbox file, sync the file, and return their index entries.

    `last` is the entry of the message that currently ends the file, or None if the file is empty.
    """
    end_bytes, number = (last.end_bytes, last.number) if last else (0, 0)
    entries = []
    for entry, raw in found:
        text = mailfiles.without_old_flags(raw, entry.keywords, entry.deleted)
        end_bytes += file.write(mailfiles.mbox_message(text, entry.internal_time_ms, _flags(entry)))
        number += 1
        entries.append(replace(entry, file=mailbox.file, number=number, end_bytes=end_bytes))
    file.flush()
    os.fsync(file.fileno())
    return entries


def _flags(entry: Entry) -> bytes:
    """Return the header lines with the flags of a message in an mbox file.

    An entry without an account comes from version 0.3.0 or earlier, which wrote no flags.
    """
    return mailfiles.mbox_flags(entry.keywords, entry.deleted) if entry.account else b""


def _is_whole(path: Path, begins: Iterable[int], end_bytes: int) -> bool:
    """Return whether an mbox file has the expected size and a "From " line at each offset.

    This is false after an interrupted export, or if another program changed the file.
    """
    if not path.is_file() or path.stat().st_size != end_bytes:
        return False
    with path.open("rb", buffering=0) as file:
        return all(file.seek(begin) == begin and file.read(5) == b"From " for begin in begins)


class ThunderbirdTarget(MboxTarget):
    """An mbox export in Thunderbird's layout, where the children of "Work" are in "Work.sbd"."""

    index_name = HIDDEN_INDEX_NAME

    def _is_name(self, file: str) -> bool:
        return True

    def _place(self, mailbox: tuple[str, ...]) -> str:
        *above, last = map(mailfiles.thunderbird_name, mailbox)
        return "/".join([*(f"{name}.sbd" for name in above), last])

    def _remove(self, place: Path) -> None:
        """Remove an mbox file, Thunderbird's .msf summary of it, and parents that become empty."""
        super()._remove(place)
        place.with_name(f"{place.name}.msf").unlink(missing_ok=True)
        while place.parent != self.folder and not any(place.parent.iterdir()):
            place = place.parent
            place.rmdir()
