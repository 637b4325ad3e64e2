"""Tests of the commands that issue certificates, with a CA near and after its expiry."""

from __future__ import annotations

from pathlib import Path

import pytest

from cli_runner import run_line
from mailraft.cluster.ops.certs import authority
from setup_runs import Administrator, name_hosts

COMMANDS = ("init", "issue app", "rotate", "rotate --dry-run")


def create_authority(directory: Path, days: int) -> None:
    """Create a CA that has this many days left."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(authority, "CA_DAYS", days)
        authority.ensure(directory, ())


@pytest.mark.parametrize(("days", "warns"), [(396, True), (398, False)])
def test_a_ca_that_expires_first_causes_a_warning(tmp_path: Path, days: int, warns: bool) -> None:
    """The certificate is still issued, and one that expires before the CA needs no warning."""
    create_authority(tmp_path, days)
    for command in COMMANDS:
        result = run_line(f"certs {command} --dir {tmp_path}")
        assert result.exit_code == 0
        assert ("the CA expires on" in result.stderr) is warns
    assert not run_line(f"certs issue app --valid-for 30d --dir {tmp_path}").stderr


def test_an_expired_ca_signs_nothing_but_can_be_replaced(tmp_path: Path) -> None:
    """No file changes until the three steps have installed a new CA."""
    create_authority(tmp_path, -1)
    for command in COMMANDS:
        result = run_line(f"certs {command} --dir {tmp_path}")
        assert result.exit_code != 0
        assert f"the CA in {tmp_path} expired on" in result.stderr
    assert sorted(each.name for each in tmp_path.iterdir()) == ["ca.key", "ca.pem"]
    for step in ("trust", "sign --dry-run", "sign", "forget"):
        assert run_line(f"certs rotate --dir {tmp_path} --authority {step}").exit_code == 0
    assert run_line(f"certs issue app --dir {tmp_path}").exit_code == 0


def test_setup_checks_the_ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The setup notes a CA that expires first, and changes nothing with an expired one."""
    administrator = Administrator(tmp_path, monkeypatch)
    create_authority(administrator.directory / "certs", 100)
    notes = administrator.create(*name_hosts(1), "--new-cluster")["notes"]
    assert any(each.startswith("the CA expires on") for each in notes)
    administrator.directory = tmp_path / "expired"
    create_authority(administrator.directory / "certs", -1)
    assert "expired on" in administrator.read_error(
        *administrator.list_first_options(), *name_hosts(1), "--new-cluster"
    )
