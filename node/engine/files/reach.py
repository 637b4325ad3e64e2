"""Measures how much of a stored replica is readable, to choose among damaged copies."""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Configuration, LogCorruptError, ReplicaId
from mailraft.node.engine import keys
from mailraft.node.engine.backend import Backend
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.groups import GroupState
from mailraft.node.engine.log import GroupLog, configurations_in

READ_BYTES = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Reach:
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
    amnesic: bool
    lost: bool
    diverged: bool
    damage: str


def reach(backend: Backend, state: GroupState, log: GroupLog) -> Reach:
    """Verify the log entries above the applied index, and return how far the replica is intact.

    Entries up to the applied index are not checked, because the state covers them. Raises
    CorruptionError if the applied position itself cannot be read.
    """
    index, term, damage = state.applied.index, state.applied.term, ""
    at_once = READ_BYTES
    while index < state.last_index and not damage:
        try:
            last = log.entries(index + 1, state.last_index, at_once)[-1]
            index, term = last.index, last.term
        except LogCorruptError as error:
            # Retry one entry at a time to find the corrupt one.
            at_once, damage = 0, str(error) if not at_once else ""
    if state.applied.index > state.last_index:
        damage = f"the log ends at index {state.last_index}, before the applied index"
    clock = backend.get(keys.STATE, state.state_prefix + keys.SHARD_CLOCK)
    return Reach(
        replica=state.birth.replica,
        configuration=_newest(backend, state),
        term=state.hard_state.term,
        last_index=index,
        last_term=term,
        applied_index=state.applied.index,
        clock_ms=record_pb2.ClockRecord.FromString(clock).clock_ms if clock is not None else 0,
        amnesic=state.birth.amnesic,
        lost=state.birth.lost,
        diverged=state.birth.diverged,
        damage=damage,
    )


def _newest(backend: Backend, state: GroupState) -> Configuration:
    """Return the latest configuration in a log, or the one at its base if the log is corrupt."""
    try:
        found = configurations_in(backend, state)
    except (LogCorruptError, CorruptionError):
        found = ()
    return found[-1][1] if found else state.birth.base.configuration
