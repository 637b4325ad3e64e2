"""The steps of a split. The reply has the resulting state, which shows whether a step applied."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2, split_pb2
from mailraft.node.common.interfaces import CommitFork, Configuration, Put
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.errors import bad_field_error
from mailraft.node.mailstore.splits import ownership, pruning
from mailraft.node.mailstore.transaction import CommandContext


def apply(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Apply a SplitCommand. It must follow all other commands of its entry."""
    step, record = command.split, ownership.read_split(context.txn)
    is_copying = (record.phase, record.child) == (split_pb2.SPLIT_PHASE_COPYING, step.child)
    is_later = not record.phase and step.child > record.child
    # The child starts with the state after the entry, so nothing may follow a commit.
    match "" if context.txn.fork is not None else step.WhichOneof("step"):
        case "begin" if is_later:
            if not record.first_slot < step.begin.split_slot <= record.last_slot:
                raise bad_field_error("the split must leave at least one slot on each side")
            record.phase, record.child = split_pb2.SPLIT_PHASE_COPYING, step.child
            record.split_slot = step.begin.split_slot
        case "cancel" if is_copying or is_later:
            record.phase, record.child = split_pb2.SPLIT_PHASE_UNSPECIFIED, step.child
        case "commit" if is_copying and not step.commit.recorded_split_slot:
            _commit(context, record, step)
        case "commit" if record.first_slot < step.commit.recorded_split_slot <= record.last_slot:
            record.child, record.split_slot = step.child, step.commit.recorded_split_slot
            _commit(context, record, step)
        case "finish" if (record.phase, record.child) == (
            split_pb2.SPLIT_PHASE_COMMITTED,
            step.child,
        ):
            record.phase = split_pb2.SPLIT_PHASE_PRUNING
        case "prune" if record.phase == split_pb2.SPLIT_PHASE_PRUNING:
            pruning.prune(context, record)
        case _:
            return command_pb2.Reply(format=rules.FORMAT, split=record)
    context.txn.put(keys.SPLIT, record.SerializeToString())
    return command_pb2.Reply(format=rules.FORMAT, split=record)


def build_child_row(parent: split_pb2.SplitRecord, first_slot: int, last_slot: int) -> Put:
    """Return the only row in which a child differs from its parent after the commit."""
    record = split_pb2.SplitRecord(
        format=rules.FORMAT,
        first_slot=first_slot,
        last_slot=last_slot,
        phase=split_pb2.SPLIT_PHASE_PRUNING,
        split_index=parent.split_index,
        split_time_ms=parent.split_time_ms,
        origin_index=parent.split_index,
        origin_time_ms=parent.split_time_ms,
    )
    return Put(keys.SPLIT, record.SerializeToString())


def _commit(
    context: CommandContext, record: split_pb2.SplitRecord, step: split_pb2.SplitCommand
) -> None:
    commit = step.commit
    if record.phase != split_pb2.SPLIT_PHASE_COMMITTED:
        record.retained_last_slot = record.last_slot
    record.phase, record.pruned_before = split_pb2.SPLIT_PHASE_COMMITTED, b""
    record.split_index, record.split_time_ms = context.entry_index, context.now_ms
    record.child_version, record.child_voters[:] = commit.child_version, sorted(commit.child_voters)
    child_row = build_child_row(record, record.split_slot, record.last_slot)
    record.last_slot = record.split_slot - 1
    configuration = Configuration(record.child_version, tuple(record.child_voters))
    context.txn.fork = CommitFork(
        step.child, configuration, tuple(commit.fork_tokens), (child_row,)
    )
