"""Runs a history of the controller for each seed, with faults and random jobs of an operator.

The seed decides whether the cluster has witnesses, small disks or shards that split.
"""

from __future__ import annotations

import logging

from tests.driver.trial import Trial
from tests.sim import test_control, test_control_disks, test_control_splits, test_control_witnesses

KINDS = {
    "plain histories": test_control.run_history,
    "histories with small disks": test_control_disks.run_history,
    "histories with splits": test_control_splits.run_history,
    "histories with a witness": test_control_witnesses.run_history,
}


def run(trial: Trial) -> None:
    """Run the history of one seed, which raises an exception at a violation."""
    logging.disable(logging.CRITICAL)
    # Some kinds take a further choice from the parity of the seed.
    name = list(KINDS)[trial.seed // 2 % len(KINDS)]
    KINDS[name](trial.seed)
    trial.counts[name] += 1
