"""A short run of the IMAP model test."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.sim.imap_model.model import ModelReport
from tests.sim.imap_model.run import run_scenario


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("seed", [1, 2])
async def test_every_client_converges_to_the_model(tmp_path: Path, seed: int) -> None:
    """Plain, CONDSTORE, QRESYNC, IDLE and NOTIFY clients all see the mailboxes that the model
    predicts.
    """
    report = ModelReport()
    await run_scenario(tmp_path, seed, 250, report)
    assert not report.faults, "\n".join(report.faults)
    assert report.steps == 250
