"""Runs the model test in which an ID must name the same object or none, whatever happens.

A seed determines the steps, and every third seed begins at the feature level of 1.0.0. The values
of the IDs also depend on the time.
"""

from __future__ import annotations

import logging
import traceback
from pathlib import Path

import pytest
from tests.driver.trial import Trial
from tests.sim.identity_model.clock import HostClock
from tests.sim.identity_model.registry import IdRegistry
from tests.sim.identity_model.scenario import IdentityScenario

from mailraft.cluster.control import controller, trends
from mailraft.node.runtime import splitter
from quick_start import start_nodes_quickly

POLL_S = 0.2


async def run_history(directory: Path, seed: int, steps: int, registry: IdRegistry) -> list[str]:
    """Run one history, and return its first violation for each kind of ID."""
    with pytest.MonkeyPatch.context() as patch:
        # gRPC logs harmless errors when a node and a command have two event loops in one process.
        patch.setattr(logging.getLogger("asyncio"), "disabled", True)
        # The grace period and the pauses of a split would take longer than the rest of a history.
        patch.setattr(trends, "GRACE_S", 0)
        patch.setattr(controller, "TICK_S", POLL_S)
        patch.setattr(splitter, "POLL_S", POLL_S)
        scenario = IdentityScenario(directory, seed, HostClock(patch), registry)
        try:
            await scenario.run(steps)
        except Exception:  # noqa: BLE001  # A command that fails is a fault too.
            registry.fail("exception", traceback.format_exc(-4))
    lines = [f"{number} {step}\n" for number, step in enumerate(scenario.log, 1)]
    (directory / "history.txt").write_text("".join(lines))
    return list(registry.violations.values())


async def run(trial: Trial) -> None:
    """Run the history of one seed."""
    logging.disable(logging.WARNING)
    registry = IdRegistry(trial.counts)
    with start_nodes_quickly():
        violations = await run_history(trial.directory, trial.seed, trial.options.steps, registry)
    trial.fail(*violations)
