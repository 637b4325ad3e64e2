"""Run many histories with splits, half of them with a witness: `make split-sim SEEDS=n SEED0=k`."""

from __future__ import annotations

import argparse
import logging
import sys
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

from tests.sim.splits.history import run_history


def run_seed(seed):
    """Return the counts of a history, and print its violation if it has one."""
    logging.disable(logging.CRITICAL)
    try:
        return run_history(seed)
    except Exception:  # noqa: BLE001 - the other histories continue
        print(f"make split-sim SEEDS=1 SEED0={seed}\n{traceback.format_exc()}", flush=True)
        return Counter(violations=1)


def main():
    """Print the totals of all histories, and return 1 if any of them failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=150)
    parser.add_argument("--seed0", type=int, default=0)
    parser.add_argument("--workers", type=int, default=2)
    options, totals = parser.parse_args(), Counter(violations=0)
    with ProcessPoolExecutor(options.workers) as pool:
        for counts in pool.map(run_seed, range(options.seed0, options.seed0 + options.seeds)):
            totals.update(counts, histories=1)
    print(", ".join(f"{count:,} {name}" for name, count in sorted(totals.items())))
    return 1 if totals["violations"] else 0


if __name__ == "__main__":
    sys.exit(main())
