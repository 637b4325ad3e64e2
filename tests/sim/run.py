"""Runs a random history of Raft groups for each seed, and counts its events.

The seed decides on witnesses and a bucket, unless an option does. With witnesses, an operator
also loses disks and changes the members. With a bucket, the nodes store mail and move it there.
"""

from __future__ import annotations

import logging
from collections import Counter

from tests.driver.trial import Trial
from tests.sim.cold.raft_histories import ColdRaftHistory
from tests.sim.disasters.violations import GuaranteeViolation
from tests.sim.histories import History, draw_plan, draw_witness_plan, run_history
from tests.sim.shrink import TRANSCRIPT_LINES, shrink
from tests.sim.topology import choose_topology
from tests.sim.witnesses import WitnessOperator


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


def _run_with_bucket(trial: Trial, *, witness: bool) -> None:
    logging.disable(logging.CRITICAL)
    draw = draw_witness_plan if witness else draw_plan
    history = ColdRaftHistory(draw(trial.seed))
    try:
        trial.counts.update(history.run())
    except (Exception, GuaranteeViolation) as error:  # noqa: BLE001 - any error is a failure
        transcript = history.world.log[-TRANSCRIPT_LINES:]
        trial.fail("\n".join([f"{type(error).__name__}: {error}", *transcript]))


def run(trial: Trial) -> None:
    """Run the history of one seed, and report a minimal transcript if it fails."""
    topology = choose_topology(trial)
    if topology.bucket:
        _run_with_bucket(trial, witness=topology.witness)
        return
    counts, failure = run_chunk(range(trial.seed, trial.seed + 1), witness=topology.witness)
    trial.counts.update(counts)
    if failure:
        trial.fail(failure)
