"""Compares IMAP command latency with Dovecot's in a mailbox of 10,000 messages.

With --against, another mailraft checkout takes part too. Its figures are printed, but are not
written to docs/figures.md.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median

from bench import figures
from bench.compare import message_source
from bench.compare.daemon import make_directory
from bench.compare.deferred import require_idle
from bench.compare.dovecot import DovecotServer
from bench.compare.mailraft_server import MailraftServer
from bench.compare.other_tree import OTHER_TREE, OtherTree
from bench.compare.rows import MAILRAFT
from bench.compare.words import choose_words
from bench.imap.client import PASSWORD, RawImapClient
from bench.pairing import divide, format_ratio, order_for_round, parse_rounds
from mailraft.client import AsyncClient
from mailraft.passwords import hashes as passwords

MESSAGES, ROUNDS = 10_000, 6
REPETITIONS = 4  # A warm command's sample for one round is the median of this many runs.
ACCOUNT = "alice"
DOVECOT = DovecotServer.name
WORDS = ("meeting", "patch", "invoice", "question", "release", "offer", "python")

Cluster = MailraftServer | OtherTree
# Milliseconds by row and server, one sample per round.
Timings = dict[str, dict[str, list[float]]]


class CommandTimer:
    """Fills a mailbox on one server, and times IMAP commands in it using two connections.

    Each measuring method takes a number that selects its arguments, and returns milliseconds.
    """

    def __init__(self, address: str, messages: int) -> None:
        self._address, self._messages = address, messages
        self._source = message_source.MessageSource(message_source.load(), 1)
        self._one, self._other = RawImapClient(address, ACCOUNT), RawImapClient(address, ACCOUNT)
        for batch in message_source.batch_large_mailbox(messages):
            self._one.run_command("APPEND INBOX", *batch)
        self._one.run_command("SELECT INBOX")
        self._one.run_command(f"STORE 1:{messages * 9 // 10} +FLAGS.SILENT (\\Seen)")

    def reconnect(self) -> None:
        self._one.close()
        self._other.close()
        self._one, self._other = (
            RawImapClient(self._address, ACCOUNT),
            RawImapClient(self._address, ACCOUNT),
        )

    def warm_up(self) -> None:
        self._one.run_command("FETCH 1:* (ENVELOPE BODYSTRUCTURE)")

    def select(self, _: int) -> float:
        return self._one.time_command_ms("SELECT INBOX")

    def flags(self, _: int) -> float:
        return self._one.time_command_ms("FETCH 1:* (FLAGS)")

    def envelopes(self, number: int) -> float:
        return self._fifty(number, "ENVELOPE")

    def structures(self, number: int) -> float:
        return self._fifty(number, "BODYSTRUCTURE")

    def _fifty(self, number: int, item: str) -> float:
        first = random.Random(number).randint(1, self._messages - 49)
        return self._one.time_command_ms(f"FETCH {first}:{first + 49} ({item})")

    def search(self, number: int) -> float:
        return self._one.time_command_ms(f"SEARCH SUBJECT {WORDS[number % len(WORDS)]}")

    def search_body(self, word: str) -> tuple[float, int]:
        """Return the milliseconds that a search takes, and the number of its hits."""
        start_s = time.perf_counter()
        response = self._one.run_command(f"SEARCH BODY {word}")
        took_s = time.perf_counter() - start_s
        [line] = (each for each in response.splitlines() if each.startswith(b"* SEARCH"))
        return took_s * 1000, len(line.split()) - 2

    def append(self, _: int) -> float:
        return self._one.time_command_ms("APPEND INBOX", self._source.next()[2])

    def store(self, number: int) -> float:
        return self._one.time_command_ms(f"STORE {number + 1} +FLAGS (\\Flagged)")

    def idle_notification(self, _: int) -> float:
        self._one.idle()
        time.sleep(0.1)
        start_s = time.perf_counter()
        self._other.send("APPEND INBOX", self._source.next()[2])
        self._one.read_until(b" EXISTS")
        took_s = time.perf_counter() - start_s
        self._other.read_response()
        self._one.done()
        return took_s * 1000


ROWS: dict[str, Callable[[CommandTimer, int], float]] = {
    "SELECT": CommandTimer.select,
    "FETCH 1:* (FLAGS)": CommandTimer.flags,
    "FETCH of 50 envelopes": CommandTimer.envelopes,
    "FETCH of 50 structures": CommandTimer.structures,
    "SEARCH SUBJECT": CommandTimer.search,
    "APPEND": CommandTimer.append,
    "STORE": CommandTimer.store,
    "IDLE: another client's APPEND to EXISTS": CommandTimer.idle_notification,
}


def _new_timings() -> Timings:
    return defaultdict(lambda: defaultdict(list))


async def _time_first_commands(
    clusters: Sequence[Cluster], timers: Mapping[str, CommandTimer], rounds: int
) -> Timings:
    """Restart the gateways before each round, and time each command once on new connections."""
    timings = _new_timings()

    def time_round(number: int) -> None:
        for server in order_for_round(timers, number):
            timers[server].reconnect()
            for name, row in ROWS.items():
                # These numbers follow those of the warm rounds, so that each STORE changes a flag.
                timings[name][server].append(row(timers[server], rounds * REPETITIONS + number))

    for number in range(rounds):
        await asyncio.gather(*(cluster.restart_gateway() for cluster in clusters))
        await asyncio.gather(*map(require_idle, clusters))
        await asyncio.to_thread(time_round, number)
    return timings


def _time_warm_commands(timers: Mapping[str, CommandTimer], rounds: int) -> Timings:
    timings = _new_timings()
    for first in range(0, rounds * REPETITIONS, REPETITIONS):
        runs = _new_timings()
        # Each repetition changes the mailbox, so no read finds it unchanged.
        for number in range(first, first + REPETITIONS):
            for name, row in ROWS.items():
                for server in order_for_round(timers, number):
                    runs[name][server].append(row(timers[server], number))
        for name in ROWS:
            for server in timers:
                timings[name][server].append(median(runs[name][server]))
    return timings


def _time_body_searches(timers: Mapping[str, CommandTimer], rounds: int) -> tuple[Timings, str]:
    """Time one search per round and kind of word. Also return a sentence that states the hits."""
    timings, words = _new_timings(), choose_words(message_source.load())
    totals = []
    for kind, choices in (("rare", words.rare), ("common", words.common)):
        hits = dict.fromkeys((MAILRAFT, DOVECOT), 0)
        for number in range(rounds):
            for server in order_for_round(hits, number):
                took_ms, count = timers[server].search_body(choices[number % len(choices)])
                timings[f"SEARCH BODY, {kind} word"][server].append(took_ms)
                hits[server] += count
        ours, theirs = (f"{each / rounds:,.0f}" for each in hits.values())
        totals.append(f"{ours} for a {kind} word (Dovecot: {theirs})")
    return timings, f"Mean hits of a body search: {' and '.join(totals)}."


def format_table(title: str, timings: Timings, baseline: str, baseline_title: str) -> list[str]:
    """Return a table of the rows that the baseline took part in, with mailraft's ratio to it."""
    rows = (
        (
            name,
            *(f"{median(by_server[each]):,.1f}" for each in (MAILRAFT, baseline)),
            format_ratio(divide(by_server[MAILRAFT], by_server[baseline])),
        )
        for name, by_server in timings.items()
        if baseline in by_server
    )
    return figures.table([f"{title}, ms", "mailraft, 3 nodes", baseline_title, "ratio"], rows)


def _format_tables(warm: Timings, first: Timings, baseline: str, title: str) -> Iterator[str]:
    yield from format_table("warm", warm, baseline, title)
    yield ""
    yield from format_table("first", first, baseline, title)


async def _create_login(cluster: Cluster) -> None:
    async with AsyncClient(cluster.address["target"], certs=cluster.address["certs"]) as mail:
        await mail.create_account(ACCOUNT)
        await mail.set_password(ACCOUNT, passwords.hash_password(PASSWORD))


async def _measure(
    directory: Path, clusters: Sequence[Cluster], messages: int, rounds: int
) -> tuple[Timings, Timings, str]:
    """Return the timings of the warm and the first commands, and the hits of the body searches."""
    dovecot = DovecotServer()
    async with AsyncExitStack() as stack:
        for server in (*clusters, dovecot):
            stack.push_async_callback(server.stop)
            await server.start(make_directory(directory / server.name))
        await asyncio.gather(*map(_create_login, clusters))
        addresses = {cluster.name: cluster.address["imap"] for cluster in clusters}
        addresses[DOVECOT] = f"127.0.0.1:{dovecot.address['imap']}"
        filled = await asyncio.gather(
            *(asyncio.to_thread(CommandTimer, each, messages) for each in addresses.values())
        )
        timers = dict(zip(addresses, filled, strict=True))
        await asyncio.gather(*map(require_idle, clusters))  # This completes the search index.
        first = await _time_first_commands(clusters, timers, rounds)
        await asyncio.gather(*(asyncio.to_thread(each.warm_up) for each in filled))
        warm = await asyncio.to_thread(_time_warm_commands, timers, rounds)
        await asyncio.gather(*map(require_idle, clusters))
        searches, hits = await asyncio.to_thread(_time_body_searches, timers, rounds)
    return {**warm, **searches}, first, hits


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench imap", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use a twentieth of the size")
    parser.add_argument("--against", type=Path, help="another mailraft checkout to compare with")
    parser.add_argument(
        "--rounds", type=parse_rounds, help="only an even number balances the order"
    )
    parsed = parser.parse_args(arguments)
    messages, rounds = (MESSAGES // 20, 2) if parsed.quick else (MESSAGES, ROUNDS)
    rounds = parsed.rounds or rounds
    clusters: list[Cluster] = [MailraftServer(tls=True, gateway=True)]
    if parsed.against:
        clusters.insert(0, OtherTree(parsed.against, tls=True, gateway=True))
    for server in (*clusters, DovecotServer()):
        if missing := server.missing():
            raise SystemExit(f"this benchmark requires {missing}")
        print(server.describe(), flush=True)
    message_source.load()  # Read the corpus once, before several threads need it.
    with tempfile.TemporaryDirectory(prefix="mailraft-imap-") as directory:
        Path(directory).chmod(0o711)
        warm, first, hits = asyncio.run(_measure(Path(directory), clusters, messages, rounds))
    lines = [
        figures.format_provenance("make bench NAME=imap"),
        f"Rounds: {rounds}. Mail: {message_source.describe()}.",
        hits,
        "",
        *_format_tables(warm, first, DOVECOT, "Dovecot, 1 node"),
    ]
    print(*lines, sep="\n")
    if parsed.against:
        print("", *_format_tables(warm, first, OTHER_TREE, clusters[0].title), sep="\n")
    if not parsed.quick:
        figures.write("imap", lines)
    return 0
