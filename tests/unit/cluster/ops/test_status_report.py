"""Tests the data of the status page."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from cli_runner import run_line
from mailraft.cluster.control.certificate_alarms import EXPIRING_ALARM, IMMINENT_ALARM
from mailraft.cluster.control.relay_alarms import RELAY_ALARM
from mailraft.cluster.ops import status_report
from mailraft.cluster.ops.runbooks import NO_RESPONSE, RUNBOOKS, find_runbook
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.node.admin.last_backup import FILE_NAME, LastBackupTime
from mailraft.web.status import OverallHealth
from mailraft.wire.submissions import FULL_LIST_ALARM, LIMIT_ALARM
from tidy import ROOT


async def test_requests_share_one_bounded_query(monkeypatch: pytest.MonkeyPatch) -> None:
    """A cluster that hangs is asked once, and is reported as an alarm."""
    monkeypatch.setattr(status_report, "DEADLINE_S", 0.01)
    monkeypatch.setattr(status_report, "CACHE_S", 3600)
    queries = []

    async def hang() -> ClusterStatus:
        queries.append(asyncio.Future())
        return await queries[-1]

    cache = status_report.StatusReportCache(hang)
    [report] = set(await asyncio.gather(*(cache.read() for _ in range(20))))
    assert (len(queries), report.health) == (1, OverallHealth.UNAVAILABLE)
    assert [each.id for each in report.alarms] == [NO_RESPONSE]


def test_every_alarm_has_a_runbook() -> None:
    """The table has exactly the kinds of alarms that the controller and the fallback raise."""
    files = (
        "cluster/control/overview.py",
        "cluster/control/backup_alarms.py",
        "cluster/control/clock_alarms.py",
        "cluster/control/damage.py",
        "cluster/control/disk_alarms.py",
        "cluster/ops/status.py",
    )
    source = "".join((ROOT / each).read_text() for each in files)
    kinds = re.findall(r'(?:alarms?\(|yield \(?|id=f?)\s*"([a-z-]+)["/]', source)
    kinds += [EXPIRING_ALARM, IMMINENT_ALARM, RELAY_ALARM]
    assert {*kinds, NO_RESPONSE, FULL_LIST_ALARM, LIMIT_ALARM} == RUNBOOKS.keys()


@pytest.mark.slow
def test_runbooks_name_real_commands() -> None:
    """No advice refers to a command or an option that does not exist."""
    runbooks = {*RUNBOOKS.values(), find_runbook("of-a-later-release/1")}
    for command in {command for each in runbooks for command in each.commands}:
        assert run_line(f"{command.removeprefix('mailraft ')} --help").exit_code == 0, command


def test_the_time_of_the_last_backup_survives_a_restart(tmp_path: Path) -> None:
    """A damaged file does not keep the node from starting or reporting."""
    LastBackupTime(tmp_path).record(1234)
    assert LastBackupTime(tmp_path).time_ms == 1234
    for damage in (b"", b"\xff", b"9" * 30):
        (tmp_path / FILE_NAME).write_bytes(damage)
        assert LastBackupTime(tmp_path).time_ms == 0
