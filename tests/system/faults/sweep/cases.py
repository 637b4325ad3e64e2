"""The cases of the damage sweep, and the reasons for which some combinations are left out."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from itertools import product
from random import Random


class FileKind(StrEnum):
    BLOB = "blob"
    META_TABLE = "meta-table"
    LOG_TABLE = "log-table"
    BODY_TABLE = "body-table"
    STATE_TABLE = "state-table"
    WAL = "wal"
    MANIFEST = "manifest"
    CURRENT = "current"
    WATERMARK = "watermark"
    MAP = "map"
    TABLE_PARITY = "table-parity"
    MANIFEST_PARITY = "manifest-parity"
    OPTIONS = "options"
    SEARCH_INDEX = "search-index"
    OTHERS = "others"  # All remaining files of the data directory are damaged at once.

    @property
    def is_optional(self) -> bool:
        """Whether a node must work without the file, and need not notice its damage at once."""
        kinds = (FileKind.OPTIONS, FileKind.SEARCH_INDEX, FileKind.OTHERS)
        return self in kinds or self.endswith("-parity")

    @property
    def family(self) -> str:
        """The column family of a table, or "" for another kind of file."""
        return self.removesuffix("-table") if self.endswith("-table") else ""


class DamageKind(StrEnum):
    FLIP = "flip"
    TRUNCATION = "truncation"
    READ_ERROR = "read-error"
    BAD_SECTOR = "bad-sector"  # One sector stays unreadable until it is overwritten.
    DELETION = "deletion"
    BEYOND_PARITY = "beyond-parity"  # A bit is flipped in a table whose parity file is deleted.
    LOST_BODIES = "lost-bodies"  # The same bodies are overwritten on every node.


class Topology(StrEnum):
    ALL_UP = "all-up"
    ONE_DOWN = "one-down"
    WITNESS = "witness"


class NodeCondition(StrEnum):
    """The condition of a node at the moment at which its file is damaged."""

    RUNNING = "running"
    STOPPED = "stopped"
    KILLED = "killed"


@dataclass(frozen=True, slots=True)
class SweepCase:
    file: FileKind
    damage: DamageKind
    damaged_nodes: int
    topology: Topology
    condition: NodeCondition

    def __str__(self) -> str:
        return f"{self.file}/{self.damage}/{self.damaged_nodes}/{self.topology}/{self.condition}"

    @property
    def needs_operator(self) -> bool:
        """Whether a majority loses its newest writes, so that none knows what was acknowledged.

        A flipped bit loses none, because a node corrects it with the checksum of its record.
        """
        return (
            self.file is FileKind.WAL
            and self.damage is DamageKind.TRUNCATION
            and self.condition is NodeCondition.KILLED
            and self.damaged_nodes > 1
        )

    @property
    def loses_mail(self) -> bool:
        """Whether the case can lose mail, after which its cluster is of no use to another case."""
        return self.needs_operator or self.damage is DamageKind.LOST_BODIES

    @property
    def spares_witness(self) -> bool:
        """Whether only full nodes are damaged, because a witness keeps no bodies for long."""
        return self.file in (FileKind.BLOB, FileKind.BODY_TABLE)


def list_cases(seed: int) -> list[SweepCase]:
    """Return all cases. The seed chooses their order and the condition of the damaged nodes."""
    rng = Random(seed)
    cases = [*_list_combinations(rng), *_list_parity_cases(rng), *_list_loss_cases()]
    cases += _list_lasting_cases()
    # Each case reads all mail of its cluster. The cases that end a cluster are therefore spread
    # evenly, which keeps the clusters small.
    positions = {}
    for loses_mail in (False, True):
        group = [each for each in cases if each.loses_mail == loses_mail]
        rng.shuffle(group)
        positions |= {each: (index + 0.5) / len(group) for index, each in enumerate(group)}
    return sorted(cases, key=positions.__getitem__)


def _list_combinations(rng: Random) -> Iterator[SweepCase]:
    damages = (DamageKind.FLIP, DamageKind.TRUNCATION, DamageKind.READ_ERROR)
    kinds = [each for each in FileKind if not each.is_optional]
    for file, damage, count, topology in product(kinds, damages, (1, 2, 3), Topology):
        for condition in _choose_conditions(file, damage, rng):
            case = SweepCase(file, damage, count, topology, condition)
            if _is_meaningful(case):
                yield case


def _choose_conditions(file: FileKind, damage: DamageKind, rng: Random) -> list[NodeCondition]:
    if file is not FileKind.WAL:
        return rng.choices(list(NodeCondition), weights=(2, 1, 1))
    # A clean stop leaves no records in the write-ahead log.
    conditions = [NodeCondition.RUNNING, NodeCondition.KILLED]
    if damage is DamageKind.READ_ERROR:
        return [rng.choice(conditions)]
    # Every seed has both, because only a running node still has the logged writes in memory.
    return conditions


def _is_meaningful(case: SweepCase) -> bool:
    if case.damaged_nodes < 3:
        return True
    if case.topology is Topology.WITNESS:
        return not case.spares_witness
    # The third node would be the one that is down, which reads nothing.
    return not (case.topology is Topology.ONE_DOWN and case.damage is DamageKind.READ_ERROR)


def _list_parity_cases(rng: Random) -> Iterator[SweepCase]:
    """Yield the cases in which replicas must be rebuilt. One full replica always stays intact."""
    tables = [each for each in FileKind if each.family]
    combinations = [
        *product(tables, [1], Topology),
        (FileKind.STATE_TABLE, 2, Topology.ALL_UP),
        (FileKind.BODY_TABLE, 2, Topology.ALL_UP),
    ]
    for file, count, topology in combinations:
        [condition] = _choose_conditions(file, DamageKind.BEYOND_PARITY, rng)
        yield SweepCase(file, DamageKind.BEYOND_PARITY, count, topology, condition)


def _list_lasting_cases() -> Iterator[SweepCase]:
    """Yield the bad sectors and deletions. A node meets a bad sector at its start or later."""
    for file in FileKind:
        down = NodeCondition.KILLED if file is FileKind.WAL else NodeCondition.STOPPED
        yield SweepCase(file, DamageKind.BAD_SECTOR, 1, Topology.ALL_UP, down)
        yield SweepCase(file, DamageKind.BAD_SECTOR, 1, Topology.ALL_UP, NodeCondition.RUNNING)
        yield SweepCase(file, DamageKind.DELETION, 1, Topology.ALL_UP, NodeCondition.RUNNING)


def _list_loss_cases() -> Iterator[SweepCase]:
    for topology in Topology:
        count = 2 if topology is Topology.WITNESS else 3
        # A running node may have an intact copy in its cache, and a killed one in its log.
        yield SweepCase(
            FileKind.BLOB, DamageKind.LOST_BODIES, count, topology, NodeCondition.STOPPED
        )
