"""Chooses the places to damage by reading the files of a node, and damages them."""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from tests.system.faults.damage import flip_bit
from tests.system.faults.sweep.cases import DamageKind, FileKind, SweepCase
from tests.system.faults.sweep.mail import BODY_BYTES, find_markers

from mailraft.node.common.interfaces import MAP_FILE
from mailraft.node.engine.files import parity
from mailraft.node.engine.log_blocks import BLOCK_BYTES

_PATTERNS = {
    FileKind.BLOB: "db/*.blob",
    FileKind.WAL: "db/*.log",
    FileKind.MANIFEST: "db/MANIFEST-*",
    FileKind.CURRENT: "db/CURRENT",
    FileKind.WATERMARK: "watermark",
    FileKind.MAP: MAP_FILE,
    FileKind.OPTIONS: "db/OPTIONS-*",
    FileKind.SEARCH_INDEX: "search-index/*.sqlite",
}
_PROTECTED = {
    FileKind.TABLE_PARITY: FileKind.STATE_TABLE,
    FileKind.MANIFEST_PARITY: FileKind.MANIFEST,
}
_TABLE_MAGIC = (0x88E241B785F4CFF7).to_bytes(8, "little")
_BLOB_MAGIC = (2395959).to_bytes(4, "little")
_BLOB_FOOTER_BYTES = 32
# The key of this table property shares its prefix with the previous key, and is stored without it.
_FAMILY_PROPERTY = re.compile(rb"column\.family\.id.{1,12}?name(meta|log|body|state)", re.DOTALL)
_LOG_RECORD = struct.Struct("<IHB")
_LAST_FRAGMENTS = (1, 4)  # These types of record end a write batch.
_WATERMARK_SLOTS = (0, 512)
_WATERMARK_FIELD_BYTES = 24
# A table begins with a data block, and no block is shorter than this.
_FIRST_BLOCK_BYTES = 16
# The last writes may be newer than the watermark. No node could notice that it has lost only those.
_WAL_SHARE_MAX = 0.5
_OVERWRITTEN_BYTES = 32
EMPTY_FILE_PROBABILITY = 0.2
LOST_MESSAGES = 2


@dataclass(slots=True)
class DamageSite:
    """One place in one file. `messages` has the numbers of the bodies that damage there hits."""

    node: int
    path: Path
    offset: int
    messages: frozenset[int] = frozenset()
    _damaged_content: bytes = field(default=b"", init=False)
    _is_truncated: bool = field(default=False, init=False)

    def __str__(self) -> str:
        return f"n{self.node}:{self.path.name}@{self.offset}"

    def flip(self, bit: int) -> None:
        flip_bit(self.path, (self.offset + 0.5) / self.path.stat().st_size, bit)
        self._damaged_content = _read(self.path)

    def overwrite(self) -> None:
        """Destroy more than the checksum of a record could correct."""
        with self.path.open("r+b") as file:
            file.seek(self.offset)
            file.write(bytes(_OVERWRITTEN_BYTES))
        self._damaged_content = _read(self.path)

    def delete_parity(self) -> None:
        parity.locate(self.path).unlink(missing_ok=True)

    def truncate(self) -> None:
        self._damaged_content = _read(self.path)[: self.offset]
        self._is_truncated = True
        os.truncate(self.path, self.offset)

    def is_still_damaged(self) -> bool:
        """Return whether the file has been neither restored, replaced nor deleted."""
        try:
            content = self.path.read_bytes()
        except FileNotFoundError:
            return False
        if not content.startswith(self._damaged_content):
            return False
        # A process that continues to write to a truncated file leaves a hole in it.
        return not (self._is_truncated and any(content[self.offset : self.offset + 64]))


def list_files(directory: Path, kind: FileKind) -> list[Path]:
    """Return the complete files of one kind in a data directory."""
    if kind.family:
        tables = sorted(directory.glob("db/*.sst"))
        return [each for each in tables if _find_family(_read(each)) == kind.family]
    if kind in _PROTECTED:
        located = map(parity.locate, list_files(directory, _PROTECTED[kind]))
        return [each for each in located if each.exists()]
    if kind is FileKind.OTHERS:
        patterns = [*_PATTERNS.values(), "db/*.sst", f"db/{parity.PREFIX}*"]
        named = {each for pattern in patterns for each in directory.glob(pattern)}
        # A temporary file exists only until it is renamed.
        temporary = {*directory.rglob("*.new"), *directory.rglob(".*")}
        return sorted(filter(Path.is_file, set(directory.rglob("*")) - named - temporary))
    paths = sorted(directory.glob(_PATTERNS[kind]))
    if kind is FileKind.BLOB:
        return [each for each in paths if _read(each)[-_BLOB_FOOTER_BYTES:].startswith(_BLOB_MAGIC)]
    # Older logs and manifests may be obsolete.
    return [each for each in paths if _read(each)][-1:]


def choose_sites(
    case: SweepCase, directories: dict[int, Path], acknowledged: Collection[int], rng: Random
) -> list[DamageSite]:
    """Choose a different place on each node, or return [] if a node has no suitable file."""
    if case.damage is DamageKind.LOST_BODIES:
        return _choose_common_bodies(directories, acknowledged, rng)
    sites: list[DamageSite] = []
    for index, (node, directory) in enumerate(directories.items()):
        if case.file is FileKind.BLOB:
            found = _choose_in_blob_files(case, node, directory, sites, rng)
        else:
            # Each node is damaged in another section of its file.
            position = (index + rng.random()) / len(directories)
            found = _choose_in_file(case, node, directory, position, rng)
        if not found:
            return []
        sites += found
    return sites


def find_intact_messages(directory: Path, sites: Collection[DamageSite]) -> set[int]:
    """Return the numbers of messages that a node keeps if its log is cut at one of the sites."""
    offsets = {each.path: each.offset for each in sites}
    numbers = set()
    for path in [*directory.glob("db/*.blob"), *directory.glob("db/*.log")]:
        content = _read(path)
        if path.suffix == ".log":
            content = content[: _find_end_of_batches(content[: offsets.get(path)])]
        numbers |= {number for number, _ in find_markers(content)}
    return numbers


def _choose_in_file(
    case: SweepCase, node: int, directory: Path, position: float, rng: Random
) -> list[DamageSite]:
    paths = list_files(directory, case.file)
    if case.file.family:
        # Damage to a table that has no parity yet is the subject of the cases beyond parity.
        paths = [each for each in paths if parity.locate(each).exists()]
    if not paths:
        return []
    if case.file is FileKind.OTHERS:
        return [DamageSite(node, each, 0) for each in paths]
    path = rng.choice(paths)
    offset = int(position * len(_read(path)))
    if case.file is FileKind.WAL:
        offset = int(offset * _WAL_SHARE_MAX)
    elif case.file is FileKind.SEARCH_INDEX:
        offset = 0  # SQLite may never read another page.
    elif case.damage is DamageKind.BEYOND_PARITY:
        offset = int(position * _FIRST_BLOCK_BYTES)
    elif case.damage is DamageKind.TRUNCATION:
        offset = 0 if rng.random() < EMPTY_FILE_PROBABILITY else offset
    elif case.file is FileKind.WATERMARK:
        # The rest of the file is padding.
        offset = rng.choice(_WATERMARK_SLOTS) + int(position * _WATERMARK_FIELD_BYTES)
    return [DamageSite(node, path, offset)]


def _choose_in_blob_files(
    case: SweepCase, node: int, directory: Path, others: list[DamageSite], rng: Random
) -> list[DamageSite]:
    """Choose a place in a blob file such that no body is hit on two nodes."""
    taken = {number for each in others for number in each.messages}
    bodies = list(_list_bodies(node, directory))
    if case.damage is DamageKind.TRUNCATION:
        cuts = [cut for cut in _list_cuts(bodies) if taken.isdisjoint(cut.messages)]
        return [rng.choice(cuts)] if cuts else []
    free = [each for each in bodies if taken.isdisjoint(each.messages)]
    if not free:
        return []
    chosen = rng.choice(free)
    if case.damage in (DamageKind.READ_ERROR, DamageKind.BAD_SECTOR, DamageKind.DELETION):
        return [chosen]
    # An earlier repair may have left an obsolete copy, which looks the same as the current one.
    return [each for each in bodies if each.messages == chosen.messages]


def _choose_common_bodies(
    directories: dict[int, Path], acknowledged: Collection[int], rng: Random
) -> list[DamageSite]:
    """Choose all copies of a few bodies that every node has, and has only in blob files."""
    bodies = []
    candidates = set(acknowledged)
    for node, directory in directories.items():
        stored = list(_list_bodies(node, directory))
        bodies += stored
        candidates &= {number for each in stored for number in each.messages}
        # The tables of a snapshot contain their bodies, and parity would restore those.
        for table in directory.glob("db/*.sst"):
            candidates -= {number for number, _ in find_markers(_read(table))}
    if len(candidates) < LOST_MESSAGES:
        return []
    lost = set(rng.sample(sorted(candidates), LOST_MESSAGES))
    return [each for each in bodies if each.messages <= lost]


def _list_bodies(node: int, directory: Path) -> Iterator[DamageSite]:
    for path in list_files(directory, FileKind.BLOB):
        for number, offset in find_markers(_read(path)):
            yield DamageSite(node, path, offset + BODY_BYTES // 4, frozenset([number]))


def _list_cuts(bodies: list[DamageSite]) -> Iterator[DamageSite]:
    """Yield places in the second half of each blob file, with all bodies from there to its end."""
    for path in sorted({each.path for each in bodies}):
        stored = [each for each in bodies if each.path == path]
        messages = frozenset[int]()
        for body in reversed(stored[len(stored) // 2 :]):
            messages |= body.messages
            yield DamageSite(body.node, path, body.offset, messages)


def _find_family(table: bytes) -> str:
    """Return the column family of a table, or "" if the table is still being written."""
    if not table.endswith(_TABLE_MAGIC):
        return ""
    if found := _FAMILY_PROPERTY.search(table):
        return found[1].decode()
    # The tables of a snapshot do not name their column family, which is one of these two.
    return "body" if any(find_markers(table)) else "state"


def _find_end_of_batches(log: bytes) -> int:
    """Return the offset at which the last complete write batch of a write-ahead log ends."""
    end = 0
    for block in range(0, len(log), BLOCK_BYTES):
        limit = min(block + BLOCK_BYTES, len(log))
        offset = block
        while offset + _LOG_RECORD.size <= limit:
            _, length, kind = _LOG_RECORD.unpack_from(log, offset)
            offset += _LOG_RECORD.size + length
            if offset <= limit and kind in _LAST_FRAGMENTS:
                end = offset
    return end


def _read(path: Path) -> bytes:
    with suppress(FileNotFoundError):  # A compaction may have deleted the file.
        return path.read_bytes()
    return b""
