"""The write path that all handlers share: propose commands and wait for their durability."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import itertools
from collections import defaultdict
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple, Protocol

from mailraft.internal.v1 import command_pb2, split_pb2
from mailraft.node.common.interfaces import Proposal
from mailraft.node.mailstore import shard_clock
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.commands import affected_accounts
from mailraft.node.replica.proposals import CommitResult
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, stale_routes, validate, write_levels
from mailraft.node.services.accounts import clearing
from mailraft.node.services.base import HandlerCall, run_concurrently
from mailraft.node.services.rights import grantees
from mailraft.node.services.writing import incarnations
from mailraft.v1 import common_pb2, error_pb2
from mailraft.wire import errors, feature_levels
from mailraft.wire.server import call_origin
from mailraft.wire.slots import compute_slot


class WriteRequest(Protocol):
    """The fields that every write request for a single account has."""

    account_id: str
    request_id: bytes

    @property
    def write_options(self) -> common_pb2.WriteOptions: ...


class WriteResult(NamedTuple):
    """The result of a write that succeeded: the state machine's reply and how it was served."""

    reply: command_pb2.Reply
    served: common_pb2.Served

    @property
    def is_pending(self) -> bool:
        """Whether the write was acknowledged at level ACCEPTED, before it was committed.

        The reply is then empty, and the response to the caller must contain only `served`.
        """
        return not self.served.committed

    @property
    def state(self) -> str:
        """The account's state token after the write, or an empty string if the write is pending."""
        return convert.to_state_token(self.reply.state) if self.served.committed else ""


class PreparedWrite(NamedTuple):
    """A command on one account that is ready for commit_writes()."""

    request: WriteRequest
    replica: Replica
    proposal: Proposal
    level: write_levels.ResolvedWriteLevel
    # The incarnation precondition, if the feature level does not allow it in the command.
    unchecked_incarnation: str


def validate_request(request: WriteRequest) -> None:
    """Validate the account id, the request id and the write options of a write request."""
    validate.check_account_id(request.account_id)
    validate.check_request_id(request.request_id)
    write_levels.validate_options(request.write_options)


def require_leader(account_id: str, call: HandlerCall) -> Replica:
    """Return the local replica of an account's shard, or raise NOT_LEADER if it is a follower.

    Handlers call this early to avoid preparing a command that could not be proposed.
    """
    replica = call.node.replica_for_account(account_id)
    if not replica.leadership.leading:
        raise replica.not_leader_error()
    return replica


def parse_if_in_state(options: common_pb2.WriteOptions) -> command_pb2.AccountState | None:
    """Return the `if_in_state` precondition of a write, or None if it has none.

    Raises BAD_FIELD if the state token is malformed.
    """
    if not options.if_in_state:
        return None
    return convert.to_account_state(
        validate.parse_state(options.if_in_state, "write_options.if_in_state")
    )


async def commit_action(
    request: WriteRequest,
    call: HandlerCall,
    name: str,
    action: Any,
    content: bytes = b"",
    *,
    requested_action: Any = None,
    if_object: str = "",
    request_fingerprint: bytes = b"",
    bodies: Sequence[bytes] = (),
) -> WriteResult:
    """Commit one command on an account, and wait for the requested write acknowledgement level.

    `action` becomes the field `name` of the command, `if_object` is an etag precondition, and
    `bodies` are the compressed message bodies to store. Raises the API error with which the shard
    rejects the command.

    Unless `request_fingerprint` is given, the fingerprint that identifies retries is computed from
    `action` and `content`. If the action depends on the leader's state, pass the caller's original
    as `requested_action` to have that hashed instead. Preconditions are not hashed, so a retry
    receives the original reply whether or not they still hold.
    """
    fingerprint = request_fingerprint or fingerprint_action(
        name, action if requested_action is None else requested_action, content
    )
    write = prepare_write(
        request, call, name, action, fingerprint, if_object=if_object, bodies=bodies
    )
    call_origin.set_write_options(request.write_options)
    [result] = await commit_writes([write], call)
    if isinstance(result, WriteResult):
        return result
    raise result


def prepare_write(
    request: WriteRequest,
    call: HandlerCall,
    name: str,
    action: Any,
    fingerprint: bytes,
    *,
    if_object: str = "",
    bodies: Sequence[bytes] = (),
) -> PreparedWrite:
    """Build the command of a write with its preconditions, and find its replica and its level.

    The arguments are those of commit_action(). Raises BAD_FIELD, STALE_ROUTE or LEVEL_NOT_ALLOWED.
    """
    command, options = command_pb2.Command(), request.write_options
    if grantee_ids := grantees.list_writer_ids(options, request.account_id):
        command.grantee_ids.extend(grantee_ids)
        enabled = call.node.cluster.feature_level
        command.close_disabled_team = enabled >= feature_levels.DISABLED_TEAMS
        # A stored reply belongs to one principal, whose groups may change between attempts.
        fingerprint = compute_fingerprint("principal", grantee_ids[0], fingerprint)
    command.request_id, command.fingerprint = request.request_id, fingerprint
    command_action = getattr(command, name)
    command_action.CopyFrom(action)
    state = parse_if_in_state(options)
    if state is not None:
        command_action.if_in_state.CopyFrom(state)
    if if_object:
        command_action.if_object.CopyFrom(convert.parse_etag(if_object))
    replica = call.node.replica_for_account(request.account_id)
    level = write_levels.resolve_write_level(options, call)
    incarnation = options.incarnation
    if incarnation and incarnations.attach(command, incarnation, call):
        incarnation = ""
    return PreparedWrite(request, replica, Proposal(command, tuple(bodies)), level, incarnation)


async def commit_writes(
    writes: Sequence[PreparedWrite], call: HandlerCall
) -> list[WriteResult | Exception]:
    """Commit writes of one kind, and return the result or the error of each.

    Writes with the same shard and acknowledgement level are proposed together and in order. These
    groups run concurrently, so a shard that cannot commit does not hold back the others.
    """
    groups: defaultdict[Hashable, list[int]] = defaultdict(list)
    for index, write in enumerate(writes):
        level = write.level
        if level.is_accepted_level or write.unchecked_incarnation:
            groups[index].append(index)  # Such a write has its own steps to wait for.
        else:
            replicas = level.requirement and write.request.write_options.replicas
            groups[write.replica, level.requested, replicas].append(index)
    results: dict[int, WriteResult | Exception] = {}

    async def commit(indexes: list[int]) -> None:
        request, replica, proposal, level, incarnation = writes[indexes[0]]
        try:
            if incarnation:
                command = _get_command(proposal)
                await incarnations.require(command, request.account_id, incarnation, replica, call)
            proposals = [writes[index].proposal for index in indexes]
            outcomes = await write_all(replica, proposals, level, call)
            results.update(zip(indexes, outcomes, strict=True))
        except Exception as error:  # noqa: BLE001 - the caller reports it for each write
            results.update(dict.fromkeys(indexes, error))

    await run_concurrently([commit(indexes) for indexes in groups.values()])
    return [results[index] for index in range(len(writes))]


async def write_all(
    replica: Replica,
    proposals: Sequence[Proposal],
    level: write_levels.ResolvedWriteLevel,
    call: HandlerCall,
) -> list[WriteResult | errors.MailraftError]:
    """Commit commands of one kind in a shard, and wait for the write acknowledgement level.

    Returns the result or the error of each command, and raises errors that apply to all of them. At
    level ACCEPTED, `proposals` must contain exactly one command, and its result may be pending.
    """
    level.check(replica)
    if level.is_accepted_level and not _needs_reply(replica, _get_command(proposals[0]), call):
        [proposal] = proposals
        await _accept(replica, proposal, call)
        # A split may have overtaken the command, which is then repeated to learn its outcome.
        if not (replica.stopped or _may_follow_split(replica, _get_command(proposal))):
            accepted = write_levels.make_accepted_served(replica, call)
            return [WriteResult(command_pb2.Reply(), accepted)]
    results: list[WriteResult | errors.MailraftError] = []
    served: dict[int, common_pb2.Served] = {}  # Keyed by log index.
    for outcome in await _propose_all(replica, proposals, call):
        try:
            if not isinstance(outcome, CommitResult):
                raise outcome
            reply = unwrap_reply(outcome)
            if outcome.index not in served:
                served[outcome.index] = await level.wait_until_met(replica, outcome, call)
            results.append(WriteResult(reply, served[outcome.index]))
        except errors.StaleRouteError:  # The state machine does not know the epoch.
            results.append(
                stale_routes.make_error(call.node.cluster, replica.group, stale_routes.MOVED)
            )
        except errors.MailraftError as error:
            results.append(error)
    return results


async def propose(
    replica: Replica, command: command_pb2.Command, call: HandlerCall, bodies: Sequence[bytes] = ()
) -> CommitResult:
    """Propose one command and wait until it is applied, without a write acknowledgement level."""
    [outcome] = await _propose_all(replica, [Proposal(command, tuple(bodies))], call)
    if isinstance(outcome, CommitResult):
        return outcome
    raise outcome


async def _propose_all(
    replica: Replica, proposals: Sequence[Proposal], call: HandlerCall
) -> list[CommitResult | errors.MailraftError]:
    """Propose commands, and return the committed result or the error of each."""
    commands = [*map(_get_command, proposals)]
    _admit(replica, commands, call)
    outcomes = await replica.propose_all(proposals, deadline_s=call.deadline_s)
    if all(map(_is_success, outcomes)):
        return outcomes
    await _retry_rejected(replica, proposals, outcomes, call)
    for command, outcome in zip(commands, outcomes, strict=True):
        if isinstance(outcome, errors.CommitUnknownError):
            outcome.detail = _make_commit_unknown_detail(replica, command)
    return outcomes


def _is_success(outcome: CommitResult | errors.MailraftError) -> bool:
    """Return whether a command was committed, and neither it nor any recipient was rejected."""
    if not isinstance(outcome, CommitResult):
        return False
    reply = outcome.reply
    assert isinstance(reply, command_pb2.Reply)
    kind = reply.WhichOneof("outcome")
    if kind == "deliver":
        for recipient in reply.deliver.recipients[:]:
            if recipient.HasField("refusal"):
                return False
    return kind != "refusal"


async def _retry_rejected(
    replica: Replica,
    proposals: Sequence[Proposal],
    outcomes: list[CommitResult | errors.MailraftError],
    call: HandlerCall,
) -> None:
    """Retry the commands whose rejection the leader can resolve, and update their outcomes.

    A command may be rejected only because deleted data has not been removed yet, for example for
    exceeding the quota. That data is then removed and the command is proposed again.
    """
    commands = [*map(_get_command, proposals)]
    await _replace_inherited_ids(replica, proposals, outcomes, call)
    rejections = {
        index: account_rejections
        for index, outcome in enumerate(outcomes)
        if isinstance(outcome, CommitResult)
        and (
            account_rejections := clearing.find_retryable_rejections(commands[index], outcome.reply)
        )
    }
    if rejections:
        # These run concurrently, because a second command of the same account would otherwise find
        # nothing left to remove and would stay rejected.
        cleared = await asyncio.gather(
            *(clearing.finish_for_retry(replica, each, call) for each in rejections.values())
        )
        indexes = [*itertools.compress(rejections, cleared)]
        retries = [proposals[index] for index in indexes]
        retried = await replica.propose_all(retries, deadline_s=call.deadline_s)
        for index, outcome in zip(indexes, retried, strict=True):
            outcomes[index] = outcome
        await _replace_inherited_ids(replica, proposals, outcomes, call)


async def _replace_inherited_ids(
    replica: Replica,
    proposals: Sequence[Proposal],
    outcomes: list[CommitResult | errors.MailraftError],
    call: HandlerCall,
) -> None:
    """Retry commands whose request id a deleted account had used, and update their outcomes."""
    retries = {
        index: incarnations.propose_again(replica, proposal, outcome, call)
        for index, (proposal, outcome) in enumerate(zip(proposals, outcomes, strict=True))
        if isinstance(outcome, CommitResult)
        and incarnations.has_inherited_id_rejection(_get_command(proposal), outcome.reply)
    }
    if retries:
        for index, retried in zip(retries, await asyncio.gather(*retries.values()), strict=True):
            outcomes[index] = retried


async def _accept(replica: Replica, proposal: Proposal, call: HandlerCall) -> None:
    command = _get_command(proposal)
    _admit(replica, [command], call)
    try:
        await clearing.finish_before_proposal(replica, command, call)
        await replica.accept(command, proposal.bodies, deadline_s=call.deadline_s)
    except errors.CommitUnknownError as error:
        error.detail = _make_commit_unknown_detail(replica, command)
        raise


def _get_command(proposal: Proposal) -> command_pb2.Command:
    assert isinstance(proposal.command, command_pb2.Command)
    return proposal.command


def _make_commit_unknown_detail(
    replica: Replica, command: command_pb2.Command
) -> error_pb2.CommitUnknown:
    return error_pb2.CommitUnknown(shard=replica.group, request_id=command.request_id)


def _admit(replica: Replica, commands: Sequence[command_pb2.Command], call: HandlerCall) -> None:
    """Stamp commands of one kind with the time and the cluster settings before proposing them.

    Raises DiskFullError if there is not enough free disk space for this kind of command.
    """
    time_ms = call.node.stamp_ms()
    merge_threads = (
        commands[0].WhichOneof("action") in ("deliver", "append", "undelete_messages")
        and call.node.cluster.feature_level >= feature_levels.THREAD_MERGES
    )
    for command in commands:
        command.time_ms = time_ms
        command.merge_threads = merge_threads
        call.node.settle(command)
    # On a follower, proposing raises the error that names the leader.
    if replica.leadership.leading:
        call.node.admit(replica, commands[0])


def _needs_reply(replica: Replica, command: command_pb2.Command, call: HandlerCall) -> bool:
    """Return whether the command must be served at QUORUM although ACCEPTED was requested."""
    return (
        _may_leave_remainder(command)
        or bool(command.grantee_ids)  # A denial must reach the caller.
        or command.HasField("set_rights")  # A revocation must not be lost.
        or incarnations.needs_replacement_id(replica.view, command)
        or _may_follow_split(replica, command)
        # With a wrong clock, every write would be acknowledged and then rejected.
        or not shard_clock.accepts_request_id(replica.view, command.request_id, call.node.wall_ms())
    )


def _may_follow_split(replica: Replica, command: command_pb2.Command) -> bool:
    """Return whether the log may have the commit of a split that makes the shard reject a command.

    A commit is proposed only after every full replica has applied the beginning of the split.
    """
    if ownership.read_slots(replica.view) is ownership.ALL_SLOTS:
        return False
    record = ownership.read_split(replica.view)
    is_copying = record.phase == split_pb2.SPLIT_PHASE_COPYING
    end = record.split_slot if is_copying else record.last_slot + 1
    return any(compute_slot(each) >= end for each in affected_accounts(command))


def _may_leave_remainder(command: command_pb2.Command) -> bool:
    """Return whether the command selects messages by UID or by thread.

    Such a selection can exceed the limit of one command, so the client needs the reply to learn
    which messages remain.
    """
    selected = getattr(getattr(command, command.WhichOneof("action") or ""), "messages", None)
    if not isinstance(selected, command_pb2.Selection):
        return False
    return selected.HasField("uids") or selected.is_thread


def unwrap_reply(committed: CommitResult) -> command_pb2.Reply:
    """Return the reply to a committed command, or raise the API error if it was rejected."""
    reply = committed.reply
    assert isinstance(reply, command_pb2.Reply)
    if reply.WhichOneof("outcome") == "refusal":
        raise convert.to_api_error(reply.refusal)
    return reply


# ---- Request fingerprints ------------------------------------------------------------------------
# A fingerprint identifies the content of a request, so that a retry can be told apart from the
# reuse of a request_id. It is the SHA-256 hash of length-prefixed parts. Message content is
# represented by the hash of its raw bytes, targets and keywords are sorted, and times are taken as
# requested (0 means the leader's time). The fingerprint excludes the compression, `derived`,
# options, etags and the other recipients of a delivery, which a retry may omit.


def compute_fingerprint(kind: str, *parts: bytes | str | int) -> bytes:
    encoded_parts = _prefix_with_length(kind)
    for part in parts:
        encoded = part if isinstance(part, bytes) else str(part).encode()
        encoded_parts += len(encoded).to_bytes(4) + encoded
    return hashlib.sha256(encoded_parts).digest()


@functools.cache  # The cache is bounded because every kind is a literal in the code.
def _prefix_with_length(kind: str) -> bytes:
    return len(kind).to_bytes(4) + kind.encode()


def fingerprint_action(name: str, action: Any, content: bytes = b"") -> bytes:
    """Return the fingerprint of the action `name` of a command, and of further request content."""
    return compute_fingerprint(name, action.SerializeToString(deterministic=True), content)


def fingerprint_placement(
    targets: Sequence[command_pb2.Target], keywords: Sequence[str], internal_time_ms: int
) -> bytes:
    """Return the fingerprint of a new message's target mailboxes, keywords and internal date."""
    if not (targets or keywords or internal_time_ms):
        return _DEFAULT_PLACEMENT
    sorted_targets = sorted((each.mailbox, each.role) for each in targets)
    return compute_fingerprint(
        "placement", repr(sorted_targets), "\n".join(keywords), internal_time_ms
    )


# The default: the INBOX, no keywords and the leader's time.
_DEFAULT_PLACEMENT = compute_fingerprint("placement", "[]", "", 0)
