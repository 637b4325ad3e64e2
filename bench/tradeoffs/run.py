"""Measure what each consistency level costs and provides, without and with network latency.

The measurements with latency need root, and include etcd if it is installed.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

from bench import figures
from bench.links import network
from bench.links.topology import ONE_SITE, THREE_REGIONS, TWO_SITES
from bench.tradeoffs import loopback, tables, zone_failure

TOPOLOGIES = {"one-site": ONE_SITE, "two-sites": TWO_SITES, "three-regions": THREE_REGIONS}
PARTS = ("loopback", *TOPOLOGIES)


async def measure_part(part: str, *, is_quick: bool) -> list[str]:
    """Run one part of the benchmark, and return its tables."""
    if part in TOPOLOGIES:
        schedule = zone_failure.QUICK if is_quick else zone_failure.FailureSchedule()
        has_etcd = shutil.which("etcd") is not None
        result = await zone_failure.measure(TOPOLOGIES[part], schedule, has_etcd=has_etcd)
        return list(tables.report(result))
    scale = loopback.QUICK if is_quick else loopback.TradeoffScale()
    with tempfile.TemporaryDirectory(prefix="mailraft-tradeoffs-") as directory:
        return list(loopback.report(await loopback.measure(Path(directory), scale)))


async def measure(parts: Sequence[str], *, is_quick: bool) -> list[str]:
    lines = []
    for part in parts:
        added = ["", *await measure_part(part, is_quick=is_quick)]
        print("\n".join(added), flush=True)
        lines += added
    return lines


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench tradeoffs", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run briefly; record nothing")
    parser.add_argument("--only", choices=PARTS, help="run one part; record nothing")
    options = parser.parse_args(arguments)
    parts = [options.only] if options.only else list(PARTS)
    if not options.only and (missing := network.find_missing()):
        print(f"Measuring only without latency, because emulated links require {missing}.")
        parts = ["loopback"]
    if parts != ["loopback"]:
        network.isolate_process()
    lines = asyncio.run(measure(parts, is_quick=options.quick))
    if not options.quick and not options.only:
        figures.write("tradeoffs", [figures.format_provenance("make bench NAME=tradeoffs"), *lines])
    return 0
