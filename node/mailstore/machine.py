"""The mail state machine, which decodes log entries and runs their commands in order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import Applied, Entry, EntryKind, Proposal, View
from mailraft.node.mailstore import native_run, rules, shard_clock
from mailraft.node.mailstore.accounts import (
    account_delete,
    accounts,
    incarnations,
    logins,
    mailbox_change,
)
from mailraft.node.mailstore.errors import Refused, UnknownFormatError
from mailraft.node.mailstore.maintenance import derivation, run_task
from mailraft.node.mailstore.messages import (
    blobs,
    delivery,
    expunge,
    keywords,
    moves,
    threads,
    undelete,
    uploads,
)
from mailraft.node.mailstore.transaction import Context, Transaction

# After this many commands of an entry have fallen back to Python, the native core is not called
# again for that entry, because each call examines all remaining commands.
UNUSUAL_COMMANDS_MAX = 4

_Run = Callable[[Context, Any], command_pb2.Reply]


class MailStateMachine:
    """The implementation of the StateMachine interface for mail.

    The object is stateless; all state is in the view. Commands are mailraft.internal.v1.Command
    messages and replies are mailraft.internal.v1.Reply messages. A rejected command also produces a
    reply. An exception (UnknownFormatError, or a decoding error from corrupt data) means that the
    replica must stop.

    If `native` is true and the native core is available, it runs the common commands. Both
    implementations write identical bytes.
    """

    def __init__(self, *, native: bool = True) -> None:
        self._native = native

    def apply(self, view: View, entry: Entry) -> Applied:
        """Run the commands of one log entry, and return their effects and replies.

        An entry that contains no commands has no effects.
        """
        if entry.kind is not EntryKind.COMMAND:
            return Applied(())
        done = native_run.run(view, entry) if self._native else None
        if done is not None and done.whole:
            return Applied(native_run.rows_of(done), tuple(done.replies[:]))
        batch = command_pb2.CommandBatch.FromString(entry.payload)
        if batch.format != rules.FORMAT:
            raise UnknownFormatError(
                f"log entry {entry.index} has the unsupported command format {batch.format}"
            )
        txn, commands = Transaction(view), batch.commands
        replies: list[command_pb2.Reply] = []
        unusual = 0
        while done is not None:
            rows = native_run.rows_of(done)
            txn.put_all(rows.put | dict.fromkeys(rows.deleted))
            replies += done.replies
            unusual += 1
            if len(replies) + 1 >= len(commands) or unusual == UNUSUAL_COMMANDS_MAX:
                break
            replies.append(_run(txn, entry.index, commands[len(replies)]))
            done = native_run.run(txn, entry, len(replies))
        replies += [_run(txn, entry.index, command) for command in commands[len(replies) :]]
        return Applied(txn.effects(), tuple(replies))

    def encode(self, commands: Sequence[Proposal]) -> tuple[bytes, tuple[bytes, ...]]:
        """Encode a batch of proposed commands as the payload and the bodies of one log entry.

        Each command is completed with the range of bodies that belongs to it and with the thread
        keys of its messages. Raises ValueError for a command that would stop the replicas when
        applied, so that a bug in the proposer cannot enter the log.
        """
        batch = command_pb2.CommandBatch(format=rules.FORMAT)
        bodies: list[bytes] = []
        for proposal in commands:
            command = proposal.command
            if not isinstance(command, command_pb2.Command):
                raise TypeError(f"a proposal must contain a Command, not {type(command).__name__}")
            if command.WhichOneof("action") not in _ACTIONS:
                raise ValueError("the command has no supported action")
            copy = batch.commands.add()
            copy.CopyFrom(command)
            copy.body_base = len(bodies)
            copy.body_count = len(proposal.bodies)
            threads.fill_keys(copy)
            bodies.extend(proposal.bodies)
        return batch.SerializeToString(deterministic=True), tuple(bodies)


def _run(txn: Transaction, index: int, command: command_pb2.Command) -> command_pb2.Reply:
    now_ms = shard_clock.advance(txn, command.time_ms)
    window_ms = command.undelete_window_ms or rules.UNDELETE_WINDOW_DEFAULT_MS
    most = rules.MESSAGES_PER_COMMAND_MAX
    step = min(command.step_messages or most, most)
    context = Context(txn, index, now_ms, command.body_base, command.body_count, window_ms, step)
    try:
        reply = _handle(context, command)
    except Refused as refused:
        txn.rollback()
        reply = command_pb2.Reply(format=rules.FORMAT, refusal=refused.to_refusal())
    blobs.free_untaken(context)
    return reply


def _handle(context: Context, command: command_pb2.Command) -> command_pb2.Reply:
    action = command.WhichOneof("action") or ""
    if action not in _ACTIONS:
        raise UnknownFormatError(
            f"log entry {context.entry_index} contains a command that this version does not support"
        )
    shard_clock.check_request_id(command.request_id, context.now_ms)
    if command.HasField("incarnation") and not incarnations.is_repeated_deletion(
        context.txn, command
    ):
        account_id = getattr(getattr(command, action), "account_id", "")
        incarnations.check(context.txn, account_id, command.incarnation)
    match action:
        case "deliver":
            return delivery.deliver(context, command)
        case "read_barrier":  # The caller only needs to know that the entry was applied.
            return command_pb2.Reply(format=rules.FORMAT, barrier=command_pb2.BarrierReply())
        case _ if action in _REPEATABLE:
            return _whole(context, _REPEATABLE[action], command)
        case _:
            return _once(context, command, action)


def _whole(context: Context, run: _Run, asked: Any) -> command_pb2.Reply:
    """Run a command handler inside a savepoint, so that it takes effect fully or not at all."""
    context.txn.begin()
    reply = run(context, asked)
    context.txn.commit()
    return reply


def _once(context: Context, command: command_pb2.Command, action: str) -> command_pb2.Reply:
    """Run a command on one account atomically, or return the stored reply if it is a retry."""
    outcome, run = _OF_ONE_ACCOUNT[action]
    asked = getattr(command, action)
    account = rules.account_key(asked.account_id)
    request_id, fingerprint = command.request_id, command.fingerprint
    if action in _OF_THE_NAME:
        known = shard_clock.recall(context.txn, request_id, account, fingerprint)
    else:
        known = incarnations.recall(context.txn, request_id, asked.account_id, fingerprint)
    if known is not None:
        reply = command_pb2.Reply.FromString(known.reply)
        if reply.WhichOneof("outcome") != outcome:
            raise shard_clock.request_id_reused()
        return reply
    reply = _whole(context, run, asked)
    if command.request_id:
        record = record_pb2.RequestRecord(
            format=rules.FORMAT, fingerprint=command.fingerprint, reply=reply.SerializeToString()
        )
        shard_clock.remember(context.txn, command.request_id, account, record.SerializeToString())
    return reply


# Maps a command's action field to the outcome field of its reply and to its handler.
_OF_ONE_ACCOUNT: dict[str, tuple[str, _Run]] = {
    "create_account": ("account", accounts.create_account),
    "update_account": ("account", accounts.update_account),
    "delete_account": ("deleted", account_delete.delete),
    "create_mailbox": ("mailbox", accounts.create_mailbox),
    "update_mailbox": ("mailbox", mailbox_change.update),
    "delete_mailbox": ("deleted", mailbox_change.delete),
    "append": ("append", delivery.append),
    "modify_keywords": ("changed", keywords.modify),
    "update_memberships": ("changed", moves.update),
    "move_messages": ("mapped", moves.move),
    "copy_messages": ("mapped", moves.copy),
    "expunge_messages": ("expunged", expunge.expunge),
    "undelete_messages": ("undeleted", undelete.undelete),
    "set_password": ("login", logins.set_password),
    "set_alias": ("login", logins.set_alias),
}
# The request ids of these commands stay valid across incarnations of an account, because a late
# retry must not delete a new account with the same name.
_OF_THE_NAME = frozenset({"create_account", "delete_account", "set_alias"})
# These commands are idempotent without a stored reply, because their own rows record their
# progress.
_REPEATABLE: dict[str, _Run] = {
    "do_chore": run_task.do,
    "begin_upload": uploads.begin,
    "upload_part": uploads.part,
    "drop_upload": uploads.drop,
    "collect_bodies": blobs.collect,
    "derive_again": derivation.replace,
}
_ACTIONS = {*_OF_ONE_ACCOUNT, *_REPEATABLE, "deliver", "read_barrier"}
