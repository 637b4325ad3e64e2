"""The messages that every peer receives, from the shared corpus or else from tests/data."""

from __future__ import annotations

import json
import os
from pathlib import Path
from statistics import mean

from bench.figures import ROOT

# This environment variable names the file in which a worker receives the messages. A worker may
# run under another release of mailraft, whose corpus reader has a different interface.
FILE_VARIABLE = "BENCH_MESSAGES_FILE"
_FIRST_LINE = b"Received: by compare with number %d\r\n"
MIN_BYTES, MAX_BYTES = 1024, 16 * 1024


def load() -> list[bytes]:
    """Return the corpus messages of 1 to 16 KiB, with CRLF line endings, in a fixed order."""
    if path := os.environ.get(FILE_VARIABLE):
        return [text.encode("latin-1") for text in json.loads(Path(path).read_bytes())]
    from mailraft.cluster.migrate import corpus

    candidates = (ROOT.parent / "shared" / "corpus", corpus.default_path())
    directory = next(each for each in candidates if each.exists())
    messages = (_crlf(message.raw) for message in corpus.Corpus(directory))
    return [raw for raw in messages if MIN_BYTES <= len(raw) <= MAX_BYTES]


def dump(path: Path) -> None:
    """Write the benchmark messages to a file that a worker process can load."""
    path.write_text(json.dumps([raw.decode("latin-1") for raw in load()]), "ascii")


def mean_bytes() -> float:
    """Return the mean size of the benchmark messages, including the added header field."""
    return mean(len(raw) + len(_FIRST_LINE % 10_000) for raw in load())


def _crlf(raw: bytes) -> bytes:
    return raw.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")


class MessageSource:
    """An endless source of unique messages that are spread evenly over the mailboxes."""

    def __init__(self, messages: list[bytes], mailboxes: int) -> None:
        self.count = len(messages)
        self._messages, self._mailboxes = messages, mailboxes
        self._number = 0

    def next(self) -> tuple[int, int, bytes]:
        """Return the next message's sequence number, mailbox number and content."""
        number = self._number
        self._number += 1
        # An additional Received field makes each message unique.
        raw = _FIRST_LINE % number + self._messages[number % self.count]
        return number, number % self._mailboxes, raw
