"""Runs a history of Raft groups for each seed, in which a voter loses its disk during faults."""

from __future__ import annotations

from tests.driver.trial import Trial
from tests.sim.lost_disks import run_with_lost_disk
from tests.sim.test_lost_disks import assert_all_rejoined


def run(trial: Trial) -> None:
    """Run the history of one seed, which raises an exception at a violation."""
    assert_all_rejoined(run_with_lost_disk(trial.seed, damaged=trial.seed % 2 == 0))
