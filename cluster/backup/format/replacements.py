"""The records of the body chunks that a compaction has replaced with smaller ones.

A record leads a restore that began before the compaction to the new chunk, and lets the next prune
finish an interrupted compaction. No other restore needs it. Releases up to 1.0.0 ignore it.
"""

from __future__ import annotations

import json
import secrets
from dataclasses import asdict, dataclass, replace
from functools import partial

from mailraft.cluster.backup.concurrency import read_ahead
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError, seal, unseal
from mailraft.cluster.backup.format.manifest import BackupChunk
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError

_PREFIX = "replaced/"


@dataclass(frozen=True, slots=True)
class ChunkReplacement:
    """The record that one chunk takes the place of another."""

    old: str  # The name of the replaced chunk.
    new: BackupChunk  # If this has no rows, it has no file either.
    time_ms: int
    backup_tags: tuple[str, ...]  # The result of `compute_tag` for each backup of the old chunk.

    def substitute(self, chunk: BackupChunk) -> BackupChunk:
        """Return the new chunk with the range of log entries that a manifest gives the old one."""
        return replace(self.new, first_index=chunk.first_index, last_index=chunk.last_index)


def write_replacement(store: BackupStore, replacement: ChunkReplacement) -> str:
    """Store a record and return its name, which is random so that no delayed write can hit it."""
    name = _format_prefix(replacement.old) + secrets.token_hex(8)
    data = json.dumps(asdict(replacement)).encode()
    store.put(name, seal(BackupFileKind.REPLACEMENT, data))
    return name


def load_replacements(store: BackupStore, old: str = "") -> dict[str, ChunkReplacement | None]:
    """Return the records of one chunk, or of all chunks, by name. An unreadable record is None."""
    names = [name for name, _ in store.list(_format_prefix(old) if old else _PREFIX)]
    return dict(zip(names, read_ahead(store, partial(_read, store), names), strict=True))


def parse_replaced_chunk(record_name: str) -> str:
    """Return the name of the chunk that a record concerns, without reading the record."""
    return "chunks/" + record_name.removeprefix(_PREFIX).rpartition(".")[0]


def _format_prefix(chunk_name: str) -> str:
    return f"{_PREFIX}{chunk_name.removeprefix('chunks/')}."


def _read(store: BackupStore, name: str) -> ChunkReplacement | None:
    try:
        fields = json.loads(unseal(BackupFileKind.REPLACEMENT, name, store.get(name)))
    except DamagedBackupError, NotStoredError:
        return None
    new = BackupChunk(**fields["new"])
    return ChunkReplacement(fields["old"], new, fields["time_ms"], tuple(fields["backup_tags"]))
