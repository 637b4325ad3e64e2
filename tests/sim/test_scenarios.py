"""Runs the directed scenarios and compares their transcripts with those in testdata/.

MAILRAFT_REWRITE=1 regenerates the transcripts. Commit a changed one only if you understand why it
changed.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from tests.sim.failover_scenarios import FAILOVER_SCENARIOS
from tests.sim.lease_scenarios import LEASE_SCENARIOS
from tests.sim.link_scenarios import LINK_SCENARIOS
from tests.sim.membership_scenarios import MEMBERSHIP_SCENARIOS
from tests.sim.scenarios import SCENARIOS, Scenario
from tests.sim.snapshot_scenarios import SNAPSHOT_SCENARIOS
from tests.sim.witness_scenarios import WITNESS_SCENARIOS

TESTDATA = Path(__file__).parent / "testdata"


@pytest.mark.parametrize(
    "scenario",
    [
        *SCENARIOS,
        *FAILOVER_SCENARIOS,
        *MEMBERSHIP_SCENARIOS,
        *SNAPSHOT_SCENARIOS,
        *LEASE_SCENARIOS,
        *LINK_SCENARIOS,
        *WITNESS_SCENARIOS,
    ],
    ids=lambda scenario: scenario.__name__,
)
def test_scenario(scenario: Scenario) -> None:
    """Each scenario satisfies the property in its docstring and matches its stored transcript."""
    scene = scenario()
    promise = " ".join((scenario.__doc__ or "").split())
    transcript = "\n".join([f"# {promise}", "", *scene.transcript, ""])
    file = TESTDATA / f"{scenario.__name__}.txt"
    if os.environ.get("MAILRAFT_REWRITE"):
        file.parent.mkdir(exist_ok=True)
        file.write_text(transcript, "utf-8")
    assert transcript == file.read_text("utf-8")
