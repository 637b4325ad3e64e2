"""Writes a new pack and locates bodies in it, which is the only way that a body becomes cold.

The order is what keeps mail safe. The pack is registered before its object exists, so a sweep never
takes it for an unknown object. The locations are proposed only after the object was read back, and
after every full replica has shown that it can read the bucket.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from mailraft.internal.v1 import cold_pb2
from mailraft.node.cold import pack
from mailraft.node.cold.batches import split_batches
from mailraft.node.cold.session import ColdStepError, LeaderSession
from mailraft.node.mailstore.cold import names
from mailraft.objects.encryption import NewerEncryptionError, UnknownKeyError
from mailraft.objects.s3 import BucketError, ConditionUnsupportedError
from mailraft.wire import errors

PACK_BODIES_MAX = 16_384
# Other writes to the shard wait while a command is applied, so the commands are small.
COMMAND_BODIES_MAX = 128
COMMAND_SUMMARY_BYTES_MAX = 512 * 1024


class OutgoingBody(NamedTuple):
    """A verified body for a new pack. A repacked body has a `source_pack` and keeps its summary."""

    body: pack.PackBody
    summary: bytes = b""
    source_pack: bytes = b""


async def check_access(session: LeaderSession) -> None:
    """Raise ColdStepError unless all full replicas read this node's bucket and have its key."""
    opened = await session.open_bucket()
    problem = await session.context.find_access_problem(session.group, opened.bucket, opened.keys)
    if problem:
        raise ColdStepError(problem)


async def write_pack(session: LeaderSession, bodies: Sequence[OutgoingBody], operation: str) -> int:
    """Store bodies in a new pack, and return how many of them are now located in it.

    The caller calls `check_access` before it collects the bodies. Raises BucketError or a
    MailraftError, after which each body is either in the pack or where it was before.
    """
    context = session.context
    pack_id = context.random_bytes(names.ID_BYTES)
    prefix = names.shard_prefix(context.cluster_id, session.group)
    register = cold_pb2.RegisterPack(pack=pack_id, prefix=prefix)
    name = (await session.propose(cold_pb2.ColdCommand(register_pack=register))).name
    try:
        description, entries = await _upload(session, name, [each.body for each in bodies])
        description.pack = pack_id
        count = await _commit_locations(session, description, bodies, entries)
    except BucketError:
        # If this fails too, the collector seals the abandoned pack later.
        with suppress(errors.MailraftError):
            seal = cold_pb2.SealPacks(packs=[pack_id])
            await session.propose(cold_pb2.ColdCommand(seal_packs=seal))
        raise
    session.count_transfer(operation, count, description.content_bytes)
    return count


async def _upload(
    session: LeaderSession, name: str, bodies: Sequence[pack.PackBody]
) -> tuple[cold_pb2.MoveBodies, Sequence[pack.PackEntry]]:
    """Upload and verify a pack. Return a command that describes its object, and its table."""
    run, opened = session.context.run_in_thread, await session.open_bucket()
    built: pack.BuiltPack = await run(pack.build_pack, opened.keys, name, bodies)
    header, entries, size_bytes = built.encryption_header, built.entries, len(built.data)
    try:
        await run(opened.bucket.put_if, name, built.data, None)
    except ConditionUnsupportedError:  # The name is random, so the condition is only a precaution.
        await run(opened.bucket.put, name, built.data)
    del built  # The copy that is read back takes its place in memory.
    session.context.metrics.packs.labels("uploaded").inc()
    try:
        data = (await run(opened.bucket.get, name)).data
        await run(pack.verify_pack, opened.keys, name, data, header, entries)
    except (
        pack.PackDamagedError,
        pack.NewerPackError,
        UnknownKeyError,
        NewerEncryptionError,
    ) as error:
        raise ColdStepError(f"the bucket returned other data than was uploaded: {error}") from None
    description = cold_pb2.MoveBodies(
        size_bytes=size_bytes,
        encryption_header=header,
        content_bytes=sum(entry.length_bytes for entry in entries),
    )
    return description, entries


async def _commit_locations(
    session: LeaderSession,
    description: cold_pb2.MoveBodies,
    bodies: Sequence[OutgoingBody],
    entries: Sequence[pack.PackEntry],
) -> int:
    count, remaining = 0, len(bodies)
    for batch in split_batches(
        zip(bodies, entries, strict=True),
        lambda pair: len(pair[0].summary),
        COMMAND_BODIES_MAX,
        COMMAND_SUMMARY_BYTES_MAX,
    ):
        remaining -= len(batch)
        command = cold_pb2.ColdCommand(move_bodies=description)
        command.move_bodies.seal = not remaining
        for body, entry in batch:
            command.move_bodies.bodies.add(
                index=entry.log_index,
                ordinal=entry.ordinal,
                offset_bytes=entry.offset_bytes,
                length_bytes=entry.length_bytes,
                summary=body.summary,
                source_pack=body.source_pack,
            )
        # A replica may have been added during the upload.
        await check_access(session)
        count += (await session.propose(command)).count
    return count
