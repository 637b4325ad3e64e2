"""Counts the repairs in a data directory, which reveal a failing disk while no data is lost yet.

Repairs also happen before a node is assembled and while it exits. They are therefore recorded by
directory, and the totals are saved there. A new disk thus starts from zero.
"""

from __future__ import annotations

import json
import threading
from collections import Counter
from contextlib import suppress
from enum import StrEnum, auto
from pathlib import Path
from typing import Final

from mailraft.common import private_files

FILE_NAME: Final = "repairs.json"


class RepairKind(StrEnum):
    """The thing that was repaired. The values are metric labels, and JSON keys on disk."""

    BODY = auto()
    BLOB_FILE = auto()
    TABLE = auto()
    WAL = auto()
    MANIFEST = auto()
    PARITY = auto()
    INDEX = auto()
    OTHER_FILE = auto()
    REPLICA = auto()


_lock = threading.Lock()
_uncollected: dict[Path, Counter[RepairKind]] = {}


def count_repair(directory: Path, kind: RepairKind) -> None:
    """Record one repair in a data directory. Any thread may call this, and it does no I/O."""
    with _lock:
        _uncollected.setdefault(directory, Counter())[kind] += 1


class RepairCounts:
    """The number of repairs of each kind since a data directory was created."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._saved = dict.fromkeys(RepairKind, 0)
        with suppress(OSError, ValueError, TypeError, AttributeError):
            stored = json.loads((directory / FILE_NAME).read_bytes())
            self._saved = {kind: max(0, int(stored.get(kind, 0))) for kind in RepairKind}
        self._totals = Counter(self._saved)

    def read(self) -> dict[RepairKind, int]:
        with _lock:
            self._totals.update(_uncollected.pop(self._directory, {}))
            return dict(self._totals)

    @property
    def needs_saving(self) -> bool:
        return self.read() != self._saved

    def save(self) -> None:
        """Save the totals, which blocks on the disk. After a failure, `needs_saving` stays set."""
        totals = self.read()
        with suppress(OSError):
            private_files.replace(self._directory / FILE_NAME, json.dumps(totals).encode())
            self._saved = totals
