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
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from mailraft.internal.v1 import command_pb2
from mailraft.node.interfaces import Proposal
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, validate, write_levels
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
    options = request.write_options
    commits = [_commit(each, options, budget, call) for each in _grouped(parts, options, call)]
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


def _grouped(
    parts: list[_Part], options: common_pb2.WriteOptions, call: Call
) -> Iterable[list[_Part]]:
    """All commands of a shard together, unless some need steps or spans of their own."""
    ack = options.ack or write_levels.default(call.node.policy())
    if (
        ack == common_pb2.ACK_LEVEL_ACCEPTED
        or tracing.recorded()
        or any([part.blob or part.delivery.traceparent for part in parts])  # noqa: C419 - faster
    ):
        return [[part] for part in parts]
    by_shard: defaultdict[Replica, list[_Part]] = defaultdict(list)
    for part in parts:
        by_shard[part.replica].append(part)
    return by_shard.values()


async def _commit(
    parts: list[_Part], options: common_pb2.WriteOptions, budget: Budget, call: Call
) -> None:
    """Commits one group of commands, and says in the results what became of them."""
    first = parts[0]
    try:
        if first.blob is not None:
            await _name_blob(first, first.blob, budget, call)
        with tracing.span(
            "commit",
            {"shard": first.replica.group, "node": call.node.node_name},
            parent=first.delivery.traceparent,
        ):
            proposals = [Proposal(part.command, part.packed) for part in parts]
            outcomes = await mutations.write_all(first.replica, proposals, options, call)
            if len(parts) == 1 and isinstance(outcomes[0], errors.MailraftError):
                raise outcomes[0]  # marks the span
        _answer(parts, outcomes)
    except Accepted as early:
        for result in first.results:
            result.served.CopyFrom(early.served)
    except Exception as error:  # noqa: BLE001 - to_error logs what is a bug
        refuse([result for part in parts for result in part.results], to_error(error, _WHAT))


def _answer(parts: list[_Part], outcomes: list[mutations.Done | errors.MailraftError]) -> None:
    replies = [done.reply.deliver for done in outcomes if isinstance(done, mutations.Done)]
    made = iter(serialized(replies))
    for part, done in zip(parts, outcomes, strict=True):
        if isinstance(done, errors.MailraftError):
            refuse(part.results, done)
        elif part.blob is not None:
            part.results[0].CopyFrom(accepted(done.reply.append.messages[0], done.reply.state))
            part.results[0].served.CopyFrom(done.served)
        else:
            for place, result in enumerate(part.results):
                if result.ParseFromString(next(made)):
                    result.served.CopyFrom(done.served)
                else:
                    refuse([result], convert.refusal(done.reply.deliver.recipients[place].refusal))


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
