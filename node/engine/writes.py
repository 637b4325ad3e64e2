"""Carries out writes: appends, applied entries, compaction, snapshots. Pure.

Each is checked first: a write that would break the log or the state raises InvalidWriteError.

A body that the state machine removed stays while its entry is in this replica's log, which is sent
to peers and verified with its bodies. Until the log is compacted past it a row beside the state
remembers it. The row is the engine's own: no effect names it, and it goes along with a snapshot.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, assert_never

from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    CompactLog,
    Delete,
    DeleteBody,
    DeleteRange,
    Effect,
    EndAmnesia,
    InstallSnapshot,
    Put,
    Rows,
    SaveHardState,
    Succeed,
    TruncateLog,
    Write,
)
from mailraft.node.engine import keys, records
from mailraft.node.engine.backend import Backend, Batch
from mailraft.node.engine.errors import InvalidWriteError
from mailraft.node.engine.files.checksum import chain_digest
from mailraft.node.engine.generations import Generations
from mailraft.node.engine.groups import GroupState
from mailraft.node.engine.records import AppliedPosition

# Replicas are never all at one index. What they compare are the digests of the applied indexes that
# MARK_EVERY divides: the same ones everywhere. So many are kept, 1,024 entries' worth.
MARK_EVERY: Final = 32
MARKS_MAX: Final = 32


def carry_out(
    backend: Backend, generations: Generations, batch: Batch, state: GroupState, write: Write
) -> None:
    """Changes the group, and adds its rows to the batch. Raises InvalidWriteError."""
    match write:
        case AppendEntries():
            _append(batch, state, write)
        case TruncateLog():
            _truncate(batch, state, write)
        case SaveHardState():
            _save(batch, state, write)
        case ApplyWrite():
            _apply(batch, state, write)
        case CompactLog():
            failpoints.hit("compaction.before")
            _compact(backend, batch, state, write)
        case InstallSnapshot():
            failpoints.hit("snapshot.before_flip")
            _install(state, write, generations.applied(write.group, write.generation))
            _forget_log(backend, batch, state)
        case EndAmnesia():
            state.birth = replace(state.birth, amnesic=False, lost=False)
            put_group(batch, state)
        case Succeed():
            _succeed(state, write)
            _forget_log(backend, batch, state)
            _put_applied(batch, state)
        case _:
            assert_never(write)


def put_group(batch: Batch, state: GroupState) -> None:
    batch.put(keys.META, keys.group_record(state.group), records.encode_group(state.birth))


def _append(batch: Batch, state: GroupState, write: AppendEntries) -> None:
    """Entries join the log without a gap and without covering what is there."""
    group, generation = state.group, state.birth.generation
    for entry in write.entries:
        if entry.index != state.last_index + 1:
            raise _invalid(state, f"appends entry {entry.index} behind {state.last_index}")
        state.last_index = entry.index
        batch.put(keys.LOG, keys.log_entry(group, entry.index), records.encode_entry(entry))
        places = [keys.body(group, generation, entry.index, n) for n in range(len(entry.bodies))]
        batch.put_all(keys.BODY, places, entry.bodies)


def _truncate(batch: Batch, state: GroupState, write: TruncateLog) -> None:
    """Up to the end of the group, whatever is there. Later puts of the same batch survive. What was
    applied, or lies at or below the base, was committed: it never goes.
    """
    floor = max(state.applied.index, state.birth.base.index)
    if write.from_index <= floor:
        raise _invalid(state, f"truncates from {write.from_index}, but {floor} is committed")
    state.last_index = min(state.last_index, write.from_index - 1)
    group, generation = state.group, state.birth.generation
    batch.delete_range(
        keys.LOG, keys.log_entry(group, write.from_index), keys.log_entry(group, keys.INDEX_END)
    )
    batch.delete_range(
        keys.BODY,
        keys.body(group, generation, write.from_index),
        keys.body(group, generation, keys.INDEX_END),
    )


def _save(batch: Batch, state: GroupState, write: SaveHardState) -> None:
    """Raft 5.1 and 5.2: terms never fall, and a vote is given once a term."""
    old, new = state.hard_state, write.hard_state
    if new.term < old.term:
        raise _invalid(state, f"lowers the term from {old.term} to {new.term}")
    if new.term == old.term and old.voted_for not in {0, new.voted_for}:
        raise _invalid(
            state, f"changes its vote in term {new.term} from {old.voted_for} to {new.voted_for}"
        )
    state.hard_state = new
    batch.put(keys.META, keys.hard_state(state.group), records.encode_hard_state(new))


def _apply(batch: Batch, state: GroupState, write: ApplyWrite) -> None:
    """An entry is applied once, in order. Entries that change nothing may be left out."""
    if write.index <= state.applied.index:
        raise _invalid(state, f"applies entry {write.index} after {state.applied.index}")
    digest = chain_digest(state.applied.digest, write.effects)
    state.applied = AppliedPosition(write.index, write.term, digest)
    if not write.index % MARK_EVERY:
        state.marks = (*state.marks, state.applied)[-MARKS_MAX:]
    effects, prefix = write.effects, state.state_prefix
    if isinstance(effects, Rows):
        values = effects.put.values()  # tidy: a plain dict
        batch.put_all(keys.STATE, [prefix + key for key in effects.put], values)
        for key in effects.deleted:
            batch.delete(keys.STATE, prefix + key)
    else:
        _write_effects(batch, state, effects)
    _put_applied(batch, state)  # last, so that no effect can cover it


def _write_effects(batch: Batch, state: GroupState, effects: tuple[Effect, ...]) -> None:
    prefix = state.state_prefix
    for effect in effects:
        if type(effect) is Put:  # nearly all of them
            batch.put(keys.STATE, prefix + effect.key, effect.value)
            continue
        match effect:
            case Put():
                raise AssertionError("no class is below Put")
            case Delete(key):
                batch.delete(keys.STATE, prefix + key)
            case DeleteRange(start, end):
                batch.delete_range(keys.STATE, prefix + start, prefix + end)
            case DeleteBody(index, ordinal) if index <= state.birth.base.index:
                batch.delete(keys.BODY, _body(state, index, ordinal))
            case DeleteBody(index, ordinal):
                batch.put(keys.STATE, prefix + keys.dead_body(index, ordinal), b"")
            case _:
                assert_never(effect)


def _compact(backend: Backend, batch: Batch, state: GroupState, write: CompactLog) -> None:
    """Only what was applied may leave the log; its start never moves back."""
    first, last, applied = state.birth.base.index, write.base.index, state.applied.index
    if not first <= last <= applied:
        raise _invalid(
            state, f"compacts to {last}: its log begins at {first}, {applied} is applied"
        )
    state.birth = replace(state.birth, base=write.base)
    batch.delete_range(
        keys.LOG, keys.log_entry(state.group, first), keys.log_entry(state.group, last + 1)
    )
    put_group(batch, state)
    _drop_dead_bodies(backend, batch, state)


def _install(state: GroupState, write: InstallSnapshot, found: AppliedPosition | None) -> None:
    """Go over to another generation, whose applied position is `found`.

    Only forward, but for a copy that an operator chose. What lies behind the snapshot in the log
    goes: consensus installs none whose last entry the log holds.
    """
    base = write.base
    if not state.birth.generation < write.generation <= state.birth.burnt_generation:
        raise _invalid(state, f"installs generation {write.generation}, which was never begun")
    if base.index <= state.applied.index and not write.anew:
        raise _invalid(state, f"installs a snapshot of {base.index} over {state.applied.index}")
    if found != AppliedPosition(base.index, base.term, write.digest):
        raise _invalid(state, f"generation {write.generation} holds {found}, not {base}")
    diverged = state.birth.diverged and not write.anew
    state.birth = replace(state.birth, base=base, generation=write.generation, diverged=diverged)
    state.last_index = base.index
    state.applied, state.marks = found, ()


def _succeed(state: GroupState, write: Succeed) -> None:
    """Entries that change nothing are not counted as applied, so `applied` may be behind."""
    base = write.base
    if base.index < state.last_index:
        raise _invalid(state, f"goes on behind {base.index}, within its log")
    state.birth = replace(state.birth, replica=write.replica, base=base, amnesic=False, lost=False)
    state.last_index = base.index
    state.applied, state.marks = AppliedPosition(base.index, base.term, state.applied.digest), ()


def _forget_log(backend: Backend, batch: Batch, state: GroupState) -> None:
    group = state.group
    batch.delete_range(keys.LOG, keys.log_entry(group, 0), keys.log_entry(group, keys.INDEX_END))
    put_group(batch, state)
    _drop_dead_bodies(backend, batch, state)


def _drop_dead_bodies(backend: Backend, batch: Batch, state: GroupState) -> None:
    """Delete removed bodies whose entries have left the log."""
    prefix = state.state_prefix
    start, end = keys.dead_body(0), keys.dead_body(state.birth.base.index + 1)
    for key, _ in backend.scan(keys.STATE, prefix + start, prefix + end):
        batch.delete(keys.BODY, _body(state, *keys.dead_body_of(key)))
        batch.delete(keys.STATE, key)


def _body(state: GroupState, index: int, ordinal: int) -> bytes:
    return keys.body(state.group, state.birth.generation, index, ordinal)


def _put_applied(batch: Batch, state: GroupState) -> None:
    record = records.encode_applied(state.applied)
    batch.put(keys.STATE, state.state_prefix + keys.SHARD_RECORD, record)


def _invalid(state: GroupState, what: str) -> InvalidWriteError:
    return InvalidWriteError(f"group {state.group}: {what}")
