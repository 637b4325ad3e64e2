"""A sorted set of names that can be searched for a substring."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from itertools import islice
from typing import Final

import numpy as np

from mailraft.wire.name_search import get_searched_text, get_sort_key

BLOCK_NAMES_MAX: Final = 256
_EXTENDED_BLOCK_NAMES: Final = 192  # A full block would be split by the next new name.
_HASH_BITS: Final = 13
_HASH_FACTOR: Final = np.uint32(2_654_435_761)  # This prime is near 2**32 over the golden ratio.


class _NameBlock:
    """Consecutive names, with a summary that lets a search skip all of them at once."""

    __slots__ = ("names", "signature", "text")

    def __init__(self, names: list[str]) -> None:
        self.names = names
        self.text = ""
        self.signature = 0

    def summarize(self) -> None:
        self.text = "\n".join(map(get_searched_text, self.names))
        self.signature = _compute_signature(self.text)


class SortedNames:
    """Holds names in blocks, so that a change or a search reads only a few of them."""

    def __init__(self) -> None:
        self._blocks: list[_NameBlock] = []
        self._changed: set[_NameBlock] = set()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, name: str) -> None:
        """Add a name that is not in the set."""
        if not self._blocks:
            self._blocks.append(_NameBlock([]))
        number = self._find_block(name)
        block = self._blocks[number]
        insort(block.names, name, key=get_sort_key)
        self._count += 1
        self._changed.add(block)
        if len(block.names) > BLOCK_NAMES_MAX:
            upper = _NameBlock(block.names[BLOCK_NAMES_MAX // 2 :])
            del block.names[BLOCK_NAMES_MAX // 2 :]
            self._blocks.insert(number + 1, upper)
            self._changed.add(upper)

    def extend(self, names: list[str]) -> None:
        """Add sorted names, all of which follow those in the set."""
        self._count += len(names)
        while names:
            if not self._blocks or len(self._blocks[-1].names) >= _EXTENDED_BLOCK_NAMES:
                self._blocks.append(_NameBlock([]))
            block = self._blocks[-1]
            free_count = _EXTENDED_BLOCK_NAMES - len(block.names)
            block.names += names[:free_count]
            self._changed.add(block)
            names = names[free_count:]

    def remove(self, name: str) -> None:
        """Remove a name that is in the set."""
        number = self._find_block(name)
        block = self._blocks[number]
        block.names.remove(name)
        self._count -= 1
        self._changed.add(block)
        if not block.names:
            self._changed.remove(self._blocks.pop(number))

    def summarize_next(self) -> bool:
        """Update the summary of one changed block, or return False if all are current."""
        if not self._changed:
            return False
        self._changed.pop().summarize()
        return True

    def search(self, folded_text: str, after: str) -> Iterator[str]:
        """Yield the names that follow `after` and contain a text, in order."""
        wanted, after_key = _compute_signature(folded_text), get_sort_key(after)
        for block in islice(self._blocks, self._find_block(after), None):
            if block in self._changed or (
                block.signature & wanted == wanted and folded_text in block.text
            ):
                names = block.names[bisect_right(block.names, after_key, key=get_sort_key) :]
                yield from (each for each in names if folded_text in get_searched_text(each))

    def _find_block(self, name: str) -> int:
        """Return the number of the block in which a name belongs."""
        return bisect_left(
            self._blocks,
            get_sort_key(name),
            hi=max(0, len(self._blocks) - 1),
            key=lambda block: get_sort_key(block.names[-1]),
        )


def _compute_signature(text: str) -> int:
    """Return a Bloom filter of the substrings of a text that have two or three characters."""
    if len(text) <= 1:
        return 0
    characters = np.frombuffer(text.encode("utf-32-le"), dtype="<u4")
    bigrams = (characters[:-1] * _HASH_FACTOR + characters[1:]) * _HASH_FACTOR
    trigrams = (bigrams[:-1] + characters[2:]) * _HASH_FACTOR
    bits = np.zeros(1 << _HASH_BITS, dtype=np.bool_)
    for hashes in (bigrams, trigrams):
        bits[hashes >> (32 - _HASH_BITS)] = True
    return int.from_bytes(np.packbits(bits).tobytes())
