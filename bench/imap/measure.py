"""What the measurements of IMAP share."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Callable, Coroutine, Sequence

from bench import figures
from mailraft.cluster.ops.local.cluster import LocalCluster

Measure = Callable[[int], Coroutine[None, None, list[str]]]


async def restart_gateway(cluster: LocalCluster) -> None:
    """So that it remembers no mailbox."""
    gateway = cluster.children()[-1]
    gateway.kill()
    cluster.start_again(gateway)
    await cluster.wait_ready()


def run(name: str, measure: Measure, size: int, arguments: Sequence[str]) -> int:
    """Prints its table, and writes it into the page of figures unless it was a quick one."""
    parser = argparse.ArgumentParser(prog=f"bench {name}")
    parser.add_argument("--quick", action="store_true", help="a twentieth of it")
    quick = parser.parse_args(arguments).quick
    lines = [figures.source(f"make {name}"), ""]
    lines += asyncio.run(measure(size // 20 if quick else size))
    print("\n".join(lines))
    if not quick:
        figures.write(name, lines)
    return 0
