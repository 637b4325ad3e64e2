"""The rows of the IMAP comparison, and the commands that each of them times."""

from __future__ import annotations

import random
import re
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from statistics import median
from typing import Final

from bench.compare import message_source
from bench.compare.interface import Address
from bench.compare.words import SearchWords, choose_words
from bench.imap import downloads
from bench.imap.client import RawImapClient

ACCOUNT = "alice"
SUBJECT_WORDS = ("meeting", "patch", "invoice", "question", "release", "offer", "python")
SINGLE_BODIES = 15  # One sample of a single FETCH is the median of this many random messages.


@cache
def _choose_body_words() -> SearchWords:
    return choose_words(message_source.load())


class CommandTimer:
    """Times commands in the INBOX of one server.

    Each measuring method takes a number that selects its arguments, and returns milliseconds.
    `hits` has the number of results of each body search, by the kind of its word.
    """

    def __init__(self, address: Address, messages: int) -> None:
        self._address, self._messages = address, messages
        self._source = message_source.MessageSource(message_source.load(), 1)
        self._connections: list[RawImapClient] = []
        self._stores = 0
        self.hits: dict[str, list[int]] = defaultdict(list)

    def fill_inbox(self) -> None:
        with closing(RawImapClient(self._address["imap"], ACCOUNT)) as imap:
            for batch in message_source.batch_large_mailbox(self._messages):
                imap.run_command("APPEND INBOX", *batch)
            imap.run_command("SELECT INBOX")
            imap.run_command(f"STORE 1:{self._messages * 9 // 10} +FLAGS.SILENT (\\Seen)")

    def disconnect(self) -> None:
        while self._connections:
            self._connections.pop().close()

    def _connect(self) -> RawImapClient:
        self._connections.append(RawImapClient(self._address["imap"], ACCOUNT))
        return self._connections[-1]

    def _open_inbox(self) -> RawImapClient:
        """Return the main connection. If it is new, the login and SELECT are not timed."""
        if not self._connections:
            self.select(0)
        return self._connections[0]

    def _time_command(self, command: str, *literals: bytes) -> tuple[float, bytes]:
        imap, start_s = self._open_inbox(), time.perf_counter()
        response = imap.run_command(command, *literals)
        return (time.perf_counter() - start_s) * 1000, response

    def _time_fetch(self, number: int, count: int, items: str) -> float:
        first = random.Random(number).randint(1, self._messages - count + 1)
        numbers = f"{first}:{first + count - 1}" if count > 1 else first
        took_ms, response = self._time_command(f"FETCH {numbers} ({items})")
        fetched = set(re.findall(rb"\* (\d+) FETCH \(", response))
        downloads.require_count(len(fetched), count)
        return took_ms

    def select(self, _: int) -> float:
        imap = self._connections[0] if self._connections else self._connect()
        return imap.time_command_ms("SELECT INBOX")

    def fetch_flags(self, _: int) -> float:
        return self._time_command("FETCH 1:* (FLAGS)")[0]

    def fetch_envelopes(self, number: int) -> float:
        return self._time_fetch(number, 50, "ENVELOPE")

    def fetch_structures(self, number: int) -> float:
        return self._time_fetch(number, 50, "BODYSTRUCTURE")

    def fetch_body(self, number: int) -> float:
        seeds = range(number * SINGLE_BODIES, (number + 1) * SINGLE_BODIES)
        return median(self._time_fetch(each, 1, "BODY.PEEK[]") for each in seeds)

    def fetch_all_summaries(self, number: int) -> float:
        return self._time_fetch(number, self._messages, "ENVELOPE BODYSTRUCTURE")

    def fetch_all_bodies(self, number: int) -> float:
        return self._time_fetch(number, self._messages, "BODY.PEEK[]")

    def run_mbsync(self, _: int) -> float:
        return downloads.time_mbsync_ms(self._address["imap"], ACCOUNT, self._messages)

    def download_with_pop3(self, _: int) -> float:
        return downloads.time_pop3_ms(self._address["pop3"], ACCOUNT, self._messages)

    def search_subject(self, number: int) -> float:
        return self._time_command(f"SEARCH SUBJECT {SUBJECT_WORDS[number % len(SUBJECT_WORDS)]}")[0]

    def search_rare_word(self, number: int) -> float:
        return self._search_body("rare", number)

    def search_common_word(self, number: int) -> float:
        return self._search_body("common", number)

    def _search_body(self, kind: str, number: int) -> float:
        words = getattr(_choose_body_words(), kind)
        took_ms, response = self._time_command(f"SEARCH BODY {words[number % len(words)]}")
        [line] = (each for each in response.splitlines() if each.startswith(b"* SEARCH"))
        self.hits[kind].append(len(line.split()) - 2)
        return took_ms

    def append(self, _: int) -> float:
        return self._time_command("APPEND INBOX", self._source.next()[2])[0]

    def store(self, _: int) -> float:
        self._stores += 1  # Setting a flag that is already set would cost less.
        return self._time_command(f"STORE {self._stores} +FLAGS (\\Flagged)")[0]

    def wait_in_idle(self, _: int) -> float:
        idling = self._open_inbox()
        other = self._connections[1] if self._connections[1:] else self._connect()
        idling.idle()
        time.sleep(0.1)
        start_s = time.perf_counter()
        other.send("APPEND INBOX", self._source.next()[2])
        idling.read_until(b" EXISTS")
        took_s = time.perf_counter() - start_s
        other.read_response()
        idling.done()
        return took_s * 1000


@dataclass(frozen=True, slots=True)
class ImapRow:
    """One row of a table. In the table of first commands, its name has the prefix `first-`."""

    name: str
    title: str
    measure: Callable[[CommandTimer, int], float]


OPENING: Final = (
    ImapRow("select", "SELECT", CommandTimer.select),
    ImapRow("flags", "FETCH 1:* (FLAGS)", CommandTimer.fetch_flags),
    ImapRow("envelopes", "FETCH of 50 envelopes", CommandTimer.fetch_envelopes),
    ImapRow("structures", "FETCH of 50 structures", CommandTimer.fetch_structures),
)
BODY: Final = ImapRow("body", "FETCH of one body", CommandTimer.fetch_body)
SUBJECT: Final = ImapRow("subject", "SEARCH SUBJECT", CommandTimer.search_subject)
DOWNLOADS: Final = (
    ImapRow("summaries", "FETCH of all envelopes and structures", CommandTimer.fetch_all_summaries),
    ImapRow("bodies", "FETCH of all bodies", CommandTimer.fetch_all_bodies),
    ImapRow("mbsync", "sync with mbsync", CommandTimer.run_mbsync),
    ImapRow("pop3", "POP3 download", CommandTimer.download_with_pop3),
)
CHANGES: Final = (
    ImapRow("append", "APPEND", CommandTimer.append),
    ImapRow("store", "STORE", CommandTimer.store),
    ImapRow("idle", "IDLE: another client's APPEND to EXISTS", CommandTimer.wait_in_idle),
)
BODY_SEARCHES: Final = (
    ImapRow("rare", "SEARCH BODY, rare word", CommandTimer.search_rare_word),
    ImapRow("common", "SEARCH BODY, common word", CommandTimer.search_common_word),
)
# The caches are emptied before each of these sessions. The changes come last, so that all other
# sessions find the mailbox as it was stored.
FIRST_SESSIONS: Final = (OPENING, (SUBJECT,), *((each,) for each in DOWNLOADS), CHANGES)
WARM_SESSION: Final = (*OPENING, BODY, SUBJECT, *CHANGES)
NAMES: Final = (
    *(f"first-{row.name}" for session in FIRST_SESSIONS for row in session),
    *(row.name for row in (*WARM_SESSION, *BODY_SEARCHES)),
)
