"""Selects header fields by name, for the sections HEADER.FIELDS and HEADER.FIELDS.NOT."""

from __future__ import annotations

import re
from array import array
from collections.abc import Awaitable, Callable, Collection, Iterable

Checkpoint = Callable[[], Awaitable[None]]

_FIELD = re.compile(rb"^(([!-9;-~]++)[ \t]*+:.*+\n?+(?:[ \t].*+\n?+)*+)", re.MULTILINE)
_FIELDS_PER_CHECKPOINT = 1_000
_OTHER = b""  # stands for all names that no section mentions


def normalize_names(names: Iterable[str]) -> frozenset[bytes]:
    """Return field names in the form in which they are compared."""
    return frozenset(name.lower().encode() for name in names if name)


def select_fields(header: bytes, names: Collection[bytes], negate: bool) -> bytes:
    """Return the fields that have one of the normalized names, or all others, and an empty line."""
    found = [field for field, name in _FIELD.findall(header) if (name.lower() in names) != negate]
    return b"".join(found) + b"\r\n"


class FieldIndex:
    """Parses a large header once, so that each selection from it costs only what it returns."""

    def __init__(self, header: bytes, checkpoint: Checkpoint) -> None:
        self._header, self._checkpoint = header, checkpoint
        self._spans: dict[bytes, array[int]] = {}  # each is start << 32 | end

    async def build(self, names: Collection[bytes]) -> None:
        """Prepare for selections that mention only these normalized names."""
        for number, field in enumerate(_FIELD.finditer(self._header)):
            name = field[2].lower()
            key = name if name in names else _OTHER
            if key not in self._spans:
                self._spans[key] = array("Q")
            self._spans[key].append(field.start() << 32 | field.end())
            if not number % _FIELDS_PER_CHECKPOINT:
                await self._checkpoint()

    async def select(self, names: Collection[bytes], negate: bool) -> bytes:
        """Return the same as `select_fields`."""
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
