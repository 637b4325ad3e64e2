"""Tests `mailraft mail send` and the sending limits against a plain `mailraft up`."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from cli_runner import run_line
from local_up import run_up

MESSAGE = "To: bob\nBcc: zoe@remote.test\nSubject: Lunch\n\nAt noon?\n"


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_sending_without_a_relay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The local recipient gets the mail, and the limits of the cluster and the account apply."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with run_up(tmp_path, nodes=1):
        for name in ("alice", "bob"):
            assert run_line(f"account create {name}").exit_code == 0
        assert (
            "may not send"
            in run_line("mail send alice - --from bob@localhost --dry-run", MESSAGE).output
        )
        result = run_line("mail send alice -", MESSAGE)
        assert result.exit_code == 1
        assert "smtp_relay" in result.output
        while "Lunch" not in run_line("mail list bob").output:
            time.sleep(0.1)

        schedule = "mail send alice - --to bob --at 2h"
        assert run_line("settings set send_recipients_per_hour=1").exit_code == 0
        while (result := run_line(schedule, MESSAGE)).exit_code == 0:
            time.sleep(0.1)  # The gateway has yet to receive the new map.
        assert "1 recipients per hour" in result.output
        assert run_line("settings get send_limits_all_mail").stdout.strip() == "yes"
        while "limit within the last hour: alice" not in run_line("cluster status").output:
            time.sleep(0.1)
        limits = json.loads(run_line("account sending-limits alice --per-hour 5000 -o json").stdout)
        assert [(each["limit"], each["source"], each["scope"]) for each in limits] == [
            (5_000, "account", "all"),
            (10_000, "cluster", "api"),
        ]
        assert run_line(schedule, MESSAGE).exit_code == 0
