"""Archives the tombstones of a shard, and expires its name pointers and target pointers."""

from __future__ import annotations

from typing import Final

from mailraft.internal.v1.command_pb2 import Command, PointerChange, RemoveLeftovers
from mailraft.internal.v1.name_pointer_service_pb2 import NameStatus
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts import pointer_expiry, tombstones
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.splits import ownership
from mailraft.node.services.leftovers.cleanup import STEP_ROWS, ShardCleanup
from mailraft.wire import target_pointers

# This is far longer than the time between storing a pointer and creating its name.
MARK_AGE_MIN_MS: Final = 12 * 3_600_000


async def archive_tombstones(cleanup: ShardCleanup) -> None:
    """Archive the tombstones of large accounts and of earlier releases, and expire old names."""
    slots = ownership.read_slots(cleanup.view)
    start = keys.U16.pack(slots.start)
    end = keys.U16.pack(slots.stop)
    while rows := cleanup.view.read_first_rows(start, end, STEP_ROWS):
        start = keys.skip_account(rows[-1][0])
        names = [keys.parse_account(key).decode() for key, _ in rows if keys.is_tombstone(key)]
        if names:
            await cleanup.commit(Command(remove_leftovers=RemoveLeftovers(archived_accounts=names)))
        await cleanup.pause(len(rows))
    if tombstones.has_expired_names(cleanup.view, cleanup.node.stamp_ms()):
        await cleanup.commit(Command(remove_leftovers=RemoveLeftovers(expire_deletions=True)))


async def expire_pointers(cleanup: ShardCleanup) -> None:
    """Mark the pointers that lead nowhere, and remove those that have been marked for long."""
    slots = ownership.read_slots(cleanup.view)
    start = keys.name_pointers(slots.start)
    end = keys.name_pointers(slots.stop)
    while page := await cleanup.read_page(start, end):
        start = page[-1][0] + b"\0"
        # The age is taken first, so that the names are read after the marks have reached it.
        jumps = ClockJumps.read(cleanup.view, cleanup.node.stamp_ms())
        changes = [_parse_pointer(key, value) for key, value in page]
        statuses = await cleanup.describe(each.name for each in changes)
        action = RemoveLeftovers()
        for change in changes:
            if change.name in statuses:
                change.action = _choose_action(change, statuses[change.name], jumps)
            if change.action:
                action.pointers.append(change)
        if action.pointers:
            await cleanup.commit(Command(remove_leftovers=action))


def _parse_pointer(key: bytes, value: bytes) -> PointerChange:
    slot, folded, name = keys.parse_name_pointer(key)
    mark_ms = pointer_expiry.parse_mark_ms(value)
    return PointerChange(slot=slot, folded_name=folded, name=name, expected_mark_ms=mark_ms)


def _choose_action(
    pointer: PointerChange, status: NameStatus, jumps: ClockJumps
) -> PointerChange.Action.ValueType:
    mark_ms = pointer.expected_mark_ms
    if _is_used(pointer, status):
        return PointerChange.ACTION_UNMARK if mark_ms else PointerChange.ACTION_UNSPECIFIED
    # A mark lies in the future after a rewind of the clock.
    if not 0 < mark_ms <= jumps.now_ms:
        return PointerChange.ACTION_MARK
    if not jumps.has_elapsed(mark_ms, MARK_AGE_MIN_MS):
        return PointerChange.ACTION_UNSPECIFIED
    if status.deleted_incarnation and not target_pointers.is_key(pointer.folded_name):
        return PointerChange.ACTION_ARCHIVE
    return PointerChange.ACTION_REMOVE


def _is_used(pointer: PointerChange, status: NameStatus) -> bool:
    if not target_pointers.is_key(pointer.folded_name):
        return bool(status.incarnation) or status.is_alias
    needed = target_pointers.list_stored_keys(pointer.name, status.targets)
    return any(key == pointer.folded_name for _, key in needed)
