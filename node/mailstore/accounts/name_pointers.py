"""The rows that lead from a folded name to its stored spellings (docs/design/gateway.md).

A pointer is stored before its name is created, and outlasts it (pointer_expiry.py). It may lead
nowhere, but a name that lacks its pointer does not exist. The same holds for the pointers of a
target.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.v1 import error_pb2
from mailraft.wire.name_search import FORWARD_ATTRIBUTE
from mailraft.wire.slots import compute_slot

# This is added to the number of a round that also stores target pointers. Such a round thus follows
# all others, and its number still tells which forced recoveries it covers.
TARGET_ROUND_OFFSET: Final = 2**24
_FOLDED_BYTES_MAX: Final = 2**16 - 1  # A key has two bytes for this length.


def update(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Apply an UpdateNamePointers command."""
    action, txn = command.update_name_pointers, context.txn
    if action.end_slot > ownership.read_slots(txn).stop:
        raise MailstoreError(
            error_pb2.ERROR_REASON_STALE_ROUTE, "the shard was split during a round"
        )
    for pointer in action.pointers:
        ownership.check_owned(txn, pointer.base_name)
        txn.put(get_key(pointer), b"")
    if action.started_round or action.completed_round:
        record = txn.edit_or_create(keys.NAME_POINTERS_RECORD, record_pb2.NamePointersRecord)
        record.format = rules.FORMAT
        record.started_round = max(record.started_round, action.started_round)
        record.completed_round = max(record.completed_round, action.completed_round)
    return command_pb2.Reply(format=rules.FORMAT, login=command_pb2.LoginOutcome())


def check_round(context: CommandContext, pointer_round: int) -> None:
    """Reject a new name that may lack its pointer, if the current round may not list it either."""
    if pointer_round < read_rounds(context.txn).started_round:
        raise MailstoreError(
            error_pb2.ERROR_REASON_OVERLOADED, "the name pointers are being rebuilt; retry later"
        )


def check_target_round(context: CommandContext, pointer_round: int) -> None:
    """Reject the targets of an existing name if they may lack their pointers."""
    if includes_targets(read_rounds(context.txn).started_round):
        check_round(context, pointer_round)


def includes_targets(round_number: int) -> bool:
    """Return whether a round stores target pointers as well as name pointers."""
    return round_number > TARGET_ROUND_OFFSET


def list_forwarding_targets(attributes: Iterable[record_pb2.Attribute]) -> list[str]:
    """Return the forwarding addresses among the attributes of an account."""
    values = (each.value for each in attributes if each.key == FORWARD_ATTRIBUTE)
    return [line for each in values for line in each.split("\n") if line]


def read_rounds(view: View) -> record_pb2.NamePointersRecord:
    """Return the last rounds that have started and completed in a shard."""
    return record_pb2.NamePointersRecord.FromString(view.get(keys.NAME_POINTERS_RECORD) or b"")


def get_key(pointer: command_pb2.NamePointer) -> bytes:
    """Return the storage key of a pointer."""
    return build_key(compute_slot(pointer.base_name), pointer.folded_name, pointer.name)


def build_key(slot: int, folded: str, name: str) -> bytes:
    """Return the key of a pointer in a command. Raises BAD_FIELD if no key can hold its name."""
    if len(folded.encode()) > _FOLDED_BYTES_MAX:
        raise bad_field_error("the folded name of a pointer is too long")
    return keys.name_pointer(slot, folded, name)


def list_spellings(view: View, base_name: str, folded: str, count: int) -> list[str]:
    """Return at most `count` of the names to which the pointers of a folded name lead."""
    start = keys.name_pointer(compute_slot(base_name), folded)
    rows = islice(view.scan(start, keys.prefix_end(start)), count)
    return [key[len(start) :].decode() for key, _ in rows]
