"""DeliverMessages: many mails for many accounts of many shards, an answer for each recipient.

A delivery becomes one command in each shard that its recipients are in, and all commands of the
call are proposed at once: what arrives during one flush is one log entry.

Whose fault it is decides who is refused. The form of the call (counts, options) refuses the call.
A delivery's request_id, content or number of recipients, or an account that it lists twice, refuse
that delivery: the others may come from other callers, since clients and routers regroup them. A
recipient's own fields, its account, its shard refuse that recipient.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from mailraft.internal.v1 import command_pb2
from mailraft.node.interfaces import Proposal
from mailraft.node.replica.proposals import Committed
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, validate, write_levels
from mailraft.node.services.accounts import clearing
from mailraft.node.services.base import Accepted, Call, to_error
from mailraft.node.services.reading import blob_source
from mailraft.node.services.writing import mutations
from mailraft.node.services.writing.content import Budget, Prepared, prepare
from mailraft.node.services.writing.results import accepted, refuse, serialized
from mailraft.v1 import common_pb2
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import bodies, errors, limits, tracing
from mailraft.wire.server import observed

_WHAT = "DeliverMessages"


@dataclass(slots=True)
class _Part:
    """One delivery's command in one shard, and the results of the recipients that it is for."""

    replica: Replica
    delivery: pb.Delivery
    command: command_pb2.Command
    packed: tuple[bytes, ...] = ()
    blob: tuple[int, int] | None = None  # named by its only recipient, in place of the content
    results: list[pb.RecipientResult] = field(default_factory=list)


async def DeliverMessages(
    request: pb.DeliverMessagesRequest, call: Call
) -> pb.DeliverMessagesResponse:
    deliveries = [(each, each.recipients[:]) for each in request.deliveries[:]]
    _check_form(request.write_options, [recipients for _, recipients in deliveries])
    response, budget = pb.DeliverMessagesResponse(), Budget()
    answers: list[pb.RecipientResult] = []
    parts: list[_Part] = []
    for delivery, recipients in deliveries:
        add = response.results.add().recipients.add
        results = [add() for _ in recipients]
        answers += results
        try:
            _check_delivery(delivery, recipients)
            parts += await _prepared(delivery, zip(recipients, results, strict=True), budget, call)
        except Exception as error:  # noqa: BLE001 - to_error logs what is a bug
            refuse(results, to_error(error, _WHAT))
    commits = _commits(parts, request.write_options, budget, call)
    if len(commits) == 1:  # a task of its own would only cost
        await commits[0]
    else:
        await asyncio.gather(*commits)
    level = observed.level_of(request)
    for code, count in Counter([each.code for each in answers]).items():
        observed.answered("recipient", level, code, count)
    return response


async def _prepared(
    delivery: pb.Delivery,
    recipients: Iterable[tuple[pb.Recipient, pb.RecipientResult]],
    budget: Budget,
    call: Call,
) -> list[_Part]:
    """A command for each shard, and one for each recipient that names a blob. Who cannot get the
    mail is refused. Raises what is wrong with the content.
    """
    parts: list[_Part] = []
    by_shard: dict[int, _Part] = {}
    content: Prepared | None = None
    time_ms = delivery.internal_time_ms
    for asked, result in recipients:
        await call.step.give_way()
        account_id = asked.account_id
        try:
            validate.account_id(account_id)
            targets = validate.targets(asked.targets, "targets")
            keywords = validate.keywords(asked.keywords, "keywords")
            replica = mutations.leader(account_id, call)
            blob = validate.blob_id(asked.blob_id) if asked.blob_id else None
        except errors.MailraftError as error:
            refuse([result], error)
            continue
        if blob is not None:
            append = command_pb2.Append(account_id=account_id)
            append.items.add(targets=targets, keywords=keywords, internal_time_ms=time_ms)
            command = command_pb2.Command(request_id=delivery.request_id, append=append)
            parts.append(_Part(replica, delivery, command, blob=blob, results=[result]))
            continue
        if content is None:
            derived = delivery.derived if delivery.HasField("derived") else None
            dictionary = bodies.dictionary_at(call.node.cluster.feature_level)
            content = await prepare(delivery.content, derived, budget, "content", dictionary)
        place = mutations.placement(targets, keywords, time_ms)
        fingerprint = mutations.fingerprint("deliver", content.sha256, place)
        part = by_shard.get(replica.group)
        if part is None:
            command = command_pb2.Command()  # filled so in half the time that its constructor takes
            command.request_id, command.fingerprint = delivery.request_id, fingerprint
            deliver = command.deliver
            content.fill(deliver, ordinal=0)
            deliver.internal_time_ms = time_ms
            part = by_shard[replica.group] = _Part(replica, delivery, command, (content.packed,))
            parts.append(part)
        recipient = part.command.deliver.recipients.add()
        recipient.account_id, recipient.fingerprint = account_id, fingerprint
        if targets:
            recipient.targets.extend(targets)
        if keywords:
            recipient.keywords.extend(keywords)
        part.results.append(result)
    return parts


async def _name_blob(part: _Part, blob: tuple[int, int], budget: Budget, call: Call) -> None:
    """Only apply knows if the account may read it. So it is appended, as one message."""
    delivery, append = part.delivery, part.command.append
    found = await blob_source.named(
        part.replica,
        append.account_id,
        delivery.request_id,
        blob,
        delivery.derived if delivery.HasField("derived") else None,
        budget,
        call,
    )
    (item,) = append.items
    item.blob.CopyFrom(found.position)
    item.derived = found.derived
    place = mutations.placement(item.targets, item.keywords, item.internal_time_ms)
    part.command.fingerprint = mutations.fingerprint("deliver", found.sha256, place)


def _commits(
    parts: list[_Part], options: common_pb2.WriteOptions, budget: Budget, call: Call
) -> list[Coroutine[None, None, None]]:
    """One for all commands of a shard, unless some need steps or spans of their own."""
    ack = options.ack or write_levels.default(call.node.policy())
    if (
        ack == common_pb2.ACK_LEVEL_ACCEPTED
        or tracing.recorded()
        or any([part.blob or part.delivery.traceparent for part in parts])  # noqa: C419 - faster
    ):
        return [_commit(part, options, budget, call) for part in parts]
    by_shard: defaultdict[Replica, list[_Part]] = defaultdict(list)
    for part in parts:
        by_shard[part.replica].append(part)
    return [_commit_all(each, options, budget, call) for each in by_shard.values()]


async def _commit_all(
    parts: list[_Part], options: common_pb2.WriteOptions, budget: Budget, call: Call
) -> None:
    """As _commit for each, of one shard, without a task and a timer for each."""
    replica = parts[0].replica
    try:
        level = write_levels.level_of(options, call)
        level.check(replica)
        mutations.admit(replica, [part.command for part in parts], call)
    except errors.MailraftError as error:
        refuse([result for part in parts for result in part.results], error)
        return
    proposals = [Proposal(part.command, part.packed) for part in parts]
    outcomes = await replica.propose_all(proposals, deadline_s=call.deadline_s)
    done: list[tuple[_Part, command_pb2.Reply, common_pb2.Served]] = []
    served: dict[int, common_pb2.Served] = {}  # by log entry
    for part, outcome in zip(parts, outcomes, strict=True):
        try:
            if not isinstance(outcome, Committed):
                raise outcome
            reply = mutations.reply_of(outcome)
            if outcome.index not in served:
                served[outcome.index] = await level.reached(replica, outcome, call)
            done.append((part, reply, served[outcome.index]))
        except errors.MailraftError as error:
            refuse(part.results, error)
    made = iter(serialized([reply.deliver for _, reply, _ in done]))
    again = [
        _commit(part, options, budget, call)
        for part, reply, how in done
        if not _answer(part, reply, made, how) and clearing.may_help(replica, part.command, reply)
    ]
    await asyncio.gather(*again)


def _answer(
    part: _Part, reply: command_pb2.Reply, made: Iterator[bytes], served: common_pb2.Served
) -> bool:
    """Fills its results with the next that were made. Whether nobody was refused."""
    all_have_it = True
    for place, result in enumerate(part.results):
        if result.ParseFromString(next(made)):
            result.served.CopyFrom(served)
        else:
            refuse([result], convert.refusal(reply.deliver.recipients[place].refusal))
            all_have_it = False
    return all_have_it


async def _commit(
    part: _Part, options: common_pb2.WriteOptions, budget: Budget, call: Call
) -> None:
    """Commits the command, and says in the results what became of it."""
    replica, results = part.replica, part.results
    try:
        if part.blob is not None:
            await _name_blob(part, part.blob, budget, call)
        with tracing.span(
            "commit",
            {"shard": replica.group, "node": call.node.node_name},
            parent=part.delivery.traceparent,
        ):
            done = await mutations.write(replica, part.command, options, call, part.packed)
        reply = done.reply
        if part.blob is None:
            _answer(part, reply, iter(serialized([reply.deliver])), done.served)
        else:
            results[0].CopyFrom(accepted(reply.append.messages[0], reply.state))
            results[0].served.CopyFrom(done.served)
    except Accepted as early:
        for result in results:
            result.served.CopyFrom(early.served)
    except Exception as error:  # noqa: BLE001 - to_error logs what is a bug
        refuse(results, to_error(error, _WHAT))


# ---- what is asked -------------------------------------------------------------------------------


def _check_form(
    options: common_pb2.WriteOptions, recipients: Sequence[Sequence[pb.Recipient]]
) -> None:
    write_levels.check(options)
    if options.if_in_state:
        raise validate.bad("write_options.if_in_state", "must be empty: it is of one account")
    if not 1 <= len(recipients) <= limits.DELIVERIES_PER_CALL_MAX:
        raise validate.bad("deliveries", f"1 to {limits.DELIVERIES_PER_CALL_MAX}")
    check_counts(recipients)


def check_counts(recipients: Iterable[Sequence[pb.Recipient]]) -> None:
    """What one reply can answer: the recipients of each delivery in a call, or in a batch."""
    count = targets = 0
    for each in recipients:
        count += len(each)
        targets += sum([len(recipient.targets) for recipient in each])
    if count > validate.RECIPIENTS_PER_CALL_MAX:
        what = f"at most {validate.RECIPIENTS_PER_CALL_MAX} recipients in all"
        raise validate.bad("deliveries", what)
    if targets > validate.TARGETS_PER_CALL_MAX:
        raise validate.bad("deliveries", f"at most {validate.TARGETS_PER_CALL_MAX} targets in all")


def _check_delivery(delivery: pb.Delivery, recipients: Sequence[pb.Recipient]) -> None:
    validate.request_id(delivery.request_id)
    validate.internal_time(delivery.internal_time_ms, "internal_time_ms")
    if not 1 <= len(recipients) <= limits.RECIPIENTS_PER_DELIVERY_MAX:
        raise validate.bad("recipients", f"1 to {limits.RECIPIENTS_PER_DELIVERY_MAX}")
    if len(recipients) > 1:
        validate.unique((each.account_id for each in recipients), "recipients")
