"""The fast path of DeliverMessages, in which the native core validates and builds commands.

It produces the same commands as shard_commands.py. Between the two calls to the native core, this
module looks up the shards and decompresses and hashes the messages, because the native core has no
cluster map and links no libraries. It also adds the incarnation preconditions of recipients.
"""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.internal.v1.native_pb2 import NativeChecked, NativeOpened
from mailraft.node.native.library import core
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import HandlerCall, to_error
from mailraft.node.services.writing import content, incarnations, mutations
from mailraft.node.services.writing.shard_commands import DeliveryCommand, PendingDelivery
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import bodies, errors, feature_levels


async def build_commands(
    request: bytes,
    pending: Sequence[PendingDelivery],
    first: int,
    budget: content.DecompressionBudget,
    call: HandlerCall,
) -> tuple[int, list[DeliveryCommand] | None]:
    """Build the commands for consecutive deliveries of a request, starting at index `first`.

    `request` is the serialized DeliverMessagesRequest. Returns the number of deliveries examined
    and their commands. If the commands are None, the caller must process those deliveries in
    Python.
    """
    checked = core.check_deliveries(request, first)
    if checked is None or not checked.data:
        return 1, None
    count = len(checked.data)
    try:
        parts = await _build_checked_commands(
            request, pending[first : first + count], first, checked, call
        )
        if parts is not None:
            budget.consume(sum(checked.sizes_bytes[:]))
    except errors.MailraftError:
        # The Python implementation attributes the error to one delivery or recipient.
        # This includes a bug that one message's content triggers, because the other deliveries
        # may be from other callers.
        return count, None
    return count, parts


async def _build_checked_commands(
    request: bytes,
    pending: Sequence[PendingDelivery],
    first: int,
    checked: NativeChecked,
    call: HandlerCall,
) -> list[DeliveryCommand] | None:
    is_conditional = any([each.incarnation for _, to, _ in pending for each in to])  # noqa: C419 - faster
    # At a lower feature level, the leader checks each incarnation with a read of its own.
    if is_conditional and call.node.cluster.feature_level < feature_levels.INCARNATIONS:
        return None
    replicas = [mutations.require_leader(each, call) for each in checked.account_ids[:]]
    contents = await _verify_contents(checked, call)
    native_output = core.build_commands(
        request, _to_native_input(first, checked, contents, replicas)
    )
    if native_output is None:
        return None
    parts: list[DeliveryCommand] = []
    commands, leaders = iter(native_output.commands[:]), iter(replicas)
    for (delivery, _, results), (raw, compressed, _), native_derived in zip(
        pending, contents, native_output.derived[:], strict=True
    ):
        if parts:  # A single message does not yield a second time.
            await call.step.checkpoint()
        try:
            derived, thread_keys = content.complete_derived(
                native_derived if native_derived.derived else None, raw
            )
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            raise to_error(error, "parsing a delivered message") from None
        first_part = len(parts)
        by_shard: dict[Replica, list[pb.RecipientResult]] = {}
        for result in results:
            by_shard.setdefault(next(leaders), []).append(result)
        for replica, shard_results in by_shard.items():
            command = next(commands)
            deliver = command.deliver
            deliver.derived = derived
            deliver.thread_keys.extend(thread_keys)
            parts.append(
                DeliveryCommand(replica, delivery, command, (compressed,), "", shard_results)
            )
        if is_conditional:
            _attach_incarnations(delivery, parts[first_part:], call)
    return parts


def _attach_incarnations(
    delivery: pb.Delivery, parts: Sequence[DeliveryCommand], call: HandlerCall
) -> None:
    """Copy the incarnation preconditions of a delivery into its commands, or raise BAD_FIELD."""
    expected = {each.account_id: each.incarnation for each in delivery.recipients[:]}
    for part in parts:
        for recipient in part.command.deliver.recipients[:]:
            if incarnation := expected[recipient.account_id]:
                incarnations.attach(recipient, incarnation, call)


async def _verify_contents(
    checked: NativeChecked, call: HandlerCall
) -> list[content.VerifiedContent]:
    dictionary = bodies.max_dictionary_for_level(call.node.cluster.feature_level)
    columns = checked.data[:], checked.sizes_bytes[:], checked.sha256s[:], checked.dictionaries[:]
    contents = []
    for received in zip(*columns, strict=True):
        await call.step.checkpoint()
        try:
            contents.append(content.verify_and_compress(received, dictionary))
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            raise to_error(error, "verifying a delivered message") from None
    return contents


def _to_native_input(
    first: int,
    checked: NativeChecked,
    contents: list[content.VerifiedContent],
    replicas: list[Replica],
) -> NativeOpened:
    raws, compressed, sha256s = zip(*contents, strict=True)
    return NativeOpened(
        first=first,
        raws=raws,
        stored_bytes=map(len, compressed),
        sha256s=sha256s,
        fingerprints=[
            mutations.compute_fingerprint(
                "deliver", sha256, mutations.fingerprint_placement((), (), time_ms)
            )
            for sha256, time_ms in zip(sha256s, checked.internal_times_ms[:], strict=True)
        ],
        shards=[each.group for each in replicas],
    )
