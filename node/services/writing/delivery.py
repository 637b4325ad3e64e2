"""The DeliverMessages RPC, which delivers messages to many accounts, with a result for each.

A delivery becomes one command in each shard that has recipients of it, or several commands if there
are many recipients. All commands of a call are proposed together, so that they can share a log
entry.

An error affects only the party that caused it. Invalid counts or options reject the call. An
invalid request_id, content or recipient list rejects only that delivery, because clients and
routers batch the deliveries of different callers. An error in a recipient's fields, account or
shard rejects only that recipient.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Sequence

from mailraft.node.common.interfaces import Proposal
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, validate, write_levels
from mailraft.node.services.base import HandlerCall, run_concurrently, to_error
from mailraft.node.services.writing import mutations, native_commands, recipient_preconditions
from mailraft.node.services.writing.content import DecompressionBudget
from mailraft.node.services.writing.results import serialize_results, set_error, to_success_result
from mailraft.node.services.writing.shard_commands import (
    DeliveryCommand,
    PendingDelivery,
    build_commands,
    resolve_blob,
    split,
)
from mailraft.v1 import common_pb2
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import errors, limits, tracing
from mailraft.wire.server import call_stats

_METHOD_NAME = "DeliverMessages"
# After this many consecutive groups of deliveries have fallen back to Python, the native core is
# not used for the rest of the call.
FALLBACK_RUNS_MAX = 4

_GroupCommitter = Callable[
    [list[DeliveryCommand], write_levels.ResolvedWriteLevel, DecompressionBudget, HandlerCall],
    Coroutine[object, None, None],
]


async def DeliverMessages(
    request: pb.DeliverMessagesRequest, call: HandlerCall
) -> pb.DeliverMessagesResponse:
    deliveries = [(each, each.recipients[:]) for each in request.deliveries[:]]
    _validate_request(request.write_options, [recipients for _, recipients in deliveries])
    response, budget = pb.DeliverMessagesResponse(), DecompressionBudget()
    pending: list[PendingDelivery] = []
    for delivery, recipients in deliveries:
        add = response.results.add().recipients.add
        pending.append((delivery, recipients, [add() for _ in recipients]))
    has_preconditions = any([each.HasField("precondition") for _, to in deliveries for each in to])  # noqa: C419 - faster
    # The native core only builds the commands, and declines a request with a field that it lacks.
    native = recipient_preconditions.copy_without(request) if has_preconditions else request
    parts = await _build_commands(native.SerializeToString(), pending, budget, call)
    commit = _commit_conditionally if has_preconditions else _commit
    await _commit_all(parts, request.write_options, commit, budget, call)
    level = call_stats.get_level_label(request)
    codes = [each.code for _, _, results in pending for each in results]
    for code in set(codes):
        call_stats.record_item_result("recipient", level, code, codes.count(code))
    return response


async def _build_commands(
    request: bytes, pending: list[PendingDelivery], budget: DecompressionBudget, call: HandlerCall
) -> list[DeliveryCommand]:
    """Return the shard commands for all deliveries of a call, in the order of the deliveries.

    Invalid deliveries and recipients get an error in their results instead of a command.
    """
    parts: list[DeliveryCommand] = []
    first = fallbacks = 0
    while first < len(pending):
        count, native_batch = len(pending) - first, None
        if fallbacks < FALLBACK_RUNS_MAX:
            count, native_batch = await native_commands.build_commands(
                request, pending, first, budget, call
            )
        if native_batch is None:
            fallbacks += 1
            parts += await _build_commands_in_python(pending[first : first + count], budget, call)
        else:
            fallbacks = 0
            parts += native_batch
        first += count
    return [each for part in parts for each in split(part)]


async def _build_commands_in_python(
    pending: list[PendingDelivery], budget: DecompressionBudget, call: HandlerCall
) -> list[DeliveryCommand]:
    parts: list[DeliveryCommand] = []
    for delivery in pending:
        try:
            parts += await build_commands(delivery, budget, call)
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            set_error(delivery[-1], to_error(error, _METHOD_NAME))
    return parts


async def _commit_all(
    parts: list[DeliveryCommand],
    options: common_pb2.WriteOptions,
    commit: _GroupCommitter,
    budget: DecompressionBudget,
    call: HandlerCall,
) -> None:
    try:
        level = write_levels.resolve_write_level(options, call)
    except errors.LevelNotAllowedError as error:
        set_error([result for part in parts for result in part.results], error)
        return
    await run_concurrently(
        [commit(each, level, budget, call) for each in _group_commands(parts, level)]
    )


def _group_commands(
    parts: list[DeliveryCommand], level: write_levels.ResolvedWriteLevel
) -> Iterable[list[DeliveryCommand]]:
    """Group the commands by shard, unless any command needs separate handling or its own span."""
    if (
        level.is_accepted_level
        or tracing.recorded_traceparent()
        or any([part.blob_id or part.delivery.traceparent for part in parts])  # noqa: C419 - faster
    ):
        return [[part] for part in parts]
    by_shard: defaultdict[Replica, list[DeliveryCommand]] = defaultdict(list)
    for part in parts:
        by_shard[part.replica].append(part)
    return by_shard.values()


async def _commit_conditionally(
    parts: list[DeliveryCommand],
    level: write_levels.ResolvedWriteLevel,
    budget: DecompressionBudget,
    call: HandlerCall,
) -> None:
    """Commit one group of commands without the recipients whose preconditions do not hold."""
    try:
        verified = await recipient_preconditions.enforce(parts, call)
    except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
        set_error(
            [result for part in parts for result in part.results], to_error(error, _METHOD_NAME)
        )
        return
    if remaining := [part for part in parts if part.results]:
        await _commit(remaining, level, budget, call)
    for result, account in verified:
        recipient_preconditions.report_counters(result, account)


async def _commit(
    parts: list[DeliveryCommand],
    level: write_levels.ResolvedWriteLevel,
    budget: DecompressionBudget,
    call: HandlerCall,
) -> None:
    """Commit one group of commands, and record each recipient's outcome in its result."""
    first = parts[0]
    try:
        if first.blob_id:
            await resolve_blob(first, budget, call)
        with tracing.span(
            "commit",
            {"shard": first.replica.group, "node": call.node.node_name},
            parent=first.delivery.traceparent,
        ):
            proposals = [Proposal(part.command, part.compressed) for part in parts]
            outcomes = await mutations.write_all(first.replica, proposals, level, call)
            if len(parts) == 1 and isinstance(outcomes[0], errors.MailraftError):
                raise outcomes[0]  # Raising marks the tracing span as failed.
        _fill_results(parts, outcomes)
    except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
        set_error(
            [result for part in parts for result in part.results], to_error(error, _METHOD_NAME)
        )


def _fill_results(
    parts: list[DeliveryCommand], outcomes: list[mutations.WriteResult | errors.MailraftError]
) -> None:
    replies = [
        outcome.reply.deliver for outcome in outcomes if isinstance(outcome, mutations.WriteResult)
    ]
    serialized_results = iter(serialize_results(replies))
    for part, outcome in zip(parts, outcomes, strict=True):
        if isinstance(outcome, errors.MailraftError):
            set_error(part.results, outcome)
        elif outcome.is_pending:
            for result in part.results:
                result.served.CopyFrom(outcome.served)
        elif part.blob_id:
            part.results[0].CopyFrom(
                to_success_result(outcome.reply.append.messages[0], outcome.reply.state)
            )
            part.results[0].served.CopyFrom(outcome.served)
        else:
            for index, result in enumerate(part.results):
                if result.ParseFromString(next(serialized_results)):
                    result.served.CopyFrom(outcome.served)
                else:
                    set_error(
                        [result],
                        convert.to_api_error(outcome.reply.deliver.recipients[index].refusal),
                    )


# ---- Request validation --------------------------------------------------------------------------


def _validate_request(
    options: common_pb2.WriteOptions, recipients: Sequence[Sequence[pb.Recipient]]
) -> None:
    write_levels.validate_options(options)
    if options.if_in_state:
        raise validate.bad_field_error(
            "write_options.if_in_state",
            "must be empty because a state token applies to a single account",
        )
    if options.incarnation:
        raise validate.bad_field_error(
            "write_options.incarnation",
            "must be empty; set the incarnation on each recipient instead",
        )
    if not 1 <= len(recipients) <= limits.DELIVERIES_PER_CALL_MAX:
        raise validate.bad_field_error(
            "deliveries", f"must contain 1 to {limits.DELIVERIES_PER_CALL_MAX} deliveries"
        )
    check_counts(recipients)


def check_counts(recipients: Iterable[Sequence[pb.Recipient]]) -> None:
    """Raise BAD_FIELD if the results for these recipients would not fit in one response.

    `recipients` contains the recipient list of each delivery in a call or in a batch.
    """
    count = targets = 0
    for each in recipients:
        count += len(each)
        targets += sum([len(recipient.targets) for recipient in each])
    if count > validate.RECIPIENTS_PER_CALL_MAX:
        description = f"must have at most {validate.RECIPIENTS_PER_CALL_MAX} recipients in total"
        raise validate.bad_field_error("deliveries", description)
    if targets > validate.TARGETS_PER_CALL_MAX:
        raise validate.bad_field_error(
            "deliveries",
            f"must have at most {validate.TARGETS_PER_CALL_MAX} target mailboxes in total",
        )
