"""Derives from a command why it changes messages. The result is stored, so the rules are fixed."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.v1 import change_pb2 as pb

_BY_ACTION = {
    "deliver": pb.CHANGE_CAUSE_DELIVERED,
    "modify_keywords": pb.CHANGE_CAUSE_FLAGS_CHANGED,
    "move_messages": pb.CHANGE_CAUSE_MOVED,
    "copy_messages": pb.CHANGE_CAUSE_COPIED,
    "expunge_messages": pb.CHANGE_CAUSE_EXPUNGED,
    "undelete_messages": pb.CHANGE_CAUSE_UNDELETED,
    "expire_messages": pb.CHANGE_CAUSE_EXPIRED,
    "delete_mailbox": pb.CHANGE_CAUSE_MAILBOX_DELETED,
}
_BY_TASK = {
    task_queue.CLEAR_MAILBOX: pb.CHANGE_CAUSE_MAILBOX_DELETED,
    task_queue.APPLY_RETENTION: pb.CHANGE_CAUSE_EXPIRED,
}


def derive_cause(command: command_pb2.Command) -> int:
    """Return the mailraft.v1.ChangeCause of a command."""
    match action := command.WhichOneof("action"):
        case "append":
            return command.append.cause or pb.CHANGE_CAUSE_APPENDED
        case "update_memberships" if command.update_memberships.remove:
            return pb.CHANGE_CAUSE_MOVED
        case "update_memberships" if command.update_memberships.add:
            return pb.CHANGE_CAUSE_COPIED
        case "update_memberships":
            return pb.CHANGE_CAUSE_FLAGS_CHANGED
        case "do_chore":
            return _BY_TASK.get(command.do_chore.kind, pb.CHANGE_CAUSE_UNSPECIFIED)
        case _:
            return _BY_ACTION.get(action or "", pb.CHANGE_CAUSE_UNSPECIFIED)
