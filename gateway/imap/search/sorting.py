"""Orders messages by the criteria of SORT (RFC 5256 section 3, RFC 5957)."""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

from mailraft.client import AsyncClient, MessageView
from mailraft.common.pacing import Pacer, iterate_paced
from mailraft.gateway.imap.mailbox import tables
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.mailboxes import uids
from mailraft.gateway.mailboxes.imap_errors import NoError
from mailraft.mime.collation import collation_key
from mailraft.mime.subjects import extract_base_subject
from mailraft.v1 import message_pb2

MESSAGES_MAX: Final = 100_000  # SORT and THREAD hold the keys of all messages in memory.
_RUN_LENGTH: Final = 2_000  # list.sort cannot yield, so it only gets short runs.


async def read_envelopes(
    client: AsyncClient, selected: SelectedMailbox, matches: uids.Ranges
) -> AsyncIterator[tuple[int, message_pb2.Message]]:
    """Yield the UID and envelope of each message that still exists, in UID order."""
    if uids.count(matches) > MESSAGES_MAX:
        raise NoError(f"SORT and THREAD are limited to {MESSAGES_MAX} messages", "LIMIT")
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
    keys: dict[str, dict[int, Any]] = {name: {} for name in descending if name != "SIZE"}
    order: list[int] = []
    async for uid, message in read_envelopes(client, selected, matches):
        order.append(uid)
        for name, column in keys.items():
            column[uid] = _SORT_KEYS[name](message)
    if "SIZE" in descending:
        keys["SIZE"] = await tables.read_sizes(client, selected, matches)
        order = [uid async for uid in iterate_paced(order) if uid in keys["SIZE"]]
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


def _mailbox_key(addresses: Sequence[message_pb2.Address]) -> bytes:
    return collation_key(addresses[0].mailbox) if addresses else b""


def _display_key(addresses: Sequence[message_pb2.Address]) -> bytes:
    """Return the DISPLAYFROM or DISPLAYTO sort key of an address list (RFC 5957 section 3)."""
    if not addresses:
        return b""
    first = addresses[0]
    return collation_key(first.name or "@".join(filter(None, (first.mailbox, first.host))))


_SORT_KEYS: Final[dict[str, Callable[[message_pb2.Message], int | bytes]]] = {
    "ARRIVAL": get_arrival_time_s,
    "DATE": get_sent_time_s,
    "SUBJECT": lambda message: collation_key(
        extract_base_subject(message.derived.envelope.subject)[0]
    ),
    "FROM": lambda message: _mailbox_key(message.derived.envelope.from_addrs),
    "TO": lambda message: _mailbox_key(message.derived.envelope.to_addrs),
    "CC": lambda message: _mailbox_key(message.derived.envelope.cc_addrs),
    "DISPLAYFROM": lambda message: _display_key(message.derived.envelope.from_addrs),
    "DISPLAYTO": lambda message: _display_key(message.derived.envelope.to_addrs),
}
