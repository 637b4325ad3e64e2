"""Generates short messages from excerpts of real text, with rare words at known positions."""

from __future__ import annotations

import random
import re
from collections.abc import Sequence

from bench.compare.words import choose_words, get_body

EXCERPT_BYTES, SUBJECT_BYTES = 200, 30
# Each rare word occurs in this many messages of a mailbox of any size, so only the misses grow.
HITS = 10
_PROSE_LINE = re.compile(rb"(?m)^(?:[A-Za-z,.'?]+ ){5,}[A-Za-z,.'?]+(?=\r$)")
_MESSAGE = (
    b"From: sender-%d@example.org\r\nTo: alice@example.org\r\nSubject: %b\r\n"
    b"Message-ID: <%d.%d@example.org>\r\n\r\n%b\r\n"
)


class ShortMail:
    """The messages of mailboxes of any size. A message depends only on the size and its UID."""

    def __init__(self, corpus: Sequence[bytes]) -> None:
        self.rare_words = choose_words(corpus).rare
        lines = dict.fromkeys(line for raw in corpus for line in _PROSE_LINE.findall(get_body(raw)))
        rare = re.compile("|".join(self.rare_words).encode(), re.IGNORECASE)
        self._text = b" ".join(line for line in lines if not rare.search(line))

    def list_hits(self, word: str, size: int) -> list[int]:
        """Return the UIDs of the messages that contain a rare word. They are spread evenly."""
        words = len(self.rare_words)
        slots = range(self.rare_words.index(word), HITS * words, words)
        return [1 + slot * size // (HITS * words) for slot in slots]

    def generate(self, uids: range, size: int) -> list[bytes]:
        """Return the messages with these UIDs in a mailbox of `size` messages."""
        planted = {uid: word for word in self.rare_words for uid in self.list_hits(word, size)}
        messages = []
        for uid in uids:
            start = random.Random(uid).randrange(len(self._text) - EXCERPT_BYTES)
            body = self._text[start : start + EXCERPT_BYTES]
            if uid in planted:
                body += b" " + planted[uid].encode()
            messages.append(_MESSAGE % (uid % 1_000, body[:SUBJECT_BYTES], size, uid, body))
        return messages
