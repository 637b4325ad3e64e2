"""Times the first screen of a small and of a large inbox over JMAP, in pairs with Cyrus."""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from statistics import median

from bench import figures, harness, pairing
from bench.compare import search_index
from bench.compare.mailraft_server import NO_SCRUB, ConfiguredCluster
from bench.jmap.cyrus import find_missing_requirement, get_root, run_cyrus
from bench.jmap.inbox import MeasuredInbox, MeasuredServer
from bench.logins import create_login
from mailraft.cluster.local.cluster import LocalOptions

SIZES = {"small": 1_000, "large": 100_000}  # The keys are the names of the accounts.
QUICK_SIZES = {"small": 200, "large": 2_000}
ROUNDS = 12
REPEATS = 5
CASES = ("first request", "after a new message", "unchanged")

# A key is the title of a server, an account and a case. Each round adds one duration.
_Samples = dict[tuple[str, str, str], list[float]]


@asynccontextmanager
async def _run_mailraft(accounts: Iterable[str]) -> AsyncIterator[MeasuredServer]:
    options = LocalOptions(1, 1, imap_port=0, jmap_port=0)
    settings = {**NO_SCRUB, **search_index.DISABLED}
    with tempfile.TemporaryDirectory(prefix="mailraft-bench-") as directory:
        async with ConfiguredCluster(Path(directory) / "cluster", options, settings) as cluster:
            await cluster.wait_ready(harness.READY_DEADLINE_S)
            async with cluster.client(deadline_s=harness.READY_DEADLINE_S) as mail:
                for account in accounts:
                    await create_login(mail, account)
            pids = [each.pid for each in cluster.children()]
            yield MeasuredServer("mailraft", cluster.imap_address, cluster.jmap_session_url, pids)


def _fill(server: MeasuredServer, account: str, size: int) -> MeasuredInbox:
    inbox = MeasuredInbox(server, account)
    start_s = harness.cpu_s(server.pids)
    inbox.append(size)
    used_s = harness.cpu_s(server.pids) - start_s
    print(f"{server.title} stored {size:,} messages in {used_s:.1f} CPU seconds", file=sys.stderr)
    return inbox


def _measure(servers: Sequence[MeasuredServer], sizes: Mapping[str, int], rounds: int) -> _Samples:
    samples: _Samples = defaultdict(list)
    with ExitStack() as stack:
        inboxes = {
            (server.title, account): stack.enter_context(closing(_fill(server, account, size)))
            for account, size in sizes.items()
            for server in servers
        }
        for (title, account), inbox in inboxes.items():
            inbox.connect()
            samples[title, account, "first request"].append(inbox.time_screen_ms())
        for number in range(rounds):
            for (title, account), inbox in pairing.order_for_round(inboxes.items(), number):
                inbox.append(1)
                samples[title, account, "after a new message"].append(inbox.time_screen_ms())
                repeated_ms = median(inbox.time_screen_ms() for _ in range(REPEATS))
                samples[title, account, "unchanged"].append(repeated_ms)
    return samples


def _format_tables(samples: _Samples, titles: Sequence[str], sizes: Mapping[str, int]) -> list[str]:
    durations = []
    growth = []
    for case in CASES:
        for account, size in sizes.items():
            pair = [samples[title, account, case] for title in titles]
            medians = [f"{median(each):,.1f}" for each in pair]
            ratio = pairing.format_ratio(pairing.divide(*pair))
            durations.append([f"{size:,} messages, {case}", *medians, ratio])
        ratios = (
            pairing.divide(samples[title, "large", case], samples[title, "small", case])
            for title in titles
        )
        growth.append([case, *map(pairing.format_ratio, ratios)])
    return [
        *figures.table(["first screen, ms", *titles, "ratio"], durations),
        "",
        *figures.table(["large inbox / small inbox", *titles], growth),
    ]


async def _compare(cyrus_root: Path, sizes: Mapping[str, int], rounds: int) -> list[str]:
    async with run_cyrus(cyrus_root, sizes) as cyrus, _run_mailraft(sizes) as mailraft:
        samples = await asyncio.to_thread(_measure, [mailraft, cyrus], sizes, rounds)
    return _format_tables(samples, [mailraft.title, cyrus.title], sizes)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench jmap")
    parser.add_argument("--quick", action="store_true", help="use 200 and 2,000 messages")
    parser.add_argument("--rounds", type=pairing.parse_rounds, default=ROUNDS)
    options = parser.parse_args(arguments)
    root = get_root()
    if missing := find_missing_requirement(root):
        parser.error(missing)
    lines = [figures.format_provenance("make bench NAME=jmap"), ""]
    lines += asyncio.run(_compare(root, QUICK_SIZES if options.quick else SIZES, options.rounds))
    print("\n".join(lines))
    if not options.quick:
        figures.write("jmap", lines)
    return 0
