"""Validates a delivery, and builds one command for each shard that has recipients of it."""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from mailraft.internal.v1 import command_pb2
from mailraft.node.replica.proposals import SHARED_MESSAGES_MAX
from mailraft.node.replica.shard import Replica
from mailraft.node.services import validate
from mailraft.node.services.base import Call
from mailraft.node.services.reading import blob_source
from mailraft.node.services.writing import incarnations, internal_time, mutations
from mailraft.node.services.writing.content import Budget, Prepared, prepare
from mailraft.node.services.writing.results import refuse
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import bodies, errors, limits

# A delivery, its recipients, and the result message of each recipient in the response.
Asked = tuple[pb.Delivery, list[pb.Recipient], list[pb.RecipientResult]]
# When a delivery is split, the extra copies of its body may use at most this many bytes per
# recipient, about a third of the size of a recipient's rows.
COPY_BYTES_MAX = 128


@dataclass(slots=True)
class Part:
    """The command that performs a delivery in one shard, with the results of its recipients."""

    replica: Replica
    delivery: pb.Delivery
    command: command_pb2.Command
    packed: tuple[bytes, ...] = ()
    # A stored blob that the only recipient references instead of inline content.
    blob: tuple[int, int] | None = None
    results: list[pb.RecipientResult] = field(default_factory=list)


async def parts_of(mail: Asked, budget: Budget, call: Call) -> list[Part]:
    """Return the commands for one delivery: one per shard, and one per recipient with a blob.

    An invalid recipient gets an error in its result. An error in the delivery itself is raised.
    """
    delivery, recipients, results = mail
    _check_delivery(delivery, recipients)
    parts: list[Part] = []
    by_shard: dict[int, Part] = {}
    content: Prepared | None = None
    time_ms, fingerprint, last_place = internal_time.requested_ms(delivery), b"", b""
    for asked, result in zip(recipients, results, strict=True):
        await call.step.give_way()
        account_id = asked.account_id
        try:
            validate.account_id(account_id)
            targets = validate.targets(asked.targets, "targets")
            keywords = validate.keywords(asked.keywords, "keywords")
            replica = mutations.leader(account_id, call)
            blob = validate.blob_id(asked.blob_id) if asked.blob_id else None
            recipient = command_pb2.DeliverRecipient()
            if asked.incarnation:
                await incarnations.require(recipient, account_id, asked.incarnation, replica, call)
        except errors.MailraftError as error:
            refuse([result], error)
            continue
        recipient.account_id = account_id
        if targets:
            recipient.targets.extend(targets)
        if keywords:
            recipient.keywords.extend(keywords)
        if blob is not None:
            command = _append_command(delivery, recipient, call)
            parts.append(Part(replica, delivery, command, blob=blob, results=[result]))
            continue
        if content is None:
            derived = delivery.derived if delivery.HasField("derived") else None
            dictionary = bodies.dictionary_at(call.node.cluster.feature_level)
            content = await prepare(delivery.content, derived, budget, "content", dictionary)
        place = mutations.placement(targets, keywords, time_ms)
        if place != last_place:
            fingerprint, last_place = mutations.fingerprint("deliver", content.sha256, place), place
        part = by_shard.get(replica.group)
        if part is None:
            # Assigning fields is faster than passing them to the constructor.
            command = command_pb2.Command()
            command.request_id, command.fingerprint = delivery.request_id, fingerprint
            deliver = command.deliver
            content.fill(deliver, ordinal=0)
            internal_time.copy_into(deliver, delivery, call)
            part = by_shard[replica.group] = Part(replica, delivery, command, (content.packed,))
            parts.append(part)
        recipient.fingerprint = fingerprint
        part.command.deliver.recipients.append(recipient)
        part.results.append(result)
    return parts


def _append_command(
    delivery: pb.Delivery, recipient: command_pb2.DeliverRecipient, call: Call
) -> command_pb2.Command:
    """Return the command for a recipient that references a blob; resolve_blob() completes it."""
    command = command_pb2.Command(request_id=delivery.request_id)
    command.append.account_id = recipient.account_id
    item = command.append.items.add(targets=recipient.targets, keywords=recipient.keywords)
    internal_time.copy_into(item, delivery, call)
    if recipient.HasField("incarnation"):
        command.incarnation.CopyFrom(recipient.incarnation)
    return command


def split(part: Part) -> list[Part]:
    """Split a command with many recipients into several, so that other writes can interleave.

    Each command stores its own copy of the body, so larger bodies get more recipients per command.
    """
    if len(part.results) <= SHARED_MESSAGES_MAX:
        return [part]
    [packed] = part.packed
    recipients = part.command.deliver.recipients[:]
    count = math.ceil(len(recipients) / max(SHARED_MESSAGES_MAX, len(packed) / COPY_BYTES_MAX))
    # Split evenly, because a small remainder would be scheduled like an ordinary write.
    step = math.ceil(len(recipients) / count)
    empty = copy.copy(part.command)
    del empty.deliver.recipients[:]
    parts = []
    for first in range(0, len(recipients), step):
        command = copy.copy(empty)
        command.deliver.recipients.extend(recipients[first : first + step])
        parts.append(replace(part, command=command, results=part.results[first : first + step]))
    return parts


async def name_blob(part: Part, blob: tuple[int, int], budget: Budget, call: Call) -> None:
    """Complete the command of a recipient that references a stored blob.

    The command is an Append of one message, because only the state machine can decide whether the
    account has access to the blob.
    """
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


def _check_delivery(delivery: pb.Delivery, recipients: Sequence[pb.Recipient]) -> None:
    validate.request_id(delivery.request_id)
    validate.internal_time(internal_time.requested_ms(delivery), "internal_time_ms")
    if not 1 <= len(recipients) <= limits.RECIPIENTS_PER_DELIVERY_MAX:
        raise validate.bad(
            "recipients", f"must contain 1 to {limits.RECIPIENTS_PER_DELIVERY_MAX} recipients"
        )
    if len(recipients) > 1:
        validate.unique((each.account_id for each in recipients), "recipients")
