"""Run many disaster histories and report the results: `make disasters SEEDS=n SEED0=k`."""

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from itertools import combinations

from tests.sim.disasters.histories import Outcome, draw_plan, run
from tests.sim.disasters.history import Kind
from tests.sim.disasters.shrink import shrink
from tests.sim.disasters.steps import EVENTS
from tests.support import both_cores

CHUNK = 10


@dataclass(slots=True)
class Sums:
    """Statistics accumulated over many histories."""

    histories: int = 0
    acknowledged: int = 0
    given_up: int = 0
    missing: int = 0
    pairs: Counter[tuple[str, str]] = field(default_factory=Counter)
    # the failing seeds for each kind of violation
    faults: dict[Kind, list[int]] = field(default_factory=dict)

    def add(self, outcome: Outcome) -> None:
        counts, fault = outcome.counts, outcome.fault
        self.histories += 1
        self.acknowledged += counts.acknowledged
        self.given_up += counts.given_up
        self.pairs.update(combinations([name for name in EVENTS if counts.events[name]], 2))
        if fault is not None:
            self.missing += fault.missing
            self.faults.setdefault(fault.kind, []).append(outcome.plan.seed)


def outcomes(seeds: Iterable[int]) -> list[Outcome]:
    """Run the history of each seed with logging disabled, and return the outcomes."""
    logging.disable(logging.CRITICAL)
    with both_cores.compared():
        return [run(draw_plan(seed)) for seed in seeds]


def story(outcome: Outcome) -> str:
    """Format a failed history with its violation, a command to reproduce it, and its log."""
    return "\n".join(
        [
            f"seed {outcome.plan.seed}: {outcome.fault}",
            f"to reproduce: make disasters SEEDS=1 SEED0={outcome.plan.seed}",
            *(f"  {line}" for line in outcome.story),
        ]
    )


def table(pairs: Counter[tuple[str, str]]) -> Iterator[str]:
    """Yield the lines of a table that counts the histories containing each pair of events."""
    names = list(EVENTS)
    yield " " * 23 + "".join(f"{number:5}" for number in range(2, len(names) + 1))
    for row, name in enumerate(names[:-1]):
        cells = [f"{pairs[name, other]:5}" for other in names[row + 1 :]]
        yield f"{row + 1:2} {name:20}" + " " * 5 * row + "".join(cells)
    yield f"{len(names):2} {names[-1]}"


def main(argv: list[str]) -> int:
    """Print statistics and a minimized history per kind of violation; return 1 if any failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=150)
    parser.add_argument("--seed0", type=int, default=0)
    parser.add_argument("--workers", type=int, default=2)
    options = parser.parse_args(argv)
    began_s, sums = time.monotonic(), Sums()
    end = options.seed0 + options.seeds
    first: dict[Kind, Outcome] = {}
    with ProcessPoolExecutor(options.workers) as pool:
        chunks = [range(at, min(at + CHUNK, end)) for at in range(options.seed0, end, CHUNK)]
        for found in pool.map(outcomes, chunks):
            for outcome in found:
                sums.add(outcome)
                if outcome.fault is not None:
                    first.setdefault(outcome.fault.kind, outcome)
        for failed in pool.map(shrink, first.values()):
            print(story(failed), end="\n\n")
    print("number of histories that contained each pair of events:")
    print("\n".join(table(sums.pairs)))
    for kind, seeds in sums.faults.items():
        print(f"{len(seeds)} times {kind}: seeds {', '.join(map(str, seeds[:10]))}")
    print(
        f"{sums.histories:,} histories ({time.monotonic() - began_s:.0f} s), "
        f"{sums.acknowledged:,} messages acknowledged, {sums.given_up:,} lost as forced "
        f"recovery permits, {sums.missing:,} lost unexpectedly"
    )
    return 1 if sums.faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
