"""A cache of serialized messages for ListMessages responses.

The serialized form depends only on the message's stored record and on the UIDVALIDITY of its
mailboxes. The record is the cache key and the UIDVALIDITY values are checked on each hit, so the
cache never returns stale data.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

from mailraft.internal.v1 import record_pb2
from mailraft.node.services import convert
from mailraft.v1 import message_service_pb2
from mailraft.wire.server.ready import tag
from mailraft.wire.varints import varint

# The size limits of a node's cache and of one entry. The oldest entries are evicted first, and
# larger messages are not cached.
KEPT_BYTES_MAX = 32 * 1024 * 1024
ONE_BYTES_MAX = 4 * 1024
_OVERHEAD_BYTES = 256  # The approximate memory overhead of an entry.


_TAG = tag(message_service_pb2.ListMessagesResponse.DESCRIPTOR.fields_by_name["messages"])


@dataclass(slots=True)
class _Summary:
    in_reply: bytes
    # The number and the UIDVALIDITY of each mailbox of the message.
    places: tuple[tuple[int, int], ...]
    size_bytes: int  # The approximate memory use of this entry.


class Summaries:
    """A node-wide cache of serialized messages, keyed by message view and stored record."""

    def __init__(self) -> None:
        # Every listed message is looked up here, and cachetools does its lookups in Python code.
        self._kept: OrderedDict[tuple[int, bytes], _Summary] = OrderedDict()
        self._bytes = 0

    def of(self, records: Sequence[bytes], show: convert.Messages, bytes_max: int) -> list[bytes]:
        """Return stored message records serialized as fields of a ListMessagesResponse.

        The result contains as many messages as fit in `bytes_max`, but at least one.
        """
        messages: list[bytes] = []
        kept, shown, agreed = self._kept.get, show.shown, None
        for stored in records:
            found = kept((shown, stored))
            if found is None or (found.places != agreed and not show.agrees(found.places)):
                found = _made(stored, show)
                self._keep((shown, stored), found)
            agreed = found.places
            bytes_max -= len(found.in_reply)
            if bytes_max < 0 and messages:
                break
            messages.append(found.in_reply)
        return messages

    def _keep(self, key: tuple[int, bytes], made: _Summary) -> None:
        if made.size_bytes > ONE_BYTES_MAX:
            return
        replaced = self._kept.pop(key, None)
        self._bytes += made.size_bytes - (replaced.size_bytes if replaced else 0)
        self._kept[key] = made
        while self._bytes > KEPT_BYTES_MAX:
            self._bytes -= self._kept.popitem(last=False)[1].size_bytes


def _made(stored: bytes, show: convert.Messages) -> _Summary:
    record = record_pb2.MessageRecord.FromString(stored)
    message = show.show(record).SerializeToString()
    in_reply = b"".join((_TAG, varint(len(message)), message))
    size_bytes = len(stored) + len(in_reply) + _OVERHEAD_BYTES
    return _Summary(in_reply, show.places_of(record), size_bytes)
