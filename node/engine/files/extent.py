"""Measures how much of a stored replica is readable, to choose among damaged copies."""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Configuration, LogCorruptError, ReplicaId
from mailraft.node.engine import keys
from mailraft.node.engine.backend import Backend
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.groups import GroupState
from mailraft.node.engine.log import GroupLog, read_configurations

READ_BYTES = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class ReplicaExtent:
    """Describes how much of a stored replica can be read.

    `last_term` and `last_index` identify the last readable log entry. `damage` explains why the log
    is not readable beyond it.
    """

    replica: ReplicaId
    configuration: Configuration
    term: int
    last_index: int
    last_term: int
    applied_index: int
    clock_ms: int
    rejoining: bool
    lost: bool
    diverged: bool
    damage: str


def measure_extent(backend: Backend, state: GroupState, log: GroupLog) -> ReplicaExtent:
    """Verify the log entries above the applied index, and return how far the replica is intact.

    Entries up to the applied index are not checked, because the state covers them. Raises
    CorruptionError if the applied position itself cannot be read.
    """
    index, term, damage = state.applied.index, state.applied.term, ""
    batch_bytes = READ_BYTES
    while index < state.last_index and not damage:
        try:
            last = log.entries(index + 1, state.last_index, batch_bytes)[-1]
            index, term = last.index, last.term
        except LogCorruptError as error:
            # Retry one entry at a time to find the corrupt one.
            batch_bytes, damage = 0, str(error) if not batch_bytes else ""
    if state.applied.index > state.last_index:
        damage = f"the log ends at index {state.last_index}, before the applied index"
    clock = backend.get(keys.STATE, state.state_prefix + keys.SHARD_CLOCK)
    return ReplicaExtent(
        replica=state.metadata.replica,
        configuration=_latest_configuration(backend, state),
        term=state.hard_state.term,
        last_index=index,
        last_term=term,
        applied_index=state.applied.index,
        clock_ms=record_pb2.ClockRecord.FromString(clock).clock_ms if clock is not None else 0,
        rejoining=state.metadata.rejoining,
        lost=state.metadata.lost,
        diverged=state.metadata.diverged,
        damage=damage,
    )


def _latest_configuration(backend: Backend, state: GroupState) -> Configuration:
    """Return the latest configuration in a log, or the one at its base if the log is corrupt."""
    try:
        configurations = read_configurations(backend, state)
    except LogCorruptError, CorruptionError:
        configurations = ()
    return configurations[-1][1] if configurations else state.metadata.base.configuration
