"""Runs concurrent administration against a checker: `make admin-races MINUTES=20`.

The interleaving depends on timing, so a seed does not repeat a run. A fault is printed with the
history of its round.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import secrets
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from tests.sim.admin_races.checker import Operation, RoundChecker
from tests.sim.admin_races.processes import DEADLINE_S, AdministeredSite, open_site
from tests.sim.admin_races.snapshot import Snapshot, read_snapshot
from tests.sim.admin_races.workload import Round

ROUNDS_MIN = 15
# A run in which one of these never succeeds has not tested it.
REQUIRED = (
    "account create",
    "account delete",
    "account rename",
    "alias add",
    "alias remove",
    "forwarding add",
    "group add",
    "share add",
)


async def run_rounds(site: AdministeredSite, seed: int, minutes: float) -> int:
    """Run rounds until the time is up, and return the number of faults."""
    rng = random.Random(seed)
    numbers = itertools.count(1)
    totals = Counter(faults=0)
    acknowledged = Counter()
    before = await read_snapshot(site.client)
    end_s = time.monotonic() + 60 * minutes
    while totals["rounds"] < ROUNDS_MIN or time.monotonic() < end_s:
        current = Round(site, before, rng, numbers)
        async with asyncio.timeout(DEADLINE_S):
            await current.run()
        after = await read_snapshot(site.client)
        checker = RoundChecker(before, current.history, after)
        if faults := [each for each in checker.find_faults() if each not in before.faults]:
            _print_round(faults, before, current.history, after)
        acknowledged.update(
            f"{each.kind} {each.action}" for each in current.history if each.is_acknowledged
        )
        totals.update(rounds=1, operations=len(current.history), faults=len(faults))
        totals["unavailable"] += sum(
            each.detail.startswith(("3 ", "503 ")) for each in current.history
        )
        totals["checked links"] += checker.decided_links
        if totals["rounds"] % 25 == 0:
            print(_format_counts(totals), flush=True)
        before = after
    for each in REQUIRED:
        if not acknowledged[each]:
            print(f"FAULT: {each} has never succeeded")
            totals["faults"] += 1
    # No process is stopped, so only a busy machine excuses a few of these.
    if totals["unavailable"] > totals["operations"] / 50:
        print("FAULT: too many operations have found the cluster unavailable")
        totals["faults"] += 1
    print(f"acknowledged {acknowledged.total()}: {_format_counts(acknowledged)}")
    print(f"seed {seed}: {_format_counts(totals)}")
    return totals["faults"]


def _format_counts(counts: Counter) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))


def _print_round(
    faults: Sequence[str], before: Snapshot, history: Sequence[Operation], after: Snapshot
) -> None:
    lines = [f"FAULT: {each}" for each in faults]
    for label, snapshot in (("before", before), ("after", after)):
        targets = {name: each.targets for name, each in snapshot.entries.items() if each.targets}
        lines.append(f"  {label}: {snapshot.people} {targets}")
    first_s = min(each.start_s for each in history)
    lines += [
        f"  {each.start_s - first_s:.2f}-{each.end_s - first_s:.2f} {each.kind} {each.action} "
        f"{each.name} {each.person or ' '.join(each.members)}: {each.detail}"
        for each in sorted(history, key=lambda each: each.start_s)
    ]
    print("\n".join(lines).replace("@example.org", ""), flush=True)


async def main() -> int:
    """Start the processes, run the rounds, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9))
    parser.add_argument("--nodes", type=int, default=3)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="admin-races-") as directory:
        async with open_site(Path(directory), arguments.nodes) as site:
            faults = await run_rounds(site, arguments.seed, arguments.minutes)
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
