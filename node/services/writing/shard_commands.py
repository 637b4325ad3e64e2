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
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import blob_source
from mailraft.node.services.writing import incarnations, internal_time, mutations
from mailraft.node.services.writing.content import DecompressionBudget, PreparedBody, prepare
from mailraft.node.services.writing.results import set_error
from mailraft.v1 import change_pb2
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import bodies, errors, feature_levels, limits

# A delivery, its recipients, and the result message of each recipient in the response.
PendingDelivery = tuple[pb.Delivery, list[pb.Recipient], list[pb.RecipientResult]]
# When a delivery is split, the extra copies of its body may use at most this many bytes per
# recipient, about a third of the size of a recipient's rows.
COPY_BYTES_MAX = 128


@dataclass(slots=True)
class DeliveryCommand:
    """The command that performs a delivery in one shard, with the results of its recipients."""

    replica: Replica
    delivery: pb.Delivery
    command: command_pb2.Command
    compressed: tuple[bytes, ...] = ()
    # A stored blob that the only recipient references instead of inline content.
    blob_id: str = ""
    results: list[pb.RecipientResult] = field(default_factory=list)


async def build_commands(
    pending: PendingDelivery, budget: DecompressionBudget, call: HandlerCall
) -> list[DeliveryCommand]:
    """Return the commands for one delivery: one per shard, and one per recipient with a blob.

    An invalid recipient gets an error in its result. An error in the delivery itself is raised.
    """
    delivery, recipients, results = pending
    _check_delivery(delivery, recipients)
    parts: list[DeliveryCommand] = []
    by_shard: dict[int, DeliveryCommand] = {}
    content: PreparedBody | None = None
    time_ms, fingerprint, last_placement = internal_time.get_requested_ms(delivery), b"", b""
    for requested, result in zip(recipients, results, strict=True):
        await call.step.checkpoint()
        account_id = requested.account_id
        try:
            validate.check_account_id(account_id)
            targets = validate.parse_targets(requested.targets, "targets")
            keywords = validate.normalize_keywords(requested.keywords, "keywords")
            replica = mutations.require_leader(account_id, call)
            if blob_id := requested.blob_id:
                validate.parse_blob_id(blob_id)
            recipient = command_pb2.DeliverRecipient()
            if requested.incarnation:
                await incarnations.require(
                    recipient, account_id, requested.incarnation, replica, call
                )
        except errors.MailraftError as error:
            set_error([result], error)
            continue
        recipient.account_id = account_id
        if targets:
            recipient.targets.extend(targets)
        if keywords:
            recipient.keywords.extend(keywords)
        if blob_id:
            command = _build_append_command(delivery, recipient, call)
            parts.append(
                DeliveryCommand(replica, delivery, command, blob_id=blob_id, results=[result])
            )
            continue
        if content is None:
            derived = delivery.derived if delivery.HasField("derived") else None
            dictionary = bodies.max_dictionary_for_level(call.node.cluster.feature_level)
            content = await prepare(delivery.content, derived, budget, "content", dictionary)
        placement = mutations.fingerprint_placement(targets, keywords, time_ms)
        if placement != last_placement:
            fingerprint, last_placement = (
                mutations.compute_fingerprint("deliver", content.sha256, placement),
                placement,
            )
        part = by_shard.get(replica.group)
        if part is None:
            # Assigning fields is faster than passing them to the constructor.
            command = command_pb2.Command()
            command.request_id, command.fingerprint = delivery.request_id, fingerprint
            deliver = command.deliver
            content.fill(deliver, ordinal=0)
            internal_time.copy_into(deliver, delivery, call)
            part = by_shard[replica.group] = DeliveryCommand(
                replica, delivery, command, (content.compressed,)
            )
            parts.append(part)
        recipient.fingerprint = fingerprint
        part.command.deliver.recipients.append(recipient)
        part.results.append(result)
    return parts


def _build_append_command(
    delivery: pb.Delivery, recipient: command_pb2.DeliverRecipient, call: HandlerCall
) -> command_pb2.Command:
    """Return the command for a recipient that references a blob; resolve_blob() completes it."""
    command = command_pb2.Command(request_id=delivery.request_id)
    command.append.account_id = recipient.account_id
    if call.node.cluster.feature_level >= feature_levels.FEED:
        command.append.cause = change_pb2.CHANGE_CAUSE_DELIVERED
    item = command.append.items.add(targets=recipient.targets, keywords=recipient.keywords)
    internal_time.copy_into(item, delivery, call)
    if recipient.HasField("incarnation"):
        command.incarnation.CopyFrom(recipient.incarnation)
    return command


def split(part: DeliveryCommand) -> list[DeliveryCommand]:
    """Split a command with many recipients into several, so that other writes can interleave.

    Each command stores its own copy of the body, so larger bodies get more recipients per command.
    """
    if len(part.results) <= SHARED_MESSAGES_MAX:
        return [part]
    [compressed] = part.compressed
    recipients = part.command.deliver.recipients[:]
    count = math.ceil(len(recipients) / max(SHARED_MESSAGES_MAX, len(compressed) / COPY_BYTES_MAX))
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


async def resolve_blob(
    part: DeliveryCommand, budget: DecompressionBudget, call: HandlerCall
) -> None:
    """Complete the command of a recipient that references a stored blob.

    The command is an Append of one message, because only the state machine can decide whether the
    account has access to the blob.
    """
    delivery, append = part.delivery, part.command.append
    resolved = await blob_source.resolve_blob(
        part.replica,
        append.account_id,
        delivery.request_id,
        part.blob_id,
        delivery.derived if delivery.HasField("derived") else None,
        budget,
        call,
    )
    (item,) = append.items
    item.blob.CopyFrom(resolved.position)
    item.derived = resolved.derived
    placement = mutations.fingerprint_placement(item.targets, item.keywords, item.internal_time_ms)
    part.command.fingerprint = mutations.compute_fingerprint("deliver", resolved.sha256, placement)


def _check_delivery(delivery: pb.Delivery, recipients: Sequence[pb.Recipient]) -> None:
    validate.check_request_id(delivery.request_id)
    validate.check_internal_time(internal_time.get_requested_ms(delivery), "internal_time_ms")
    if not 1 <= len(recipients) <= limits.RECIPIENTS_PER_DELIVERY_MAX:
        raise validate.bad_field_error(
            "recipients", f"must contain 1 to {limits.RECIPIENTS_PER_DELIVERY_MAX} recipients"
        )
    if len(recipients) > 1:
        validate.check_unique((each.account_id for each in recipients), "recipients")
