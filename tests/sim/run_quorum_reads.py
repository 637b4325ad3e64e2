"""Runs a history of Raft groups for each seed, and checks QUORUM reads during its faults."""

from __future__ import annotations

from tests.driver.trial import Trial
from tests.sim.test_quorum_reads import run_and_check


def run(trial: Trial) -> None:
    """Run the history of one seed, which raises an exception at a violation."""
    trial.counts["complete reads"] += len(run_and_check(trial.seed).complete)
