"""Rehearses docs/runbooks/gateway-down.md, in which the gateway of a host has died."""

from __future__ import annotations

from pathlib import Path

import pytest

from doctor_host import InstalledHost
from runbook import Rehearsal

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(300)]


async def test_runbook(tmp_path: Path) -> None:
    """The first command names the stopped gateway, and a message is delivered after its restart."""
    host = InstalledHost(tmp_path)

    async def restart(_action: str, _unit: str) -> None:
        host.start("gateway")

    # This host has neither systemd units nor Postfix, and the current user runs its processes.
    options = f"--dir {host.directory} --user root --skip units --skip postfix --postfix-dir none"
    names = {
        "mailraft doctor": f"mailraft doctor {options}",
        "/etc/mailraft/gateway.toml": str(host.directory / "gateway.toml"),
        "runuser -u mailraft -- ": "",
    }
    environment = {
        "MAILRAFT_SERVER": host.values["gateway"]["server"],
        "MAILRAFT_CERTS": str(host.admin / "admin.pem"),
    }
    with host.running():
        host.children["gateway"].kill()
        rehearsal = Rehearsal(tmp_path, environment, names, restart)
        expect = {"mailraft doctor": 1}
        first, _, _, last, *_ = [
            step async for step in rehearsal.run("gateway-down", expect=expect)
        ]
    assert "systemctl start mailraft-gateway" in first.output
    assert "returned the message from INBOX" in last.output
