"""Measure the CPU time of deliveries to many accounts, at a rate with which the indexer keeps up.

At full load, the indexer falls behind and then finds many messages in each account, which hides
what an update of an account costs. Here, each cluster receives the same mail at a fixed rate. Its
CPU time counts until its index is complete.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from pathlib import Path

from bench import figures
from bench.compare import message_source, search_index
from bench.compare.deferred import require_idle
from bench.compare.interface import PeerServer
from bench.compare.mailraft_server import MailraftServer
from bench.compare.other_tree import OtherTree
from bench.harness import sum_cpu_s
from mailraft.client import AsyncClient

CONCURRENT_CALLS = 50
DEADLINE_S = 60.0


async def _measure_cpu_ms(server: PeerServer, accounts: int, rate: int, seconds: int) -> float:
    """Return the CPU time of all nodes for one delivery."""
    names = [f"user{number}" for number in range(accounts)]
    source = message_source.MessageSource(message_source.load(), accounts)
    batch_count = max(1, rate * seconds // CONCURRENT_CALLS)
    async with AsyncClient(server.address["target"], insecure=True, deadline_s=DEADLINE_S) as mail:
        for start in range(0, accounts, CONCURRENT_CALLS):
            await asyncio.gather(*map(mail.create_account, names[start : start + CONCURRENT_CALLS]))
        await require_idle(server)
        start_cpu_s = sum_cpu_s(server.node_pids())
        start_s = time.monotonic()
        for number in range(batch_count):
            await asyncio.sleep(start_s + number * CONCURRENT_CALLS / rate - time.monotonic())
            batch = [source.next() for _ in range(CONCURRENT_CALLS)]
            calls = [mail.deliver(raw, to=[names[account]]) for _, account, raw in batch]
            for result in await asyncio.gather(*calls):
                result.raise_for_failures()
        await require_idle(server)
    cpu_s = sum_cpu_s(server.node_pids()) - start_cpu_s
    return 1000 * cpu_s / (batch_count * CONCURRENT_CALLS)


async def _run_cluster(server: PeerServer, accounts: int, rate: int, seconds: int) -> float:
    with tempfile.TemporaryDirectory(prefix="mailraft-bench-") as directory:
        try:
            await server.start(Path(directory))
            return await _measure_cpu_ms(server, accounts, rate, seconds)
        finally:
            await server.stop()


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench steady-load", description=__doc__)
    parser.add_argument("--against", type=Path, metavar="TREE", help="a checkout with a .venv")
    parser.add_argument("--accounts", type=int, default=1_500)
    parser.add_argument("--rate", type=int, default=100, help="deliveries per second")
    parser.add_argument("--seconds", type=int, default=480, help="the duration for each cluster")
    parser.add_argument("--quick", action="store_true", help="use 100 accounts for one second")
    parsed = parser.parse_args(arguments)
    accounts = 100 if parsed.quick else parsed.accounts
    seconds = 1 if parsed.quick else parsed.seconds
    if min(accounts, parsed.rate, seconds) < 1:
        parser.error("--accounts, --rate and --seconds must be at least 1")
    servers: dict[str, PeerServer] = {
        "without the index": MailraftServer(settings=search_index.DISABLED),
        "with the index": MailraftServer(),
    }
    if parsed.against:
        other = OtherTree(parsed.against)
        servers[other.title] = other
    rows = []
    for label, server in servers.items():
        cpu_ms = asyncio.run(_run_cluster(server, accounts, parsed.rate, seconds))
        rows.append([label, f"{cpu_ms:.2f}"])
    load = f"{parsed.rate} deliveries per second to {accounts:,} accounts for {seconds} s"
    print("\n".join(figures.table([load, "CPU time of the nodes for each, ms"], rows)))
    print(f"\nThe mail consists of {message_source.describe()}.")
    return 0
