"""The messages that every peer receives, from the shared corpus or else from tests/data."""

from __future__ import annotations

from statistics import mean

from bench.figures import ROOT
from mailraft.cluster.migrate import corpus

PLACES = (ROOT.parent / "shared" / "corpus", corpus.default_path())
_FIRST_LINE = b"Received: by compare with number %d\r\n"
LEAST_BYTES, MOST_BYTES = 1024, 16 * 1024


def load() -> list[bytes]:
    """Return the corpus messages of 1 to 16 KiB, with CRLF line endings, in a fixed order."""
    place = next(each for each in PLACES if each.exists())
    whole = (_crlf(message.raw) for message in corpus.Corpus(place))
    return [raw for raw in whole if LEAST_BYTES <= len(raw) <= MOST_BYTES]


def mean_bytes() -> float:
    """Return the mean size of the benchmark messages, including the added header field."""
    return mean(len(raw) + len(_FIRST_LINE % 10_000) for raw in load())


def _crlf(raw: bytes) -> bytes:
    return raw.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")


class Mails:
    """An endless source of unique messages that are spread evenly over the mailboxes."""

    def __init__(self, mails: list[bytes], mailboxes: int) -> None:
        self.count = len(mails)
        self._mails, self._mailboxes = mails, mailboxes
        self._number = 0

    def next(self) -> tuple[int, int, bytes]:
        """Return the next message's sequence number, mailbox number and content."""
        number = self._number
        self._number += 1
        # An additional Received field makes each message unique.
        raw = _FIRST_LINE % number + self._mails[number % self.count]
        return number, number % self._mailboxes, raw
