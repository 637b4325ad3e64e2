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
from mailraft.wire.memory import process_budget
from mailraft.wire.server.serialized import encode_tag
from mailraft.wire.varints import encode_varint

# The size limits of a node's cache and of one entry. The oldest entries are evicted first, and
# larger messages are not cached.
CACHE_BYTES_MAX = 32 * 1024 * 1024
ENTRY_BYTES_MAX = 4 * 1024
_OVERHEAD_BYTES = 256  # The approximate memory overhead of an entry.


_TAG = encode_tag(message_service_pb2.ListMessagesResponse.DESCRIPTOR.fields_by_name["messages"])


@dataclass(slots=True)
class _CachedSummary:
    encoded: bytes
    # The number and the UIDVALIDITY of each mailbox of the message.
    mailbox_versions: tuple[tuple[int, int], ...]
    size_bytes: int  # The approximate memory use of this entry.


class SummaryCache:
    """A node-wide cache of serialized messages, keyed by message view and stored record."""

    def __init__(self) -> None:
        # Every listed message is looked up here, and cachetools does its lookups in Python code.
        self._entries: OrderedDict[tuple[int, bytes], _CachedSummary] = OrderedDict()
        self._bytes = 0
        self._max_bytes = process_budget.scale(CACHE_BYTES_MAX)
        process_budget.register("message_cache", self, lambda self: self._bytes, self._max_bytes)

    def serialize(
        self, records: Sequence[bytes], converter: convert.MessageConverter, bytes_max: int
    ) -> list[bytes]:
        """Return stored message records serialized as fields of a ListMessagesResponse.

        The result contains as many messages as fit in `bytes_max`, but at least one.
        """
        messages: list[bytes] = []
        lookup, message_view, verified_versions = self._entries.get, converter.message_view, None
        for stored in records:
            entry = lookup((message_view, stored))
            if entry is None or (
                entry.mailbox_versions != verified_versions
                and not converter.are_mailbox_versions_current(entry.mailbox_versions)
            ):
                entry = _build_entry(stored, converter)
                self._insert((message_view, stored), entry)
            verified_versions = entry.mailbox_versions
            bytes_max -= len(entry.encoded)
            if bytes_max < 0 and messages:
                break
            messages.append(entry.encoded)
        return messages

    def _insert(self, key: tuple[int, bytes], entry: _CachedSummary) -> None:
        if entry.size_bytes > ENTRY_BYTES_MAX:
            return
        replaced = self._entries.pop(key, None)
        self._bytes += entry.size_bytes - (replaced.size_bytes if replaced else 0)
        self._entries[key] = entry
        while self._bytes > self._max_bytes:
            self._bytes -= self._entries.popitem(last=False)[1].size_bytes


def _build_entry(stored: bytes, converter: convert.MessageConverter) -> _CachedSummary:
    record = record_pb2.MessageRecord.FromString(stored)
    message = converter.to_proto(record).SerializeToString()
    encoded = b"".join((_TAG, encode_varint(len(message)), message))
    size_bytes = len(stored) + len(encoded) + _OVERHEAD_BYTES
    return _CachedSummary(encoded, converter.get_mailbox_versions(record), size_bytes)
