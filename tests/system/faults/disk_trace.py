"""Simulates a power failure on a node's data directory from an strace transcript.

`strace -f -y` shows every write, sync, rename, link and unlink. Data is durable only if it was
written before a successful sync of its file began. A file name is durable once its directory has
been synced. `PowerCut.cut` discards everything else:

- Bytes beyond the synced length are truncated.
- A range that was overwritten and not synced is filled with zeros.
- A file whose name was never synced is deleted.

Renames and deletions are not undone, because the earlier contents are not available. Writes through
mmap or copy_file_range would be invisible, but nodes use neither for data that must survive. A file
whose creation was not traced fails the simulation.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

CALLS = (
    "openat,write,pwrite64,writev,pwritev,fsync,fdatasync,ftruncate,"
    "rename,renameat,renameat2,unlink,unlinkat,link,linkat"
)
_LINE = re.compile(r"(?P<thread>\d+) +(?P<text>.*)")
_RESUMED = re.compile(r"<\.\.\. \w+ resumed> ?(?P<rest>.*)")
_CALL = re.compile(r"(?P<name>\w+)\((?P<arguments>.*)\) += (?P<result>\d+)(?:<(?P<opened>.*)>)?")
_BEGUN = re.compile(r"f(?:data)?sync\(\d+<(?P<path>.*?)>")
_CREATE = re.compile(r'openat\(.*"(?P<path>[^"]*)", [\w|]*O_CREAT')
_FD = re.compile(r"\d+<(?P<path>.*?)>, (?P<rest>.*)")
_PATH = re.compile(r'"(?P<path>[^"]*)"')
_UNFINISHED = " <unfinished ...>"
# These are RocksDB's info log and lock file, whose contents are never read.
_UNREAD = re.compile(r"LOG(\.old\..*)?|LOCK")


@dataclass(eq=False, slots=True)
class TracedFile:
    """The durability state of one traced file.

    `written` and `synced` are byte offsets. `torn` lists the ranges below `synced` that have been
    overwritten since the last sync.
    """

    written: int = 0
    synced: int = 0
    named: bool = False  # The directory entry is durable.
    torn: list[tuple[int, int]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class DiscardedWrites:
    """The number of unsynced bytes, torn ranges and files that a power failure discarded."""

    bytes: int = 0
    torn: int = 0
    files: int = 0

    def __add__(self, other: DiscardedWrites) -> DiscardedWrites:
        return DiscardedWrites(
            self.bytes + other.bytes, self.torn + other.torn, self.files + other.files
        )


class PowerCut:
    """A simulated power failure for one data directory.

    Create the object before the node starts, because it treats the existing files as durable. Then
    pass the strace transcript to `follow` and call `cut`.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory.resolve()
        self._files = {
            path: TracedFile(size, size, named=True)
            for path in _files_in(self._directory)
            for size in [path.stat().st_size]
        }
        self._unfinished: dict[str, tuple[str, Callable[[], None]]] = {}  # keyed by thread

    def follow(self, lines: Iterable[str]) -> None:
        """Process the lines of an strace transcript in order."""
        for line in lines:
            matched = _LINE.fullmatch(line.rstrip("\n"))
            if matched is None:
                continue
            thread, text = matched["thread"], matched["text"]
            resumed = _RESUMED.fullmatch(text)
            if resumed is not None:
                first_part, mark_durable = self._unfinished.pop(thread, ("", _nothing))
                self._handle_call(first_part + resumed["rest"], mark_durable)
            elif text.endswith(_UNFINISHED):
                first_part = text.removesuffix(_UNFINISHED)
                self._unfinished[thread] = first_part, self._sync_begins(first_part)
            else:
                self._handle_call(text, self._sync_begins(text))

    def cut(self) -> DiscardedWrites:
        """Discard all data that was not durable from the directory.

        The node must not be running.
        """
        for text, _ in self._unfinished.values():
            self._handle_interrupted(text)
        dropped = DiscardedWrites()
        for path in _files_in(self._directory):
            file = self._files.get(path)
            assert file is not None, f"the creation of {path} was not traced"
            size = path.stat().st_size
            # The search index always has unsynced data, so counting it would prove nothing.
            counted = not _UNREAD.fullmatch(path.name) and path.parent.name != "search-index"
            if not file.named:
                path.unlink()
                dropped += DiscardedWrites(bytes=size * counted, files=int(counted))
                continue
            kept = min(size, file.synced)
            os.truncate(path, kept)
            with path.open("r+b") as torn:
                for start, end in file.torn:
                    torn.seek(start)
                    torn.write(bytes(max(0, min(end, kept) - start)))
            dropped += DiscardedWrites((size - kept) * counted, len(file.torn))
        return dropped

    # ---- transcript processing -------------------------------------------------------------------

    def _sync_begins(self, text: str) -> Callable[[], None]:
        """Return a callback that marks as durable what the sync starting on this line covers."""
        matched = _BEGUN.match(text)
        if matched is None:
            return _nothing
        path = Path(matched["path"])
        inside = [file for name, file in self._files.items() if name.parent == path]
        file = self._files.get(path)
        if file is None:
            return partial(_mark_named, inside)
        written, torn = file.written, list(file.torn)

        def mark_durable() -> None:
            file.synced = max(file.synced, min(written, file.written))
            file.torn = [span for span in file.torn if span not in torn]

        return mark_durable

    def _handle_call(self, text: str, mark_durable: Callable[[], None]) -> None:
        call = _CALL.match(text)
        if call is None:  # The call failed or was interrupted by the kill.
            if text.endswith("= ?"):
                self._handle_interrupted(text)
            return
        name, arguments, result = call["name"], call["arguments"], int(call["result"])
        if name in {"fsync", "fdatasync"}:
            mark_durable()
        elif name == "openat":
            if "O_CREAT" in arguments and call["opened"]:
                self._handle_open(Path(call["opened"]), truncated="O_TRUNC" in arguments)
        elif name.startswith(("rename", "unlink", "link")):
            self._handle_name_change(name, [Path(each) for each in _PATH.findall(arguments)])
        else:
            self._handle_write(name, arguments, result)

    def _handle_interrupted(self, text: str) -> None:
        """Record the file that a call may have created before the kill hid its result."""
        if matched := _CREATE.match(text):
            self._handle_open(Path(matched["path"]), truncated=False)

    def _handle_open(self, path: Path, *, truncated: bool) -> None:
        if not path.is_relative_to(self._directory):
            return
        file = self._files.setdefault(path, TracedFile())
        if truncated:
            file.written = file.synced = 0
            file.torn.clear()

    def _handle_name_change(self, call: str, paths: list[Path]) -> None:
        source = paths[0]
        if not source.is_absolute() or not source.is_relative_to(self._directory):
            return
        if call.startswith("link"):
            # A hard link shares the data, but the new name is not durable yet.
            file = self._files[source]
            self._files[paths[1]] = TracedFile(file.written, file.synced)
            return
        file = self._files.pop(source, TracedFile())
        if call.startswith("rename"):
            # An existing target name survives whether or not the rename is durable.
            file.named |= paths[1] in self._files
            self._files[paths[1]] = file

    def _handle_write(self, call: str, arguments: str, count: int) -> None:
        matched = _FD.match(arguments)
        file = self._files.get(Path(matched["path"])) if matched is not None else None
        if file is None or matched is None:
            return
        if call == "ftruncate":
            file.written = int(matched["rest"])
            file.synced = min(file.synced, file.written)
            return
        start = file.written
        if call.startswith("pwrite"):
            start = int(matched["rest"].rpartition(", ")[2])
        if start < file.synced:
            file.torn.append((start, min(start + count, file.synced)))
        file.written = max(file.written, start + count)


def _files_in(directory: Path) -> list[Path]:
    return sorted(path for path in directory.rglob("*") if path.is_file())


def _mark_named(files: list[TracedFile]) -> None:
    for file in files:
        file.named = True


def _nothing() -> None:
    """Do nothing. This is the callback for system calls that are not syncs."""
