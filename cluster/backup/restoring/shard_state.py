"""The interface through which a restore reads a shard, from a backup or from a kept copy."""

from __future__ import annotations

import abc
from collections.abc import Collection

from mailraft.cluster.backup.format.manifest import BackupChunk
from mailraft.cluster.backup.restoring.partial_base import PartialBase
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.splits import ownership
from mailraft.wire.slots import compute_slot

# The description of a message ends with this if its backup states that it lacks the body.
OMITTED = "the backup omits its body, and no other file of the store has it"


class ShardState(abc.ABC):
    """The rows and the bodies of a shard at one point of its log."""

    def __init__(
        self,
        group: int,
        assigned: Collection[int] = ownership.ALL_SLOTS,
        partial: PartialBase | None = None,
    ) -> None:
        self.group = group
        # After a forced recovery, the state may claim slots that the backup assigns to a child.
        self.assigned = assigned
        self.partial = partial  # This is None unless a base backup is loaded on demand.
        self.notes: list[str] = []  # These name the damaged files that were skipped.
        # This describes each damaged chunk of bodies that was to be loaded.
        self.lost_bodies: dict[BackupChunk, str] = partial.lost_bodies if partial else {}
        self.omitted: frozenset[tuple[int, int]] = frozenset()  # The base backup omits these.
        self.unreadable: list[str] = []  # The wanted messages whose bodies are lost.
        self.shortfall: ClusterError | None = None  # Why this is not the requested state.

    @property
    @abc.abstractmethod
    def view(self) -> View:
        """The rows of the shard."""

    @property
    @abc.abstractmethod
    def history(self) -> int:
        """The number of forced recoveries that precede this state."""

    @abc.abstractmethod
    def body(self, index: int, ordinal: int) -> bytes | None:
        """Return a stored body in its compressed form, or None if it is missing."""

    @property
    def clock_ms(self) -> int:
        """The highest timestamp of any command that has been applied."""
        row = self.view.get(keys.SHARD_CLOCK) or b""
        return record_pb2.ClockRecord.FromString(row).clock_ms

    @property
    def may_lack_bodies(self) -> bool:
        """Whether a dry run has to read the bodies, to find those that cannot be restored."""
        return bool(self.unreadable)

    def describe_missing_body(self, index: int, ordinal: int) -> str:
        """Return why `body` has returned None."""
        if (index, ordinal) in self.omitted:
            return OMITTED
        for chunk, problem in self.lost_bodies.items():
            if chunk.first_index <= index <= chunk.last_index:
                return problem
        return f"body {index}-{ordinal} is missing"

    def collect_slots(self) -> set[int]:
        """Return the slots that the shard owns in its current state."""
        stored = ownership.read_slots(self.view)
        return {each for each in self.assigned if each in stored}

    def owns(self, name: str) -> bool:
        """Return False if the rows of an account or an alias are stale copies from a split."""
        slot = compute_slot(name)
        return slot in self.assigned and slot in ownership.read_slots(self.view)
