"""Measures the first list and the first search of accounts after a restart, in pairs of checkouts.

Each measurement runs this module under the interpreter of one checkout, with a node and its client
in one process. The module must therefore import only what release 0.6.0 has too.
"""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from statistics import median

from prometheus_client import CollectorRegistry

from bench import figures
from mailraft.accounts import search
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.internal.v1.command_pb2 import Command, CreateAccount
from mailraft.node.common.interfaces import Proposal
from mailraft.node.server import NodeOptions, NodeServer
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure

SMALL_DOMAIN = "small.example"
SMALL_DOMAIN_ACCOUNTS = 10
BATCH_ACCOUNTS = 500
DEADLINE_S = 120
INDEXING_ATTEMPTS_MAX = 10
KNOWN_NAME = "tina.lindberg@site0.example"
SEARCHED_TEXTS = {"the first list": "", "the first search": "berg"}
_SYLLABLES = [consonant + vowel for consonant in "bdfghklmnprstvwz" for vowel in "aeiou"]


def generate_names(count: int) -> list[str]:
    """Return the same sorted account names at each call."""
    rng = random.Random(1)
    names = {KNOWN_NAME}
    while len(names) < count:
        first, last = ("".join(rng.choices(_SYLLABLES, k=length)) for length in (2, 4))
        is_small = len(names) <= SMALL_DOMAIN_ACCOUNTS
        domain = SMALL_DOMAIN if is_small else f"site{rng.randrange(20)}.example"
        names.add(f"{first}.{last}@{domain}")
    return sorted(names)


async def create_accounts(node: NodeServer, names: list[str]) -> None:
    """Propose the accounts directly and without name pointers, which is much faster than RPCs."""
    [replica] = node.replicas()
    for start in range(0, len(names), BATCH_ACCOUNTS):
        actions = (
            CreateAccount(account_id=name, pointer_round=node.name_pointers.current_round)
            for name in names[start : start + BATCH_ACCOUNTS]
        )
        commands = (Command(time_ms=node.wall_ms(), create_account=each) for each in actions)
        await replica.propose_all(map(Proposal, commands), deadline_s=node.now_s() + DEADLINE_S)


async def search_until_indexed(client: AsyncClient, text: str, count: int) -> None:
    """Search the accounts, and raise RuntimeError unless the index has `count` or more of them."""
    total = 0
    for _ in range(INDEXING_ATTEMPTS_MAX):
        with suppress(errors.TimedOutError):  # The next search continues the indexing.
            total = (await search.search_accounts(client, text)).total
            break
    if total < count:
        raise RuntimeError(f"only {total} of {count} accounts were found")


def compare_checkouts(other: Path, count: int, rounds: int) -> list[str]:
    """Return a table that compares this checkout with another, which needs its own .venv."""
    trees = (figures.ROOT, other.resolve())
    results: tuple[list[dict[str, float]], ...] = ([], [])
    with tempfile.TemporaryDirectory(prefix="mailraft-bench-") as directory:
        for number in range(rounds):
            for side in (1, 0) if number % 2 else (0, 1):
                results[side].append(_run_child(trees[side], Path(directory, str(side)), count))
    rows = []
    for label in results[0][0]:
        ours = [each[label] for each in results[0]]
        theirs = [each[label] for each in results[1]]
        gains = [their / our for our, their in zip(ours, theirs, strict=True)]
        gain = f"{median(gains):.1f} ({min(gains):.1f} to {max(gains):.1f})"
        rows.append([label, f"{median(ours):.3f}", f"{median(theirs):.3f}", gain])
    headings = [f"{count:,} accounts after a restart", "here, s", f"{trees[1].name}, s", "gain"]
    return figures.table(headings, rows)


def _run_child(tree: Path, directory: Path, count: int) -> dict[str, float]:
    python = tree / ".venv" / "bin" / "python"
    command = [str(python), "-m", "bench.growth.first_list", str(directory), str(count)]
    output = json.loads(subprocess.check_output(command, cwd=figures.ROOT))
    if Path(output["tree"]) != tree:
        raise RuntimeError(f"{python} imports mailraft from {output['tree']}")
    return dict(output["times_s"])


@asynccontextmanager
async def _run_node(directory: Path) -> AsyncIterator[tuple[NodeServer, AsyncClient]]:
    member = cluster_pb2.Node(id=1, name="n1", address="127.0.0.1:0", weight_milli=1000)
    cluster_map = mapfile.make([member], 1)
    cluster_map.cluster_id = "first-list"  # A restarted node must find the same cluster.
    options = NodeOptions(
        data_dir=directory,
        listen_address=member.address,
        credentials=Insecure(),
        registry=CollectorRegistry(),
    )
    node = NodeServer(options=options, maps=ClusterMaps(cluster_map, 1))
    # Its check of all accounts begins after a second, and would burden only the slower checkout.
    node.search_index.paused = True
    address = await node.start()
    cluster_map.nodes[0].address = address
    try:
        async with AsyncClient(address, insecure=True, deadline_s=DEADLINE_S) as client:
            # This waits for the election. A read at the default level would fall back instead.
            with suppress(errors.NotFoundError):
                await client.get_account(KNOWN_NAME, consistency=Consistency.LEASE)
            yield node, client
    finally:
        await node.stop(0.1)


async def _measure(directory: Path, count: int, is_filled: bool) -> dict[str, float]:
    if not is_filled:
        async with _run_node(directory) as (node, _):
            await node.name_pointers.run_round()
            await create_accounts(node, generate_names(count))
    times_s = {}
    for label, text in SEARCHED_TEXTS.items():
        async with _run_node(directory) as (_, client):
            start_s = time.perf_counter()
            start_cpu_s = time.thread_time()
            await search_until_indexed(client, text, count)
            times_s[label] = time.perf_counter() - start_s
            times_s[f"{label}, CPU time of the event loop"] = time.thread_time() - start_cpu_s
    return times_s


def _print_measurement(directory: Path, count: int) -> None:
    times_s = asyncio.run(_measure(directory, count, directory.exists()))
    tree = Path(search.__file__).resolve().parents[1]
    print(json.dumps({"tree": str(tree), "times_s": times_s}))


if __name__ == "__main__":
    _print_measurement(Path(sys.argv[1]), int(sys.argv[2]))
