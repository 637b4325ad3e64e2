"""Compares the latency of IMAP and POP3 with Dovecot's in a mailbox of 10,000 messages.

Partial results are written to build/imap.md. A run of all rows at the full size also updates
its result file, but without the figures of the checkout that --against adds.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import tempfile
import time
import traceback
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import mean, median

from bench import figures
from bench.compare import message_source
from bench.compare.daemon import make_directory
from bench.compare.deferred import require_idle
from bench.compare.dovecot import DovecotServer
from bench.compare.mailraft_server import MailraftServer
from bench.compare.other_tree import OTHER_TREE, OtherTree
from bench.compare.rows import MAILRAFT
from bench.imap import rows
from bench.imap.rows import ACCOUNT, CommandTimer, ImapRow
from bench.logins import create_login
from bench.pairing import divide, format_ratio, order_for_round, parse_rounds
from mailraft.client import AsyncClient

MESSAGES, MESSAGES_MIN, ROUNDS = 10_000, 100, 6
REPETITIONS = 4  # A warm command's sample for one round is the median of this many runs.
DOVECOT = DovecotServer.name
# The nodes are not restarted, so their cache would answer a first command from an earlier round.
NO_PAGE_CACHE = {"page_cache_bytes": 0}

Cluster = MailraftServer | OtherTree
# Milliseconds by row and server, one sample per round.
Timings = dict[str, dict[str, list[float]]]


def _new_timings() -> Timings:
    return defaultdict(lambda: defaultdict(list))


class ImapComparison:
    """One run of the chosen rows. A session that fails does not stop the others."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._clusters: list[Cluster] = [
            MailraftServer(tls=True, gateway=True, settings=NO_PAGE_CACHE)
        ]
        if options.against:
            other = OtherTree(options.against, tls=True, gateway=True, settings=NO_PAGE_CACHE)
            self._clusters.insert(0, other)
        self._dovecot = DovecotServer(pop3="first-pop3" in options.rows)
        self.servers = (*self._clusters, self._dovecot)
        self._timers: dict[str, CommandTimer] = {}
        self._first: Timings = {}
        self._warm: Timings = {}
        self.failures: list[str] = []
        self._start_s = time.monotonic()

    async def run(self, directory: Path) -> None:
        async with AsyncExitStack() as stack:
            for server in self.servers:
                stack.push_async_callback(server.stop)
                await server.start(make_directory(directory / server.name))
                self._timers[server.name] = CommandTimer(server.address, self._options.messages)
            await asyncio.gather(*map(_create_account, self._clusters))
            timers = self._timers.values()
            await asyncio.gather(*(asyncio.to_thread(each.fill_inbox) for each in timers))
            await self._dovecot.save_indexes(ACCOUNT)
            for session in rows.FIRST_SESSIONS:
                await self._measure(session, "first-", self._time_first_commands)
            await self._measure(rows.WARM_SESSION, "", self._time_warm_commands)
            await self._measure(rows.BODY_SEARCHES, "", self._time_body_searches)

    async def _measure(
        self,
        session: Sequence[ImapRow],
        prefix: str,
        time_rows: Callable[[Sequence[ImapRow]], Awaitable[Timings]],
    ) -> None:
        chosen = [row for row in session if prefix + row.name in self._options.rows]
        if not chosen:
            return
        names = ", ".join(prefix + row.name for row in chosen)
        print(f"{names}, at {time.monotonic() - self._start_s:.0f} s", flush=True)
        try:
            await asyncio.gather(*map(require_idle, self._clusters))
            (self._first if prefix else self._warm).update(await time_rows(chosen))
        except Exception as error:  # noqa: BLE001  # The other rows are still useful.
            traceback.print_exc()
            self.failures.append(f"Not measured: {names}: {type(error).__name__}: {error}")
        for timer in self._timers.values():
            timer.disconnect()
        figures.save_report("imap", self.format_report())

    async def _time(self, row: ImapRow, server: str, number: int) -> float:
        return await asyncio.to_thread(row.measure, self._timers[server], number)

    async def _time_first_commands(self, session: Sequence[ImapRow]) -> Timings:
        """Empty the caches before each round, and time each command once on a new connection."""
        timings, clusters = _new_timings(), self._clusters
        for number in range(self._options.rounds):
            if session[0] in rows.DOWNLOADS and number == self._options.against_downloads:
                clusters = [each for each in clusters if each.name != OTHER_TREE]
            await asyncio.gather(*(each.restart_gateway() for each in clusters))
            if session[0] not in rows.CHANGES:  # Older indexes would lack the appended messages.
                await self._dovecot.restore_indexes(ACCOUNT)
            await asyncio.gather(*map(require_idle, clusters))
            for server in order_for_round((*(each.name for each in clusters), DOVECOT), number):
                os.sync()  # No server may wait for the dirty pages of the previous one.
                for row in session:
                    timings[row.title][server].append(await self._time(row, server, number))
                self._timers[server].disconnect()
        return timings

    async def _time_warm_commands(self, session: Sequence[ImapRow]) -> Timings:
        numbers = range(self._options.rounds * REPETITIONS)
        cached = [row for row in session if row is not rows.BODY and row not in rows.CHANGES]
        await self._time_alternately(cached, numbers)
        # With all rows, each repetition changes the mailbox, so no read finds it unchanged.
        timings = await self._time_alternately(session, numbers)
        for by_server in timings.values():
            for runs in by_server.values():
                runs[:] = [median(runs[n : n + REPETITIONS]) for n in numbers[::REPETITIONS]]
        return timings

    async def _time_body_searches(self, session: Sequence[ImapRow]) -> Timings:
        return await self._time_alternately(session, range(self._options.rounds))

    async def _time_alternately(self, session: Sequence[ImapRow], numbers: range) -> Timings:
        timings = _new_timings()
        for number in numbers:
            for row in session:
                for server in order_for_round(self._timers, number):
                    timings[row.title][server].append(await self._time(row, server, number))
        return timings

    def format_section(self) -> Iterator[str]:
        """Yield the lines for bench/results, which compare only with Dovecot."""
        yield figures.format_provenance("make bench NAME=imap")
        yield f"Rounds: {self._options.rounds}. Mail: {message_source.describe()}."
        ours, theirs = self._timers[MAILRAFT].hits, self._timers[DOVECOT].hits
        if hits := [
            f"{mean(ours[kind]):,.0f} for a {kind} word (Dovecot: {mean(theirs[kind]):,.0f})"
            for kind in ours
            if kind in theirs
        ]:
            yield f"Mean hits of a body search: {' and '.join(hits)}."
        yield from self.failures
        yield from self._format_tables(DOVECOT, "Dovecot, 1 node")

    def format_report(self) -> str:
        """Return the complete report, which also has any other checkout."""
        lines = list(self.format_section())
        if self._options.against:
            lines += self._format_tables(OTHER_TREE, self._clusters[0].title)
        return "\n".join([*lines, ""])

    def _format_tables(self, baseline: str, baseline_title: str) -> Iterator[str]:
        for title, timings in (("warm", self._warm), ("first", self._first)):
            if timings:
                yield ""
                yield from format_table(title, timings, baseline, baseline_title)


def format_table(title: str, timings: Timings, baseline: str, baseline_title: str) -> list[str]:
    """Return a table of the rows and rounds that the baseline took part in, with the ratios."""
    lines = []
    for name, by_server in timings.items():
        if theirs := by_server.get(baseline):
            ours = by_server[MAILRAFT][: len(theirs)]
            medians = (f"{median(each):,.1f}" for each in (ours, theirs))
            lines.append((name, *medians, format_ratio(divide(ours, theirs))))
    return figures.table([f"{title}, ms", "mailraft, 3 nodes", baseline_title, "ratio"], lines)


async def _create_account(cluster: Cluster) -> None:
    async with AsyncClient(cluster.address["target"], certs=cluster.address["certs"]) as mail:
        await create_login(mail, ACCOUNT)


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the options. `rows` becomes a set of names, and `is_complete` is added."""
    parser = argparse.ArgumentParser(prog="bench imap", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use a twentieth of the size")
    parser.add_argument("--messages", type=int, help="the size of the mailbox")
    parser.add_argument("--rows", default="", help=f"comma-separated: {', '.join(rows.NAMES)}")
    parser.add_argument("--against", type=Path, help="another mailraft checkout to compare with")
    parser.add_argument(
        "--against-downloads",
        type=parse_rounds,
        default=2,
        metavar="ROUNDS",
        help="the rounds in which the other checkout reads the whole mailbox (default: 2)",
    )
    parser.add_argument(
        "--rounds", type=parse_rounds, help="only an even number balances the order"
    )
    parsed = parser.parse_args(arguments)
    parsed.rows = set(filter(None, parsed.rows.split(","))) or set(rows.NAMES)
    if unknown := parsed.rows.difference(rows.NAMES):
        parser.error(f"unknown row: {', '.join(sorted(unknown))}")
    if parsed.messages is not None and parsed.messages < MESSAGES_MIN:
        parser.error(f"--messages must be at least {MESSAGES_MIN}")
    messages, rounds = (MESSAGES // 20, 2) if parsed.quick else (MESSAGES, ROUNDS)
    parsed.messages, parsed.rounds = parsed.messages or messages, parsed.rounds or rounds
    parsed.is_complete = parsed.messages == MESSAGES and parsed.rows == set(rows.NAMES)
    return parsed


def main(arguments: Sequence[str]) -> int:
    """Run the comparison, and return 1 if a row could not be measured."""
    parsed = parse_arguments(arguments)
    if "first-mbsync" in parsed.rows and not shutil.which("mbsync"):
        raise SystemExit("the row first-mbsync requires isync (make compare-deps)")
    comparison = ImapComparison(parsed)
    for server in comparison.servers:
        if missing := server.missing():
            raise SystemExit(f"this benchmark requires {missing}")
        print(server.describe(), flush=True)
    with tempfile.TemporaryDirectory(prefix="mailraft-imap-") as directory:
        Path(directory).chmod(0o711)
        asyncio.run(comparison.run(Path(directory)))
    print(comparison.format_report())
    if parsed.is_complete:
        figures.write("imap", comparison.format_section())
    return 1 if comparison.failures else 0
