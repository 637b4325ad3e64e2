"""Evaluates a valid filter for many rows of a message table at once.

The predicates of mailstore/queries/filters.py define the results. A condition for which the table
has no column is left undecided, and those predicates then decide it from the message's record.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

import numpy as np

from mailraft.node.query_index.arrays import Column, Mask, Rows
from mailraft.node.query_index.table import NO_DATE, NUMBER_MAX, MessageLabel, QueryTable
from mailraft.v1.search_pb2 import MessageFilter, TimeRange
from mailraft.wire import tokens

_OPERATORS = ("all_of", "any_of", "none_of")
_RECORD_CONDITIONS = frozenset({"header", "text", "saved", "modseq_min", "uid_set"})
_THREAD_SUFFIX = "_in_thread_have_keyword"


def list_conditions(node: MessageFilter) -> Iterator[str]:
    """Yield the field name of each condition in a filter."""
    kind = node.WhichOneof("condition")
    if kind in _OPERATORS:
        for each in getattr(node, kind).filters:
            yield from list_conditions(each)
    elif kind is not None:
        yield kind


def depends_on_threads(node: MessageFilter) -> bool:
    """Return whether a change to one message can affect the match of another."""
    return any(each.endswith(_THREAD_SUFFIX) for each in list_conditions(node))


def needs_records(node: MessageFilter) -> bool:
    """Return whether a filter has a condition for which the table has no column."""
    return not _RECORD_CONDITIONS.isdisjoint(list_conditions(node))


def parse_numbers(parse: Callable[[str], int], ids: Iterable[str]) -> list[int]:
    """Return the numbers of those IDs that can be in a table."""
    numbers = []
    for each in ids:
        with suppress(ValueError):
            numbers.append(parse(each))
    return [each for each in numbers if each <= NUMBER_MAX]


def evaluate(node: MessageFilter, table: QueryTable, rows: Rows, mailbox: int) -> tuple[Mask, Mask]:
    """Return which rows certainly match a filter, and which possibly or certainly do.

    The condition `deleted` refers to `mailbox`, or with 0, to any mailbox. If the filter depends on
    threads, `rows` must consist of entire threads.
    """
    kind = node.WhichOneof("condition")
    if kind is None:
        return np.ones(len(rows), bool), np.ones(len(rows), bool)
    if kind in _OPERATORS:
        combine = np.logical_and if kind == "all_of" else np.logical_or
        operands = (evaluate(each, table, rows, mailbox) for each in getattr(node, kind).filters)
        certain, possible = next(operands)
        for other_certain, other_possible in operands:
            certain, possible = combine(certain, other_certain), combine(possible, other_possible)
        return (~possible, ~certain) if kind == "none_of" else (certain, possible)
    if kind.endswith(_THREAD_SUFFIX):
        result: Mask | None = _test_threads(kind, getattr(node, kind).lower(), table, rows)
    elif test := _compile_label_test(kind, node, mailbox):
        result = table.map_labels(rows, test)
    else:
        result = _test_column(kind, node, table, rows)
    if result is None:
        return np.zeros(len(rows), bool), np.ones(len(rows), bool)
    return result, result


def _compile_label_test(
    kind: str, node: MessageFilter, mailbox: int
) -> Callable[[MessageLabel], bool] | None:
    match kind:
        case "in_mailbox_id":
            wanted = tokens.parse_mailbox_id(node.in_mailbox_id)
            return lambda each: wanted in each.mailboxes
        case "in_other_than":
            excluded = set(map(tokens.parse_mailbox_id, node.in_other_than.ids))
            return lambda each: not excluded.issuperset(each.mailboxes)
        case "has_keyword" | "not_keyword":
            keyword, is_wanted = getattr(node, kind).lower(), kind == "has_keyword"
            return lambda each: (keyword in each.keywords) == is_wanted
        case "deleted":
            return lambda each: any(
                deleted == node.deleted and mailbox in (0, number)
                for number, deleted in zip(each.mailboxes, each.deleted, strict=True)
            )
        case "has_attachment":
            return lambda each: each.has_attachment == node.has_attachment
        case _:
            return None


def _test_column(kind: str, node: MessageFilter, table: QueryTable, rows: Rows) -> Mask | None:
    match kind:
        case "size_min_bytes":
            return table["size"][rows] >= node.size_min_bytes
        case "size_below_bytes":
            return table["size"][rows] < node.size_below_bytes
        case "received":
            return _test_range(table["received"][rows], node.received)
        case "sent":
            times = table["sent"][rows]
            return _test_range(times, node.sent) & (times > NO_DATE)
        case "thread_id":
            threads = parse_numbers(tokens.parse_thread_id, [node.thread_id])
            return np.isin(table["thread"][rows], threads)
        case "ids":
            numbers = parse_numbers(tokens.parse_message_id, node.ids.ids)
            return np.isin(table["number"][rows], numbers)
        case _:
            return None


def _test_range(times: Column, bounds: TimeRange) -> Mask:
    result = np.ones(len(times), bool)
    if bounds.HasField("from_ms"):
        result &= times >= bounds.from_ms
    if bounds.HasField("below_ms"):
        result &= times < bounds.below_ms
    return result


def _test_threads(kind: str, keyword: str, table: QueryTable, rows: Rows) -> Mask:
    # All messages of a thread have a keyword if none of them lacks it.
    is_present = not kind.startswith("all")
    is_decisive = table.map_labels(
        rows, lambda each: bool(each.mailboxes) and (keyword in each.keywords) == is_present
    )
    threads = table["thread"][rows]
    return np.isin(threads, threads[is_decisive], invert=not kind.startswith("some"))
