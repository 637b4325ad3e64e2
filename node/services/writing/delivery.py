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

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from mailraft.node.common.interfaces import Proposal
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, validate, write_levels
from mailraft.node.services.base import Call, to_error
from mailraft.node.services.writing import mutations, native_parts
from mailraft.node.services.writing.content import Budget
from mailraft.node.services.writing.parts import Asked, Part, name_blob, parts_of, split
from mailraft.node.services.writing.results import accepted, refuse, serialized
from mailraft.v1 import common_pb2
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import errors, limits, tracing
from mailraft.wire.server import observed

_WHAT = "DeliverMessages"
# After this many consecutive groups of deliveries have fallen back to Python, the native core is
# not used for the rest of the call.
UNUSUAL_RUNS_MAX = 4


async def DeliverMessages(
    request: pb.DeliverMessagesRequest, call: Call
) -> pb.DeliverMessagesResponse:
    deliveries = [(each, each.recipients[:]) for each in request.deliveries[:]]
    _check_form(request.write_options, [recipients for _, recipients in deliveries])
    response, budget = pb.DeliverMessagesResponse(), Budget()
    asked: list[Asked] = []
    for delivery, recipients in deliveries:
        add = response.results.add().recipients.add
        asked.append((delivery, recipients, [add() for _ in recipients]))
    parts = await _all_parts(request.SerializeToString(), asked, budget, call)
    await _commit_all(parts, request.write_options, budget, call)
    level = observed.level_of(request)
    for code, count in Counter([each.code for _, _, results in asked for each in results]).items():
        observed.answered("recipient", level, code, count)
    return response


async def _all_parts(request: bytes, asked: list[Asked], budget: Budget, call: Call) -> list[Part]:
    """Return the shard commands for all deliveries of a call, in the order of the deliveries.

    Invalid deliveries and recipients get an error in their results instead of a command.
    """
    parts: list[Part] = []
    first = unusual = 0
    while first < len(asked):
        count, made = len(asked) - first, None
        if unusual < UNUSUAL_RUNS_MAX:
            count, made = await native_parts.run(request, asked, first, budget, call)
        if made is None:
            unusual += 1
            parts += await _one_by_one(asked[first : first + count], budget, call)
        else:
            unusual = 0
            parts += made
        first += count
    return [each for part in parts for each in split(part)]


async def _one_by_one(asked: list[Asked], budget: Budget, call: Call) -> list[Part]:
    parts: list[Part] = []
    for mail in asked:
        try:
            parts += await parts_of(mail, budget, call)
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            refuse(mail[-1], to_error(error, _WHAT))
    return parts


async def _commit_all(
    parts: list[Part], options: common_pb2.WriteOptions, budget: Budget, call: Call
) -> None:
    try:
        level = write_levels.level_of(options, call)
    except errors.LevelNotAllowedError as error:
        refuse([result for part in parts for result in part.results], error)
        return
    commits = [_commit(each, level, budget, call) for each in _grouped(parts, level)]
    if len(commits) == 1:  # Avoid the overhead of creating a task.
        await commits[0]
    else:
        await asyncio.gather(*commits)


def _grouped(parts: list[Part], level: write_levels.WriteLevel) -> Iterable[list[Part]]:
    """Group the commands by shard, unless any command needs separate handling or its own span."""
    if (
        level.accepted
        or tracing.recorded()
        or any([part.blob or part.delivery.traceparent for part in parts])  # noqa: C419 - faster
    ):
        return [[part] for part in parts]
    by_shard: defaultdict[Replica, list[Part]] = defaultdict(list)
    for part in parts:
        by_shard[part.replica].append(part)
    return by_shard.values()


async def _commit(
    parts: list[Part], level: write_levels.WriteLevel, budget: Budget, call: Call
) -> None:
    """Commit one group of commands, and record each recipient's outcome in its result."""
    first = parts[0]
    try:
        if first.blob is not None:
            await name_blob(first, first.blob, budget, call)
        with tracing.span(
            "commit",
            {"shard": first.replica.group, "node": call.node.node_name},
            parent=first.delivery.traceparent,
        ):
            proposals = [Proposal(part.command, part.packed) for part in parts]
            outcomes = await mutations.write_all(first.replica, proposals, level, call)
            if len(parts) == 1 and isinstance(outcomes[0], errors.MailraftError):
                raise outcomes[0]  # Raising marks the tracing span as failed.
        _answer(parts, outcomes)
    except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
        refuse([result for part in parts for result in part.results], to_error(error, _WHAT))


def _answer(parts: list[Part], outcomes: list[mutations.Done | errors.MailraftError]) -> None:
    replies = [done.reply.deliver for done in outcomes if isinstance(done, mutations.Done)]
    made = iter(serialized(replies))
    for part, done in zip(parts, outcomes, strict=True):
        if isinstance(done, errors.MailraftError):
            refuse(part.results, done)
        elif done.is_pending:
            for result in part.results:
                result.served.CopyFrom(done.served)
        elif part.blob is not None:
            part.results[0].CopyFrom(accepted(done.reply.append.messages[0], done.reply.state))
            part.results[0].served.CopyFrom(done.served)
        else:
            for place, result in enumerate(part.results):
                if result.ParseFromString(next(made)):
                    result.served.CopyFrom(done.served)
                else:
                    refuse([result], convert.refusal(done.reply.deliver.recipients[place].refusal))


# ---- Request validation --------------------------------------------------------------------------


def _check_form(
    options: common_pb2.WriteOptions, recipients: Sequence[Sequence[pb.Recipient]]
) -> None:
    write_levels.check(options)
    if options.if_in_state:
        raise validate.bad(
            "write_options.if_in_state",
            "must be empty because a state token applies to a single account",
        )
    if options.incarnation:
        raise validate.bad(
            "write_options.incarnation",
            "must be empty; set the incarnation on each recipient instead",
        )
    if not 1 <= len(recipients) <= limits.DELIVERIES_PER_CALL_MAX:
        raise validate.bad(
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
        what = f"must have at most {validate.RECIPIENTS_PER_CALL_MAX} recipients in total"
        raise validate.bad("deliveries", what)
    if targets > validate.TARGETS_PER_CALL_MAX:
        raise validate.bad(
            "deliveries",
            f"must have at most {validate.TARGETS_PER_CALL_MAX} target mailboxes in total",
        )
