"""Applies the commands of cold storage, which cold.proto describes.

A command may come from a leader whose view of the state is arbitrarily old, so each one checks its
preconditions again. Repeating a command changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Sized
from typing import Any

from mailraft.internal.v1 import cold_pb2, command_pb2, split_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.cold import names, packs
from mailraft.node.mailstore.errors import (
    MailstoreError,
    UnknownFormatError,
    bad_field_error,
    limit_reached_error,
)
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.transaction import CommandContext, Transaction
from mailraft.v1 import error_pb2

# The marker of a deposed leader may reach the bucket late, and must still be recognized.
RECENT_CLAIMS = 32


def apply(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Run the action of a ColdCommand."""
    action = command.cold.WhichOneof("action") or ""
    if action not in _HANDLERS:
        raise UnknownFormatError(
            f"log entry {context.entry_index} contains a command that this version does not support"
        )
    outcome = _HANDLERS[action](context, getattr(command.cold, action))
    return command_pb2.Reply(format=rules.FORMAT, cold=outcome)


def check_proposal(command: cold_pb2.ColdCommand, bodies: Sequence[bytes]) -> None:
    """Raise ValueError if a command has no action, or does not describe the bodies it carries."""
    if command.WhichOneof("action") not in _HANDLERS:
        raise ValueError("the cold storage command has no supported action")
    if [body.length_bytes for body in command.recall_bodies.bodies] != list(map(len, bodies)):
        raise ValueError("the cold storage command does not match its bodies")


def _register_pack(context: CommandContext, command: cold_pb2.RegisterPack) -> cold_pb2.ColdOutcome:
    txn = context.txn
    _check_id(command.pack)
    if not command.prefix:
        raise bad_field_error("prefix: must not be empty")
    if txn.get_many([keys.pack(command.pack), keys.abandoned_pack(command.pack)]) != [None, None]:
        raise _state_error(f"pack {command.pack.hex()} was registered before")
    shard = packs.edit_shard(txn)
    if shard.is_detaching:
        raise _state_error("the shard is being detached from the bucket")
    if ownership.read_split(txn).phase == split_pb2.SPLIT_PHASE_COMMITTED:
        # A child that is recovered from these rows would use a pack that the parent alone deletes.
        raise _state_error("no pack is written until the split of the shard has finished")
    # The ID of the first pack supplies the randomness that a state machine cannot generate.
    shard.directory = shard.directory or f"{command.prefix}/{command.pack.hex()}"
    shard.history = shard.history or command.pack
    shard.packs += 1
    pack = cold_pb2.PackRecord(
        format=rules.FORMAT,
        name=names.pack_name(shard, command.pack, ownership.read_slots(txn)),
        state=cold_pb2.PACK_STATE_OPEN,
        registered_ms=context.now_ms,
    )
    txn.put(keys.pack(command.pack), pack)
    return cold_pb2.ColdOutcome(count=1, name=pack.name)


def _begin_history(context: CommandContext, command: cold_pb2.BeginHistory) -> cold_pb2.ColdOutcome:
    _check_id(command.history)
    shard = context.txn.read(keys.COLD_SHARD, cold_pb2.ColdShardRecord)
    if shard is None or not shard.directory or shard.history:
        return cold_pb2.ColdOutcome()
    packs.edit_shard(context.txn).history = command.history
    return cold_pb2.ColdOutcome(count=1)


def _move_bodies(context: CommandContext, command: cold_pb2.MoveBodies) -> cold_pb2.ColdOutcome:
    txn = context.txn
    _check_count(command.bodies)
    pack = txn.edit(keys.pack(command.pack), cold_pb2.PackRecord)
    if pack is None or pack.state != cold_pb2.PACK_STATE_OPEN:
        raise _state_error(f"pack {command.pack.hex()} is not open")
    _describe_object(txn, pack, command)
    count = sum(_move_body(context, command, body) for body in command.bodies)
    if pack.live_bytes > pack.content_bytes:
        raise bad_field_error("content_bytes: is less than the total length of the bodies")
    if command.seal:
        packs.seal(packs.edit_shard(txn), pack, context.now_ms)
    return cold_pb2.ColdOutcome(count=count)


def _describe_object(
    txn: Transaction, pack: cold_pb2.PackRecord, command: cold_pb2.MoveBodies
) -> None:
    """Store the properties of a pack's object, or check that they are unchanged."""
    stated = command.size_bytes, command.encryption_header, command.content_bytes
    if not command.encryption_header:
        raise bad_field_error("encryption_header: must not be empty")
    if not 0 < command.content_bytes <= command.size_bytes <= rules.BODY_MAX_BYTES:
        raise bad_field_error("size_bytes: must be at least content_bytes, which must be positive")
    if not pack.size_bytes:
        pack.size_bytes, pack.encryption_header, pack.content_bytes = stated
        packs.edit_shard(txn).pack_bytes += pack.size_bytes
    elif stated != (pack.size_bytes, pack.encryption_header, pack.content_bytes):
        raise _state_error(f"pack {command.pack.hex()} already describes a different object")


def _move_body(
    context: CommandContext, command: cold_pb2.MoveBodies, body: cold_pb2.MovedBody
) -> bool:
    """Locate one body in the command's pack, and return False if it is skipped."""
    txn, index, ordinal = context.txn, body.index, body.ordinal
    if not body.length_bytes or body.offset_bytes + body.length_bytes > command.size_bytes:
        raise bad_field_error(f"bodies: body {index}/{ordinal} is not within the pack")
    if txn.get(keys.blob(index, ordinal)) is None:
        return False
    current = txn.read(keys.cold_body(index, ordinal), cold_pb2.ColdBodyRecord)
    if body.source_pack != (b"" if current is None else current.pack):
        return False
    summary = body.summary
    if current is None:
        txn.delete_body(index, ordinal)
        shard = packs.edit_shard(txn)
        shard.release_index = max(shard.release_index, index)
    else:
        _check_length(current, body)
        summary = summary or current.summary
        packs.remove_body(txn, index, ordinal, context.now_ms)
    location = cold_pb2.ColdBodyRecord(
        format=rules.FORMAT,
        pack=command.pack,
        offset_bytes=body.offset_bytes,
        length_bytes=body.length_bytes,
        summary=summary,
    )
    packs.add_body(txn, index, ordinal, location)
    return True


def _seal_packs(context: CommandContext, command: cold_pb2.SealPacks) -> cold_pb2.ColdOutcome:
    _check_count(command.packs)
    txn, count = context.txn, 0
    for pack_id in command.packs:
        pack = txn.edit(keys.pack(pack_id), cold_pb2.PackRecord)
        if pack is not None and pack.state == cold_pb2.PACK_STATE_OPEN:
            packs.seal(packs.edit_shard(txn), pack, context.now_ms)
            count += 1
    return cold_pb2.ColdOutcome(count=count)


def _forget_packs(context: CommandContext, command: cold_pb2.ForgetPacks) -> cold_pb2.ColdOutcome:
    _check_count(command.packs)
    txn, count = context.txn, 0
    for pack_id in command.packs:
        pack = txn.read(keys.pack(pack_id), cold_pb2.PackRecord)
        if pack is not None and pack.state == cold_pb2.PACK_STATE_DEAD:
            txn.delete(keys.pack(pack_id))
            shard = packs.edit_shard(txn)
            shard.packs -= 1
            shard.pack_bytes -= pack.size_bytes
            shard.dead_packs -= 1
            shard.dead_pack_bytes -= pack.size_bytes
            if not pack.size_bytes and not pack.keep_object:
                has_slots = names.parse_slots(pack.name) != ownership.ALL_SLOTS
                directory = names.parse_directory(pack.name) if has_slots else ""
                txn.put(keys.abandoned_pack(pack_id), directory.encode())
                shard.abandoned_packs += 1
            count += 1
    return cold_pb2.ColdOutcome(count=count)


def _recall_bodies(context: CommandContext, command: cold_pb2.RecallBodies) -> cold_pb2.ColdOutcome:
    _check_count(command.bodies)
    if len(command.bodies) != context.body_count:
        raise bad_field_error("bodies: the command must carry one body for each element")
    txn, count = context.txn, 0
    for carried, body in enumerate(command.bodies, context.body_base):
        current = txn.read(keys.cold_body(body.index, body.ordinal), cold_pb2.ColdBodyRecord)
        if current is not None:
            _check_length(current, body)
            packs.remove_body(txn, body.index, body.ordinal, context.now_ms)
            txn.restore_body(body.index, body.ordinal, carried)
            count += 1
        # No reader can know the position of the carried copy, so it needs no grace period.
        txn.delete_body(context.entry_index, carried)
    if txn.get(keys.COLD_SHARD) is not None:
        packs.edit_shard(txn).release_index = context.entry_index
    if count:
        packs.edit_shard(txn).progress.ClearField("cursor")
    return cold_pb2.ColdOutcome(count=count)


def _save_progress(
    context: CommandContext, progress: cold_pb2.MoveProgress
) -> cold_pb2.ColdOutcome:
    _check_count(progress.marks)
    packs.edit_shard(context.txn).progress.CopyFrom(progress)
    return cold_pb2.ColdOutcome()


def _renew_claim(context: CommandContext, command: cold_pb2.RenewClaim) -> cold_pb2.ColdOutcome:
    _check_id(command.claim)
    _check_count(command.listed_claims)
    current = context.txn.read(keys.COLD_SHARD, cold_pb2.ColdShardRecord)
    if current is None or not current.directory or command.claim in current.claims:
        return cold_pb2.ColdOutcome()
    shard = packs.edit_shard(context.txn)
    kept = {*command.listed_claims, *shard.claims[-RECENT_CLAIMS:]}
    shard.claims[:] = [*(each for each in shard.claims if each in kept), command.claim]
    shard.claim_history = shard.history
    return cold_pb2.ColdOutcome(count=1)


def _begin_detach(context: CommandContext, _: cold_pb2.BeginDetach) -> cold_pb2.ColdOutcome:
    current = context.txn.read(keys.COLD_SHARD, cold_pb2.ColdShardRecord)
    if current is None or not current.directory or current.is_detaching:
        return cold_pb2.ColdOutcome()
    packs.edit_shard(context.txn).is_detaching = True
    return cold_pb2.ColdOutcome(count=1)


def _finish_detach(context: CommandContext, _: cold_pb2.FinishDetach) -> cold_pb2.ColdOutcome:
    current = context.txn.read(keys.COLD_SHARD, cold_pb2.ColdShardRecord)
    if current is None or not current.is_detaching or current.packs:
        return cold_pb2.ColdOutcome()
    shard = packs.edit_shard(context.txn)
    shard.directory, shard.history, shard.claim_history = "", b"", b""
    shard.is_detaching = False
    del shard.earlier_histories[:], shard.claims[:]
    return cold_pb2.ColdOutcome(count=1)


def _check_id(random_id: bytes) -> None:
    if len(random_id) != names.ID_BYTES:
        raise bad_field_error(f"the ID of a pack or history must be {names.ID_BYTES} bytes long")


def _check_count(items: Sized) -> None:
    if len(items) > rules.MESSAGES_PER_COMMAND_MAX:
        raise limit_reached_error("bodies or packs per command", rules.MESSAGES_PER_COMMAND_MAX)


def _check_length(
    current: cold_pb2.ColdBodyRecord, body: cold_pb2.MovedBody | cold_pb2.RecalledBody
) -> None:
    if body.length_bytes != current.length_bytes:
        raise bad_field_error(
            f"bodies: body {body.index}/{body.ordinal} has {current.length_bytes} bytes, "
            f"not {body.length_bytes}"
        )


def _state_error(message: str) -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_STATE_MISMATCH, message)


_HANDLERS: dict[str, Callable[[CommandContext, Any], cold_pb2.ColdOutcome]] = {
    "register_pack": _register_pack,
    "begin_history": _begin_history,
    "move_bodies": _move_bodies,
    "seal_packs": _seal_packs,
    "forget_packs": _forget_packs,
    "recall_bodies": _recall_bodies,
    "save_progress": _save_progress,
    "renew_claim": _renew_claim,
    "begin_detach": _begin_detach,
    "finish_detach": _finish_detach,
}
