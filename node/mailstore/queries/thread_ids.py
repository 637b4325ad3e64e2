"""Resolves the IDs of threads that have been merged into other threads.

Only an ID from a caller needs this, because a merge rewrites the records of messages. The ID of a
merged thread stands for itself until its last message has been moved. In every state, a message is
therefore found under the thread ID that it shows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.v1.search_pb2 import MessageFilter
from mailraft.wire import tokens

_OPERATORS = ("all_of", "any_of", "none_of")


class ResolvedFilter(NamedTuple):
    """A filter whose `thread_id` conditions name current threads."""

    filter: MessageFilter
    # The threads that a replaced ID stands for now, or may have stood for earlier.
    merged_threads: frozenset[int]


def resolve(view: View, prefix: bytes, thread: int) -> int:
    """Return the thread that a number stands for, which is that number unless it was merged."""
    return follow_merges(view, prefix, thread)[-1]


def resolve_filter(serialized_filter: bytes, follow: Callable[[int], list[int]]) -> ResolvedFilter:
    """Parse a validated filter, and replace the IDs of merged threads by means of `follow`."""
    message_filter = MessageFilter.FromString(serialized_filter)
    merged_threads: set[int] = set()
    for condition in _find_thread_conditions(message_filter):
        with suppress(ValueError):  # A malformed ID matches no message.
            path = follow(tokens.parse_thread_id(condition.thread_id))
            if len(path) > 1:
                condition.thread_id = tokens.format_thread_id(path[-1])
                merged_threads.update(path)
    return ResolvedFilter(message_filter, frozenset(merged_threads))


def scan_member_numbers(view: View, prefix: bytes, thread: int) -> Iterator[int]:
    """Yield the numbers of the messages whose records name a thread, in ascending order."""
    start = keys.thread_member(prefix, thread)
    for key, _ in view.scan(start, keys.prefix_end(start[: -keys.U64.size])):
        yield keys.parse_message_number(key)


def follow_merges(view: View, prefix: bytes, thread: int) -> list[int]:
    """Return a thread and those into which it was merged in turn. The last one is current."""
    path = [thread]
    while stored := view.get(keys.thread_record(prefix, path[-1])):
        merged_into = record_pb2.ThreadRecord.FromString(stored).merged_into
        if not merged_into or any(scan_member_numbers(view, prefix, path[-1])):
            break
        path.append(merged_into)
    return path


def _find_thread_conditions(node: MessageFilter) -> Iterator[MessageFilter]:
    kind = node.WhichOneof("condition")
    if kind == "thread_id":
        yield node
    elif kind in _OPERATORS:
        for each in getattr(node, kind).filters:
            yield from _find_thread_conditions(each)
