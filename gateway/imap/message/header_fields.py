"""Selects header fields by name, for the sections HEADER.FIELDS and HEADER.FIELDS.NOT."""

from __future__ import annotations

from array import array
from collections.abc import Awaitable, Callable, Collection

from mailraft.mime.raw_fields import locate_fields

Checkpoint = Callable[[], Awaitable[None]]

_FIELDS_PER_CHECKPOINT = 1_000
_OTHER = b""  # This key stands for all names that no section mentions.


class FieldIndex:
    """An index of a large header, which makes repeated HEADER.FIELDS selections cheap."""

    def __init__(self, header: bytes, checkpoint: Checkpoint) -> None:
        self._header, self._checkpoint = header, checkpoint
        self._spans: dict[bytes, array[int]] = {}  # Each span is start << 32 | end.

    async def build(self, names: Collection[bytes]) -> None:
        """Index the header for later selections, which may use only these lower-case field
        names.
        """
        for number, (name, start, end) in enumerate(locate_fields(self._header)):
            key = name if name in names else _OTHER
            if key not in self._spans:
                self._spans[key] = array("Q")
            self._spans[key].append(start << 32 | end)
            if not number % _FIELDS_PER_CHECKPOINT:
                await self._checkpoint()

    async def select(self, names: Collection[bytes], negate: bool) -> bytes:
        """Return the header fields with the given names, followed by an empty line.

        With `negate`, return all other fields instead.
        """
        keys = self._spans.keys() - names if negate else self._spans.keys() & names
        # Sorting in buckets of adjacent fields keeps each step short.
        buckets: dict[int, array[int]] = {}
        for key in keys:
            for number, span in enumerate(self._spans[key]):
                if (bucket := span >> 44) not in buckets:
                    buckets[bucket] = array("Q")
                buckets[bucket].append(span)
                if not number % _FIELDS_PER_CHECKPOINT:
                    await self._checkpoint()
        selected = bytearray()
        for bucket in sorted(buckets):
            for span in sorted(buckets[bucket]):
                selected += self._header[span >> 32 : span & 0xFFFF_FFFF]
            await self._checkpoint()
        return bytes(selected + b"\r\n")
