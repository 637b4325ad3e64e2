"""How far a stored copy of a replica reaches, for a choice among damaged copies. Pure."""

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
    """`last_term`, `last_index`: the end of what can be read; `damage`: why there is no more."""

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
    """Proves every entry above what was applied: below, the state counts. Raises CorruptionError
    where not even the applied position can be read.
    """
    index, term, damage = state.applied.index, state.applied.term, ""
    at_once = READ_BYTES
    while index < state.last_index and not damage:
        try:
            last = log.entries(index + 1, state.last_index, at_once)[-1]
            index, term = last.index, last.term
        except LogCorruptError as error:
            # One by one up to the damaged one.
            at_once, damage = 0, str(error) if not at_once else ""
    if state.applied.index > state.last_index:
        damage = f"its log ends at {state.last_index}, before what was applied"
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
    """Of a log that is damaged in between, what it began with."""
    try:
        found = configurations_in(backend, state)
    except (LogCorruptError, CorruptionError):
        found = ()
    return found[-1][1] if found else state.birth.base.configuration
