"""Records the tables that are damaged beyond repair, so that the next start knows them too.

A compaction that reads such a table would end the process after every start. The record is in the
database's directory, and leaves with it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from mailraft.common import file_status
from mailraft.node.common.interfaces import GroupId
from mailraft.node.engine import keys
from mailraft.node.engine.files import manifest, sectors
from mailraft.node.engine.files.watermark import sync_path

RECORD_FILE: Final = "lost-files"
LAST_GROUP: Final = 2**32 - 1


@dataclass(frozen=True, slots=True)
class LostFile:
    """A table or a manifest, and the groups that can have data in it. The fields are JSON keys."""

    name: str
    family: str = keys.META
    first_group: GroupId = 0
    last_group: GroupId = LAST_GROUP

    @classmethod
    def from_table(cls, name: str, family: str, first_key: bytes, last_key: bytes) -> LostFile:
        if family == keys.META:
            return cls(name)
        # The keys of the other column families begin with their group.
        [first_group] = keys.U32.unpack_from(first_key)
        [last_group] = keys.U32.unpack_from(last_key)
        return cls(name, family, first_group, last_group)

    @property
    def affects_store(self) -> bool:
        """Whether the store cannot be used without the file, because it describes all replicas."""
        return self.family == keys.META

    def affects(self, group: GroupId) -> bool:
        return self.first_group <= group <= self.last_group


def describe_tables(database: Path) -> dict[str, LostFile]:
    """Describe every table of a closed database by its name. Raises FileDamagedError or OSError."""
    path = manifest.find_current(database)
    if path is None or not file_status.exists(path):
        return {}
    contents = manifest.parse_manifest(path.read_bytes())
    tables = {}
    for each in contents.tables.values():  # tidy: a plain dict
        name = f"{each.number:06}.sst"
        family = contents.families[each.family_id]
        tables[name] = LostFile.from_table(name, family, each.first_key, each.last_key)
    return tables


def load(database: Path) -> list[LostFile]:
    """Return the recorded files. An unusable record is ignored, because reads find them again."""
    if sectors.is_unreadable(database / RECORD_FILE):
        return []
    try:
        return [LostFile(**each) for each in json.loads((database / RECORD_FILE).read_bytes())]
    except FileNotFoundError, ValueError, TypeError:
        return []


def save(database: Path, files: Iterable[LostFile]) -> None:
    """Durably replace the record. Raises OSError."""
    path = database / RECORD_FILE
    entries = [asdict(each) for each in files]
    if entries:
        temporary = path.with_suffix(".new")
        temporary.write_text(json.dumps(entries), encoding="ascii")
        sync_path(temporary)
        temporary.replace(path)
    else:
        path.unlink(missing_ok=True)
    sync_path(database)
