"""Finds the entries that a forced recovery moves from the old history of a shard to the new one.

A leader that is cut off appends entries that it cannot commit, and its successor gives the same
UIDs and IDs to other mail. If the deposed leader then becomes the survivor, its entries must take
their numbers from the raised counters of the new history. It has reported none of their results.

The uncommitted entries of a follower stay where they are, because their leader has usually
acknowledged them with their IDs.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Entry, EntryKind

# The recovery ends the splits, packs and clock corrections of the old history.
_BOUND_TO_HISTORY: Final = frozenset({"split", "cold", "adjust_clock"})


def select_movable(uncommitted: Iterable[Entry], led_term: int) -> list[Entry]:
    """Return the last entries of a log, as far as a replica has proposed them in `led_term`."""
    tail: list[Entry] = []
    for entry in uncommitted:
        if entry.term == led_term and _is_movable(entry):
            tail.append(entry)
        else:
            tail.clear()
    return tail


def _is_movable(entry: Entry) -> bool:
    if entry.kind is not EntryKind.COMMAND:
        return False
    commands = command_pb2.CommandBatch.FromString(entry.payload).commands
    return all(each.WhichOneof("action") not in _BOUND_TO_HISTORY for each in commands)
