"""A short run of the model test of shared mailboxes, without kills and splits."""

from pathlib import Path

import pytest
from tests.sim.imap_model.sharing.model import SharingReport
from tests.sim.imap_model.sharing.run import run_scenario


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_users_can_do_exactly_what_their_rights_allow(tmp_path: Path) -> None:
    """Commands succeed or fail as the model predicts while rights, groups and accounts change."""
    report = SharingReport()
    await run_scenario(tmp_path, 1, 600, report, in_process=True)
    assert not report.faults, "\n".join(report.faults)
    assert report.steps == 600
