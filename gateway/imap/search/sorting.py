"""Orders messages by the criteria of SORT (RFC 5256 section 3, RFC 5957).

A node sorts them in its query index. The gateway reads and sorts the envelopes itself only if they
are few, or if the node cannot, as before release 0.7.0.
"""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

from mailraft.client import AsyncClient, Consistency, MessageView, errors
from mailraft.common.pacing import Pacer, iterate_paced
from mailraft.gateway.imap.mailbox import tables
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.mailboxes import uids
from mailraft.gateway.mailboxes.imap_errors import NoError
from mailraft.v1 import message_pb2
from mailraft.wire import imap_sort

MESSAGES_MAX: Final = imap_sort.UIDS_MAX  # THREAD holds the keys of all messages in memory.
# Fewer envelopes than this are read in less time than the fixed cost of a sort on the node.
NODE_SORT_MESSAGES_MIN: Final = 200
_RUN_LENGTH: Final = 2_000  # list.sort cannot yield, so it only gets short runs.


async def read_envelopes(
    client: AsyncClient, selected: SelectedMailbox, matches: uids.Ranges
) -> AsyncIterator[tuple[int, message_pb2.Message]]:
    """Yield the UID and envelope of each message that still exists, in UID order."""
    _check_count(matches)
    pacer = Pacer()
    async for message in selected.iter_messages(client, matches, MessageView.ENVELOPE):
        yield selected.get_membership(message).uid, message
        await pacer.checkpoint()


async def sort_messages(
    client: AsyncClient, selected: SelectedMailbox, matches: uids.Ranges, criteria: Sequence[str]
) -> list[int]:
    """Return the given UIDs ordered by SORT criteria. A leading minus sign reverses a criterion."""
    descending: dict[str, bool] = {}
    for criterion in criteria:  # A repeated criterion cannot break a tie that it left before.
        descending.setdefault(criterion.removeprefix("-"), criterion.startswith("-"))
    _check_count(matches)
    sizes: dict[int, int] = {}
    if "SIZE" in descending:
        sizes = await tables.read_sizes(client, selected, matches)
        wanted = sorted(sizes)
    else:
        wanted = list(uids.iter_numbers(matches))
    if len(wanted) < NODE_SORT_MESSAGES_MIN:
        return await _sort_envelopes(client, selected, matches, descending, sizes)
    try:
        return await client.sort_uids(
            selected.account,
            selected.mailbox_id,
            wanted,
            list(descending.items()),
            uid_validity=selected.uid_validity,
            sizes_bytes=[sizes[uid] for uid in wanted] if sizes else (),
            consistency=Consistency.SESSION,
        )
    except errors.UnimplementedError, errors.OverloadedError, errors.DeadlineExceededError:
        return await _sort_envelopes(client, selected, matches, descending, sizes)


def _check_count(matches: uids.Ranges) -> None:
    if uids.count(matches) > MESSAGES_MAX:
        raise NoError(f"SORT and THREAD are limited to {MESSAGES_MAX} messages", "LIMIT")


async def _sort_envelopes(
    client: AsyncClient,
    selected: SelectedMailbox,
    matches: uids.Ranges,
    descending: dict[str, bool],
    sizes: dict[int, int],
) -> list[int]:
    keys: dict[str, dict[int, Any]] = {name: {} for name in descending if name != "SIZE"}
    order: list[int] = []
    async for uid, message in read_envelopes(client, selected, matches):
        if uid in sizes or "SIZE" not in descending:
            order.append(uid)
        for name, column in keys.items():
            column[uid] = _make_key(name, message)
    keys["SIZE"] = sizes
    for name in reversed(descending):
        order = await sort_paced(order, keys[name].__getitem__, reverse=descending[name])
    return order


async def sort_paced(
    items: list[int], key: Callable[[int], Any], *, reverse: bool = False
) -> list[int]:
    """Return the items in the same order as sorted(), but without blocking the event loop."""
    if len(items) <= _RUN_LENGTH:
        return sorted(items, key=key, reverse=reverse)
    runs = [
        sorted(items[start : start + _RUN_LENGTH], key=key, reverse=reverse)
        async for start in iterate_paced(range(0, len(items), _RUN_LENGTH))
    ]
    return [item async for item in iterate_paced(heapq.merge(*runs, key=key, reverse=reverse))]


def get_arrival_time_s(message: message_pb2.Message) -> int:
    """Return the internal date of a message in whole seconds, the precision of INTERNALDATE."""
    return message.internal_time_ms // 1000


def get_sent_time_s(message: message_pb2.Message) -> int:
    """Return the sent date, or the internal date if there is none (RFC 5256 section 2.2)."""
    envelope = message.derived.envelope
    if envelope.HasField("sent_time_ms"):
        return envelope.sent_time_ms // 1000
    return get_arrival_time_s(message)


def _make_key(criterion: str, message: message_pb2.Message) -> int | bytes:
    if criterion == "ARRIVAL":
        return get_arrival_time_s(message)
    if criterion == "DATE":
        return get_sent_time_s(message)
    return imap_sort.TEXT_KEYS[criterion](message.derived.envelope)
