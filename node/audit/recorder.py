"""Turns the commands that a leader proposes into the records of the deletion log."""

from __future__ import annotations

from functools import partial

from mailraft.internal.v1 import command_pb2, meta_pb2
from mailraft.node.audit import actions
from mailraft.node.audit.writer import DeletionLogWriter
from mailraft.node.common.interfaces import View
from mailraft.node.replica.proposals import CommitResult, OutcomeListener
from mailraft.wire import errors
from mailraft.wire.server import call_origin

_COMMANDS = (command_pb2.Command, meta_pb2.MetaCommand)


def observe_command(
    writer: DeletionLogWriter, command: object, view: View
) -> OutcomeListener | None:
    """Return the function that records the outcome of a command, or None if it deletes nothing.

    This runs in the task of the call, which may have ended when the outcome is known.
    """
    if not isinstance(command, _COMMANDS):
        return None
    name = command.WhichOneof("action") or ""
    describe = actions.DESCRIBERS.get(name)
    fields = None if describe is None else describe(getattr(command, name), view)
    if fields is None:
        return None
    origin = call_origin.describe()
    if command.request_id:
        origin["request_id"] = command.request_id.hex()
    records = [each | origin for each in (fields, actions.describe_new_name(fields)) if each]
    return partial(_record_all, writer, records)


def _record_all(
    writer: DeletionLogWriter,
    records: list[actions.Fields],
    outcome: CommitResult | errors.MailraftError,
) -> None:
    for fields in records:
        _record(writer, fields, outcome)


def _record(
    writer: DeletionLogWriter, fields: actions.Fields, outcome: CommitResult | errors.MailraftError
) -> None:
    if isinstance(outcome, errors.CommitUnknownError):
        fields["outcome"] = "unknown"
    elif isinstance(outcome, CommitResult) and actions.add_outcome(fields, outcome.reply):
        fields["outcome"] = "done"
    else:
        return
    # A flood by one user must not use up the share of an admin who acts on the same account.
    source = fields["account"], fields["action"], fields.get("caller"), fields.get("user")
    writer.add(fields, source)
