"""Runs many random histories and prints their event counts: `make sim SEEDS=n SEED0=k`.

With WITNESS=1, the groups have witnesses, and an operator loses disks and changes the members.
With BUCKET=1, the nodes store mail and move it to a faulty bucket.
"""

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.sim.cold.raft_histories import ColdRaftHistory
from tests.sim.disasters.history import GuaranteeViolation
from tests.sim.histories import History, draw_plan, draw_witness_plan, run_history
from tests.sim.shrink import TRANSCRIPT_LINES, shrink
from tests.sim.witnesses import WitnessOperator

CHUNK = 5


def count_events(history: History) -> Counter[str]:
    """Count the operations, faults and elections in a history."""
    done = history.acknowledged
    return Counter(
        {
            "operations": len(history.operations),
            "acknowledged": len(done),
            "reads": sum(operation.value is None for operation in done),
            "LEASE reads": sum(operation.at_lease for operation in done),
            "reads under a lease": sum(operation.under_lease for operation in done),
            "power cuts": history.world.power_cuts,
            "elections": history.elections,
            "elections of a witness": history.world.witness_terms,
            "faults": len(history.plan.faults),
            "histories with leases": history.world.watch.checks_leases,
            **(_count_jobs(history.operator) if history.operator else {}),
            "histories": 1,
        }
    )


def _count_jobs(operator: WitnessOperator) -> dict[str, int]:
    return {f"jobs ({job})": count for job, count in sorted(operator.jobs.items())}


def run_chunk(seeds: range, *, witness: bool = False) -> tuple[Counter[str], str]:
    """Run the histories of some seeds, and return their counts and any failure report."""
    counts: Counter[str] = Counter()
    for seed in seeds:
        try:
            plan = draw_witness_plan(seed) if witness else None
            counts += count_events(run_history(seed, plan=plan))
        except Exception:  # noqa: BLE001 - whatever it was, it is tried again with fewer faults
            return counts, str(shrink(seed, witness=witness))
    return counts, ""


def run_bucket_chunk(seeds: range, *, witness: bool = False) -> tuple[Counter[str], str]:
    """Run histories with a bucket, and return their counts and any failure report."""
    logging.disable(logging.CRITICAL)
    counts: Counter[str] = Counter()
    for seed in seeds:
        history = ColdRaftHistory(draw_witness_plan(seed) if witness else draw_plan(seed))
        try:
            counts += history.run()
        except (Exception, GuaranteeViolation) as error:  # noqa: BLE001 - any error is a failure
            command = f"make sim SEEDS=1 SEED0={seed} BUCKET=1{' WITNESS=1' if witness else ''}"
            transcript = history.world.log[-TRANSCRIPT_LINES:]
            heading = f"seed {seed}: {type(error).__name__}: {error}"
            return counts, "\n".join([heading, f"to reproduce: {command}", *transcript])
    return counts, ""


def main(argv: list[str]) -> int:
    """Run the histories and print the counts.

    At the first failure, print its seed and a minimal transcript instead, and return 1.
    """
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=150)
    parser.add_argument("--seed0", type=int, default=0)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--witness", action="store_true")
    parser.add_argument("--bucket", action="store_true")
    options = parser.parse_args(argv)
    end = options.seed0 + options.seeds
    start_s = time.monotonic()
    counts: Counter[str] = Counter()
    with ProcessPoolExecutor(options.workers) as pool:
        firsts = range(options.seed0, end, CHUNK)
        chunks = [range(first, min(first + CHUNK, end)) for first in firsts]
        run = partial(run_bucket_chunk if options.bucket else run_chunk, witness=options.witness)
        for chunk_counts, failure in pool.map(run, chunks):
            counts += chunk_counts
            if failure:
                pool.shutdown(wait=False, cancel_futures=True)
                print(failure)
                return 1
    elapsed_s = time.monotonic() - start_s
    summary = ", ".join(f"{count:,} {name}" for name, count in counts.items())
    print(f"no failure in seeds {options.seed0} to {end - 1} ({elapsed_s:.0f} s): {summary}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
