"""The mail state machine, which decodes log entries and runs their commands in order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.command_policies import POLICIES
from mailraft.node.common.interfaces import ApplyResult, Entry, EntryKind, Proposal, View
from mailraft.node.engine import keys
from mailraft.node.mailstore import feed_records, native_run, rules, shard_clock
from mailraft.node.mailstore.accounts import (
    account_delete,
    accounts,
    incarnations,
    logins,
    mailbox_change,
    name_pointers,
)
from mailraft.node.mailstore.clock import adjust
from mailraft.node.mailstore.cold import commands as cold
from mailraft.node.mailstore.documents import commands as documents
from mailraft.node.mailstore.errors import MailstoreError, UnknownFormatError
from mailraft.node.mailstore.feed_causes import derive_cause
from mailraft.node.mailstore.maintenance import derivation, expiry, leftovers, run_task
from mailraft.node.mailstore.messages import (
    blobs,
    delivery,
    early_purge,
    expunge,
    keywords,
    moves,
    threads,
    undelete,
    uploads,
)
from mailraft.node.mailstore.rights import commands as grant_commands
from mailraft.node.mailstore.rights import write_rules
from mailraft.node.mailstore.splits import commands as splits
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.transaction import CommandContext, Transaction
from mailraft.v1 import error_pb2

# After this many commands of an entry have fallen back to Python, the native core is not called
# again for that entry, because each call decodes all rows of the entry.
FALLBACK_COMMANDS_MAX = 16

_CommandHandler = Callable[[CommandContext, Any], command_pb2.Reply]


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

    def apply(self, view: View, entry: Entry) -> ApplyResult:
        """Run the commands of one log entry, and return their effects and replies.

        An entry that contains no commands has no effects.
        """
        if entry.kind is not EntryKind.COMMAND:
            return ApplyResult(())
        native = native_run.NativeRun(view, entry)
        native_result = native.start() if self._native else None
        if native_result is not None and native_result.whole:
            return ApplyResult(native_run.to_rows(native_result), tuple(native_result.replies[:]))
        batch = command_pb2.CommandBatch.FromString(entry.payload)
        if batch.format != rules.FORMAT:
            raise UnknownFormatError(
                f"log entry {entry.index} has the unsupported command format {batch.format}"
            )
        txn, commands = Transaction(view), batch.commands
        replies: list[command_pb2.Reply] = []
        fallbacks, has_split = 0, any(each.HasField("split") for each in commands)
        if has_split:
            native_result, replies = None, _run_with_splits_last(txn, entry.index, commands)
        while native_result is not None:
            rows = native_run.to_rows(native_result)
            txn.put_all(rows.put)
            txn.put_all(dict.fromkeys(rows.deleted))
            replies += native_result.replies
            fallbacks += 1
            if len(replies) + 1 >= len(commands) or fallbacks == FALLBACK_COMMANDS_MAX:
                break
            replies.append(_run_command(txn, entry.index, commands[len(replies)]))
            native_result = native.resume(txn, len(replies))
        replies += [_run_command(txn, entry.index, command) for command in commands[len(replies) :]]
        # Reparsing replaces the metadata of messages, but leaves their MODSEQs unchanged.
        return ApplyResult(
            txn.effects(),
            tuple(replies),
            txn.has_written(keys.DERIVATION) or txn.fork is not None,
            has_split,
        )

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
            if command.HasField("cold"):
                cold.check_proposal(command.cold, proposal.bodies)
            copy = batch.commands.add()
            copy.CopyFrom(command)
            copy.body_base = len(bodies)
            copy.body_count = len(proposal.bodies)
            threads.fill_keys(copy)
            bodies.extend(proposal.bodies)
        return batch.SerializeToString(deterministic=True), tuple(bodies)


def _run_with_splits_last(
    txn: Transaction, index: int, commands: Sequence[command_pb2.Command]
) -> list[command_pb2.Reply]:
    """Run the commands of an entry so that both sides of a split start from the same state."""
    order = sorted(range(len(commands)), key=lambda each: commands[each].HasField("split"))
    replies = {each: _run_command(txn, index, commands[each]) for each in order}
    return [replies[each] for each in range(len(commands))]


def _run_command(txn: Transaction, index: int, command: command_pb2.Command) -> command_pb2.Reply:
    now_ms = shard_clock.advance(txn, command.time_ms)
    window_ms = command.undelete_window_ms or rules.UNDELETE_WINDOW_DEFAULT_MS
    limit = rules.MESSAGES_PER_COMMAND_MAX
    step = min(command.step_messages or limit, limit)
    context = CommandContext(
        txn,
        index,
        now_ms,
        command.body_base,
        command.body_count,
        window_ms,
        step,
        cause=derive_cause(command),
        merge_threads=command.merge_threads,
        record_marks=command.record_marks,
        collections_level=command.collections_level,
        attributes_level=command.attributes_level,
        has_incarnation=command.HasField("incarnation"),
    )
    try:
        reply = _handle(context, command)
    except MailstoreError as error:
        txn.rollback()
        if command.grantee_ids and error.reason == error_pb2.ERROR_REASON_OVER_QUOTA:
            error.metadata.clear()  # The usage includes hidden mailboxes.
        reply = command_pb2.Reply(format=rules.FORMAT, refusal=error.to_refusal())
    if not reply.HasField("cold"):  # A recall deletes the bodies that it carries.
        blobs.free_unreferenced(context)
    return reply


def _handle(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    action = command.WhichOneof("action") or ""
    if action not in _ACTIONS:
        raise UnknownFormatError(
            f"log entry {context.entry_index} contains a command that this version does not support"
        )
    # This precedes the lookup of a stored reply, so that only the owner answers a retry.
    if not POLICIES[action].foreign_accounts and (
        name := getattr(getattr(command, action), "account_id", "")
    ):
        ownership.check_owned(context.txn, name)
    shard_clock.check_request_id(command.request_id, context.now_ms)
    shard_clock.check_request_floor(context.txn, command.request_id)
    if command.HasField("incarnation") and not incarnations.is_repeated_deletion(
        context.txn, command
    ):
        account_id = getattr(getattr(command, action), "account_id", "")
        incarnations.check(context.txn, account_id, command.incarnation)
    if command.grantee_ids:
        write_rules.check_action(action)
    match action:
        case "deliver":
            return delivery.deliver(context, command)
        case "read_barrier":  # The caller only needs to know that the entry was applied.
            return command_pb2.Reply(format=rules.FORMAT, barrier=command_pb2.BarrierReply())
        case _ if action in _IDEMPOTENT_COMMANDS:
            context = write_rules.authorize(context, command, action)
            return _run_atomically(context, _IDEMPOTENT_COMMANDS[action], command)
        case _:
            return _run_deduplicated(context, command, action)


def _run_atomically(
    context: CommandContext, handler: _CommandHandler, arguments: Any
) -> command_pb2.Reply:
    """Run a command handler inside a savepoint, so that it takes effect fully or not at all."""
    context.txn.begin()
    reply = handler(context, arguments)
    context.txn.commit()
    return reply


def _run_deduplicated(
    context: CommandContext, command: command_pb2.Command, action: str
) -> command_pb2.Reply:
    """Run a command on one account atomically, or return the stored reply if it is a retry."""
    outcome, handler = _ACCOUNT_COMMANDS[action]
    arguments = getattr(command, action)
    account = rules.encode_account_id(arguments.account_id)
    request_id, fingerprint = command.request_id, command.fingerprint
    if POLICIES[action].name_scoped:
        request_record = shard_clock.find_duplicate_request(
            context.txn, request_id, account, fingerprint
        )
    else:
        request_record = incarnations.find_duplicate_request(
            context.txn, request_id, arguments.account_id, fingerprint
        )
    if request_record is not None:
        reply = command_pb2.Reply.FromString(request_record.reply)
        if reply.WhichOneof("outcome") != outcome:
            raise shard_clock.request_id_reused_error()
        return reply
    # A retry is not authorized again, because its caller must learn that the command took effect.
    reply = _run_atomically(write_rules.authorize(context, command, action), handler, arguments)
    if command.request_id:
        record = record_pb2.RequestRecord(
            format=rules.FORMAT, fingerprint=command.fingerprint, reply=reply.SerializeToString()
        )
        shard_clock.store_request_result(
            context.txn, command.request_id, account, record.SerializeToString()
        )
    return reply


# Maps a command's action field to the outcome field of its reply and to its handler.
_ACCOUNT_COMMANDS: dict[str, tuple[str, _CommandHandler]] = {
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
    "set_rights": ("rights", grant_commands.set_rights),
    "write_documents": ("documents", documents.write),
}
# These commands are idempotent without a stored reply, because their own rows record their
# progress.
_IDEMPOTENT_COMMANDS: dict[str, _CommandHandler] = {
    "do_chore": run_task.run_step,
    "expire_messages": expiry.expire,
    "begin_upload": uploads.begin,
    "upload_part": uploads.add_part,
    "drop_upload": uploads.drop,
    "collect_bodies": blobs.collect,
    "purge_expunged": early_purge.purge,
    "derive_again": derivation.replace,
    "record_login": logins.record_login,
    "split": splits.apply,
    "cold": cold.apply,
    "start_feed": feed_records.start,
    "adjust_clock": adjust.apply,
    "reset_request_count": shard_clock.reset_request_count,
    "update_name_pointers": name_pointers.update,
    "remove_leftovers": leftovers.remove,
}
_ACTIONS = {*_ACCOUNT_COMMANDS, *_IDEMPOTENT_COMMANDS, "deliver", "read_barrier"}
