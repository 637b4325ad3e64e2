"""Finds the messages of a thread in the query index, as the caller may see them."""

from __future__ import annotations

import numpy as np

from mailraft.node.query_index.arrays import Rows
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.table import QueryTable
from mailraft.node.query_index.table_filter import parse_numbers
from mailraft.node.query_index.threads import find_live_members, is_outside_trash
from mailraft.node.services import validate
from mailraft.node.services.reading.query_runner import QueryTurn
from mailraft.v1 import common_pb2
from mailraft.wire import tokens


def check_selection(thread_id: str, trash_filter: int, field_prefix: str = "") -> None:
    """Raise BAD_FIELD unless the fields `thread_id` and `trash` of a request are valid."""
    if not thread_id:
        raise validate.bad_field_error(f"{field_prefix}thread_id", "is required")
    if trash_filter not in common_pb2.TrashFilter.values():
        raise validate.bad_field_error(f"{field_prefix}trash", f"{trash_filter} is not valid")


def resolve(turn: QueryTurn, thread_id: str) -> int:
    """Return the current number of a thread. No message has the result for an unknown ID."""
    numbers = parse_numbers(tokens.parse_thread_id, [thread_id])
    if not numbers:
        return 0
    return turn.index.follow_merges(turn.account, numbers[0])[-1]


def find(turn: QueryTurn, thread: int) -> Steps[Rows]:
    """Return the rows of a thread's messages in the order of their numbers."""
    table = turn.index.table
    return (yield from turn.index.compute(lambda: find_live_members(table, [thread])))


def filter_trash(table: QueryTable, rows: Rows, trash: int, trash_filter: int) -> Rows:
    """Return those rows of a thread that a TrashFilter selects, given the Trash's number."""
    if trash_filter == common_pb2.TRASH_FILTER_INCLUDE:
        return rows
    if trash_filter == common_pb2.TRASH_FILTER_ONLY:
        return rows[table.map_labels(rows, lambda each: trash in each.mailboxes)]
    outside = rows[is_outside_trash(table, rows, trash)]
    return outside if len(outside) else rows


def sort_by_time(table: QueryTable, rows: Rows) -> Rows:
    """Sort rows by their received time, and keep the order of those with the same time."""
    return rows[np.argsort(table["received"][rows], kind="stable")]
