"""The fast path of DeliverMessages, in which the native core validates and builds commands.

It produces the same commands as shard_commands.py. Between the two calls to the native core, this
module looks up the shards and decompresses and hashes the messages, because the native core has no
cluster map and links no libraries.
"""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.internal.v1.native_pb2 import NativeChecked, NativeOpened
from mailraft.node.native.library import core
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import Call, to_error
from mailraft.node.services.writing import content, mutations
from mailraft.node.services.writing.parts import Asked, Part
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import bodies, errors


async def run(
    request: bytes, asked: Sequence[Asked], first: int, budget: content.Budget, call: Call
) -> tuple[int, list[Part] | None]:
    """Build the commands for consecutive deliveries of a request, starting at index `first`.

    `request` is the serialized DeliverMessagesRequest. Returns the number of deliveries examined
    and their commands. If the commands are None, the caller must process those deliveries in
    Python.
    """
    checked = core.check(request, first)
    if checked is None or not checked.data:
        return 1, None
    count = len(checked.data)
    try:
        parts = await _parts(request, asked[first : first + count], first, checked, call)
        if parts is not None:
            budget.take(sum(checked.sizes_bytes[:]))
    except errors.MailraftError:
        # The Python implementation attributes the error to one delivery or recipient.
        # This includes a bug that one message's content triggers, because the other deliveries
        # may be from other callers.
        return count, None
    return count, parts


async def _parts(
    request: bytes, asked: Sequence[Asked], first: int, checked: NativeChecked, call: Call
) -> list[Part] | None:
    replicas = [mutations.leader(each, call) for each in checked.account_ids[:]]
    mails = await _opened(checked, call)
    made = core.commands(request, _told(first, checked, mails, replicas))
    if made is None:
        return None
    parts: list[Part] = []
    commands, leaders = iter(made.commands[:]), iter(replicas)
    for (delivery, _, results), (raw, packed, _), begun in zip(
        asked, mails, made.derived[:], strict=True
    ):
        await call.step.give_way()
        try:
            derived, thread_keys = content.finished(begun if begun.derived else None, raw)
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            raise to_error(error, "parsing a delivered message") from None
        by_shard: dict[Replica, list[pb.RecipientResult]] = {}
        for result in results:
            by_shard.setdefault(next(leaders), []).append(result)
        for replica, own in by_shard.items():
            command = next(commands)
            deliver = command.deliver
            deliver.derived = derived
            deliver.thread_keys.extend(thread_keys)
            parts.append(Part(replica, delivery, command, (packed,), None, own))
    return parts


async def _opened(checked: NativeChecked, call: Call) -> list[content.Opened]:
    dictionary = bodies.dictionary_at(call.node.cluster.feature_level)
    columns = checked.data[:], checked.sizes_bytes[:], checked.sha256s[:], checked.dictionaries[:]
    mails = []
    for given in zip(*columns, strict=True):
        await call.step.give_way()
        try:
            mails.append(content.opened(given, dictionary))
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            raise to_error(error, "verifying a delivered message") from None
    return mails


def _told(
    first: int, checked: NativeChecked, mails: list[content.Opened], replicas: list[Replica]
) -> NativeOpened:
    raws, packed, sha256s = zip(*mails, strict=True)
    return NativeOpened(
        first=first,
        raws=raws,
        stored_bytes=map(len, packed),
        sha256s=sha256s,
        fingerprints=[
            mutations.fingerprint("deliver", sha256, mutations.placement((), (), time_ms))
            for sha256, time_ms in zip(sha256s, checked.internal_times_ms[:], strict=True)
        ],
        shards=[each.group for each in replicas],
    )
