"""Runs each seed on every simulator. Without --seed, the first seed is a new one.

Add a seed that has failed to tests/sim/failed_seeds.txt, so that CI repeats it.
"""

from __future__ import annotations

from tests.driver.command import format_commands, parse_options
from tests.driver.runner import run_trial
from tests.driver.trial import Trial
from tests.driver.workloads import WORKLOADS

SIMULATORS = [each for each in WORKLOADS.values() if each.is_simulator]


def run(trial: Trial) -> None:
    """Run one history of each simulator."""
    for simulator in SIMULATORS:
        options = parse_options(simulator, ())
        result = run_trial(simulator, options, trial.seed)
        trial.counts[f"histories of {simulator.name}"] += 1
        if result.violations:
            command, _ = format_commands(simulator, options, trial.seed)
            trial.fail(f"{simulator.name} has failed; to repeat it alone: {command}")
