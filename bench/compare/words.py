"""Chooses words to search for in the bodies of the benchmark messages."""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice

# Blanks on both sides exclude the fragments of base64, addresses and wrapped lines.
_WORD = re.compile(rb"(?<= )[a-z]{5,12}(?= )")
RARE_LETTERS_MIN = 7
COUNT = 8
ABSENT_WORD = "xylophones"  # The few messages of tests/data may have no suitable word.


@dataclass(frozen=True, slots=True)
class SearchWords:
    """Words that occur in the body of one message, and the words that occur in most bodies."""

    rare: Sequence[str]
    common: Sequence[str]


def get_body(raw: bytes) -> bytes:
    return raw.partition(b"\r\n\r\n")[2]


def choose_words(messages: Sequence[bytes]) -> SearchWords:
    """Choose up to COUNT words of each kind, always the same ones for the same messages."""
    bodies = [get_body(raw).lower() for raw in messages]
    counts = Counter(word for body in bodies for word in sorted(set(_WORD.findall(body))))
    single = [
        word for word, count in counts.items() if count == 1 and len(word) >= RARE_LETTERS_MIN
    ]
    random.Random(1).shuffle(single)
    # A search also matches a word inside a longer one.
    rare = (word for word in single if sum(word in body for body in bodies) == 1)
    return SearchWords(
        [word.decode() for word in islice(rare, COUNT)] or [ABSENT_WORD],
        [word.decode() for word, _ in counts.most_common(COUNT)] or [ABSENT_WORD],
    )
