"""Helpers that the IMAP benchmarks share."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Callable, Coroutine, Sequence

from bench import figures

Measure = Callable[[int], Coroutine[None, None, list[str]]]


def run(name: str, measure: Measure, size: int, arguments: Sequence[str]) -> int:
    """Run a benchmark and print its table. Unless --quick is given, record the result."""
    parser = argparse.ArgumentParser(prog=f"bench {name}")
    parser.add_argument("--quick", action="store_true", help="use a twentieth of the size")
    quick = parser.parse_args(arguments).quick
    lines = [figures.format_provenance(f"make bench NAME={name}"), ""]
    lines += asyncio.run(measure(size // 20 if quick else size))
    print("\n".join(lines))
    if not quick:
        figures.write(name, lines)
    return 0
