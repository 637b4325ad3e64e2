"""A cache of messages as ListMessages answers them, serialized.

What is shown of a message follows from its stored record and the UIDVALIDITY of its mailboxes, and
from nothing else. Both are compared, so what is kept is never out of date: a change of the message
stores another record.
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

# Of all that a node keeps; past it what came first goes. A larger one is made each time.
KEPT_BYTES_MAX = 32 * 1024 * 1024
ONE_BYTES_MAX = 4 * 1024
_OVERHEAD_BYTES = 256  # of an entry, about


_TAG = tag(message_service_pb2.ListMessagesResponse.DESCRIPTOR.fields_by_name["messages"])


@dataclass(slots=True)
class _Summary:
    in_reply: bytes
    places: tuple[tuple[int, int], ...]  # mailboxes, and the UIDVALIDITY of each
    size_bytes: int  # of memory, about


class Summaries:
    """Of one node, all its shards: equal records look the same to all their readers."""

    def __init__(self) -> None:
        # Every listed message is looked up here, and cachetools does its lookups in Python code.
        self._kept: OrderedDict[tuple[int, bytes], _Summary] = OrderedDict()
        self._bytes = 0

    def of(self, records: Sequence[bytes], show: convert.Messages, bytes_max: int) -> list[bytes]:
        """The messages of stored records, as they lie in the reply of a list of messages: as many
        as fit, and at least one.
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
