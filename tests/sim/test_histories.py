"""Random histories with faults: MAILRAFT_SIM_SEEDS of them, starting at MAILRAFT_SIM_SEED0."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.sim.mutation import COMMIT_BEFORE_OWN_FLUSH, apply_mutant
from tests.sim.run import run_chunk
from tests.sim.shrink import shrink

SEEDS = int(os.environ.get("MAILRAFT_SIM_SEEDS", "100"))
SEED0 = int(os.environ.get("MAILRAFT_SIM_SEED0", "0"))
# A chunk of histories is meaningful only if it averages at least this much activity. Single
# histories vary widely, so a chunk needs this many of them for a stable average.
CHUNK = 10
ACKNOWLEDGED_MIN, POWER_CUTS_MIN, ELECTIONS_MIN = 100, 2, 3
LEASE_READS_MIN = 5


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("first", range(SEED0, SEED0 + SEEDS, CHUNK))
def test_every_history_is_safe_and_recovers(first: int) -> None:
    """All safety properties hold during random faults, and the cluster recovers afterwards.

    The properties are election safety, log matching, state machine safety, durable majorities,
    linearizability (also of LEASE reads), lease safety and no loss of acknowledged writes. The
    faults are power failures, partitions, loss, reordering, paused nodes, skewed clocks, leadership
    transfers and membership changes.
    """
    counts, failure = run_chunk(range(first, min(first + CHUNK, SEED0 + SEEDS)))
    if failure:
        pytest.fail(failure)
    histories = counts["histories"]
    assert counts["acknowledged"] >= ACKNOWLEDGED_MIN * histories, counts
    assert counts["power cuts"] >= POWER_CUTS_MIN * histories, counts
    assert counts["elections"] >= ELECTIONS_MIN * histories, counts
    assert counts["reads under a lease"] >= LEASE_READS_MIN * counts["histories with leases"]


@pytest.mark.slow
def test_same_seed_same_transcript_in_another_process() -> None:
    """A history depends only on its seed, so a failure can be reproduced in any process."""
    code = (
        "from tests.sim.histories import run_history; h = run_history(7); "
        "print('\\n'.join(h.world.log)); print([(o.index, o.completed) for o in h.operations])"
    )
    transcripts = [
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=Path(__file__).parents[2],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert len(transcripts[0].splitlines()) > 10
    assert transcripts[0] == transcripts[1]


@pytest.mark.slow
def test_a_failure_is_minimized() -> None:
    """A failure is reported with the fewest faults that cause it, and the end of its transcript."""
    with apply_mutant(COMMIT_BEFORE_OWN_FLUSH):
        failure = shrink(0)
    assert failure is not None
    assert failure.error.startswith("durable majority: ")
    assert len(failure.plan.faults) <= 1
    assert "make test SUITE=sim SEEDS=1 SEED=0" in str(failure)
    assert any("appends" in line for line in failure.transcript)
