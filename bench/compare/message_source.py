"""The messages that every peer receives, from the shared corpus or else from tests/data."""

from __future__ import annotations

import functools
import json
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import mean

from bench.compare.interface import BATCH
from bench.figures import ROOT

# This environment variable names the file in which a worker receives the messages. A worker may
# run under another release of mailraft, whose corpus reader has a different interface.
FILE_VARIABLE = "BENCH_MESSAGES_FILE"
_FIRST_LINE = b"Received: by compare with number %d\r\n"
_SENDER = re.compile(rb"(?im)^From:.*[a-z]{3}")
MIN_BYTES, MAX_BYTES = 1024, 16 * 1024
SHARED_CORPUS = Path(os.environ.get("CORPUS") or ROOT.parent / "shared" / "corpus")
# The messages of a large mailbox are numbered from here, so that they differ from all others.
_FIRST_OF_LARGE_MAILBOX = 1_000_000_000


@functools.cache
def load() -> list[bytes]:
    """Return the corpus messages of 1 to 16 KiB, with CRLF line endings, in a fixed order."""
    if path := os.environ.get(FILE_VARIABLE):
        return [text.encode("latin-1") for text in json.loads(Path(path).read_bytes())]
    from mailraft.migrate import corpus

    directory = SHARED_CORPUS if SHARED_CORPUS.exists() else corpus.default_path()
    messages = (_crlf(message.raw) for message in corpus.Corpus(directory))
    return [raw for raw in messages if MIN_BYTES <= len(raw) <= MAX_BYTES]


def load_indexable() -> list[bytes]:
    """Return the messages with a sender. Xapian has no document for a message without any text."""
    return [raw for raw in load() if _SENDER.search(raw.partition(b"\r\n\r\n")[0])]


def describe(messages: Sequence[bytes] = ()) -> str:
    """Name the source of the messages, because the figures depend on it."""
    source = "the corpus of real mail" if SHARED_CORPUS.exists() else "tests/data"
    count = len(messages or load())
    return (
        f"{count:,} distinct messages from {source}, {mean_bytes(messages):,.0f} bytes on average"
    )


def batch_large_mailbox(size: int) -> Iterator[list[bytes]]:
    """Yield the messages of a large mailbox in batches. They are the same for every system."""
    source = MessageSource(load(), 1, _FIRST_OF_LARGE_MAILBOX)
    for first in range(0, size, BATCH):
        yield [source.next()[2] for _ in range(min(BATCH, size - first))]


def dump(path: Path, messages: Sequence[bytes] = ()) -> None:
    """Write some messages, by default all, to a file that a worker process can load."""
    path.write_text(json.dumps([raw.decode("latin-1") for raw in messages or load()]), "ascii")


def mean_bytes(messages: Sequence[bytes] = ()) -> float:
    """Return the mean size of the benchmark messages, including the added header field."""
    return mean(len(raw) + len(_FIRST_LINE % 10_000) for raw in messages or load())


def _crlf(raw: bytes) -> bytes:
    return raw.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")


class MessageSource:
    """An endless source of unique messages that are spread evenly over the mailboxes."""

    def __init__(self, messages: list[bytes], mailboxes: int, first: int = 0) -> None:
        self.count = len(messages)
        self._messages, self._mailboxes = messages, mailboxes
        self._number = first

    def spread_over(self, mailboxes: int) -> None:
        """Change the number of mailboxes that receive the following messages."""
        self._mailboxes = mailboxes

    def next(self) -> tuple[int, int, bytes]:
        """Return the next message's sequence number, mailbox number and content."""
        number = self._number
        self._number += 1
        # An additional Received field makes each message unique.
        raw = _FIRST_LINE % number + self._messages[number % self.count]
        return number, number % self._mailboxes, raw
