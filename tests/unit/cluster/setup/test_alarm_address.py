"""Tests of the address to which a mail server of `mailraft setup` mails its alarms."""

from __future__ import annotations

from pathlib import Path

import pytest

from mailraft.cluster.process.settings import GatewaySettings
from setup_runs import Administrator, name_hosts


@pytest.mark.slow
def test_the_address_reaches_the_gateways(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The setup asks for an outside address until it has one, and works without."""
    admin = Administrator(tmp_path, monkeypatch)
    assert "--alarm-address ADDRESS" in str(admin.create(*name_hosts(1))["notes"])
    assert "alarm_address" not in admin.read_settings("mail1", "gateway")
    assert "is on this server" in str(admin.setup("--alarm-address=ops@Example.org")["notes"])
    assert "alarm" not in str(admin.setup("--alarm-address=ops@example.net")["notes"])
    assert admin.read_settings("mail1", "gateway")["alarm_address"] == "ops@example.net"
    assert "alarm_address" not in admin.read_settings("mail1", "gateway-grpc")
    for address in ("ops", "a@example.net,b@example.net", "jörg@example.net"):
        assert "alarm_address" in admin.read_error(f"--alarm-address={address}")


@pytest.mark.slow
def test_root_keeps_its_mail_until_somebody_is_sure_to_get_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only an outside alarm address stands in for a missing postmaster in every case."""
    admin = Administrator(tmp_path, monkeypatch)
    admin.create(*name_hosts(1))
    for address, targets in {
        "": "root,postmaster@example.org",
        "root@localhost": "root,postmaster@example.org",
        "ops@Example.org": "root,postmaster@example.org",
        "ops@example.net": "postmaster@example.org",
    }.items():
        admin.setup(f"--alarm-address={address}")
        alias_maps = admin.open_bundle("mail1").manifest.postfix_main["alias_maps"]
        assert f"{{root={targets}}}" in alias_maps


def test_an_address_needs_a_relay() -> None:
    """A gateway that could never mail an alarm does not start."""
    with pytest.raises(ValueError, match="smtp_relay: required if alarm_address is set"):
        GatewaySettings(
            server="127.0.0.1:1",
            insecure=True,
            lmtp_address="127.0.0.1:24",
            alarm_address="ops@example.net",
        )
