"""Tests of `who`, `kick`, `account disable` and `enable`, and of the last login in listings."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from mailraft.client import Client, errors
from mailraft.cluster.cli import app
from mailraft.cluster.errors import ExitCode
from managesieve_client import PASSWORD, PASSWORD_HASH
from served_node import serve_node

LOGIN_MS = 1_700_000_000_123


def run(address: str, *words: str, status: ExitCode = ExitCode.OK) -> Result:
    """Run a command against a node and check its exit status."""
    result = CliRunner().invoke(app, [*words, "--server", address, "--insecure"])
    assert result.exit_code == status, (result.output, result.exception)
    return result


@pytest.fixture
def node(tmp_path: Path) -> Iterator[str]:
    """Yield a node with the accounts old and new. Only old has logged in, long ago."""
    with serve_node(tmp_path) as address, Client(address, insecure=True) as client:
        for account in ("old", "new"):
            client.create_account(account)
            client.set_password(account, PASSWORD_HASH)
        client.record_login("old", LOGIN_MS)
        yield address


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((), "no account or network"),
        (("",), "the account is empty"),
        (("ann", "bob"), "only one account"),
        (("192.0.2.0/33",), "not a valid address or network"),
        (("192.0.2.256",), "not a valid address or network"),
        (("2001:db8::/200",), "not a valid address or network"),
    ],
)
def test_kick_rejects_an_ambiguous_selection(words: tuple[str, ...], message: str) -> None:
    """A mistake in the arguments is reported, instead of selecting all connections or none."""
    assert message in run("127.0.0.1:1", "kick", *words, status=ExitCode.USAGE).stderr


@pytest.mark.slow
def test_disabled_and_unused_accounts_are_listed(node: str) -> None:
    """`account list` finds unused and disabled accounts, and a rename keeps both properties."""

    def list_accounts(*options: str) -> list[str]:
        listing = run(node, "account", "list", "--json", *options)
        return [each["account"] for each in json.loads(listing.stdout)]

    assert run(node, "account", "disable", "old", "--dry-run").stdout == "dry run: disabled old\n"
    assert list_accounts("--disabled") == []
    for changed in (True, False):
        result = json.loads(run(node, "account", "disable", "old", "--json").stdout)
        assert (result["disabled"], result["changed"]) == (True, changed)
    run(node, "account", "rename", "old", "moved", "--yes")
    assert list_accounts("--disabled") == list_accounts("--unused-since", "90d") == ["moved"]
    shown = run(node, "account", "show", "moved").stdout
    assert shown.split()[-2:] == ["disabled", "2023-11-14T22:13:20Z"]
    with Client(node, insecure=True) as client:
        with pytest.raises(errors.LoginFailedError):
            client.check_password("moved", PASSWORD)
        run(node, "account", "enable", "moved")
        client.check_password("moved", PASSWORD)
    run(node, "account", "disable", "nobody", status=ExitCode.NOT_FOUND)


@pytest.mark.slow
def test_commands_name_the_feature_level_that_they_need(tmp_path: Path) -> None:
    """Below feature level 4, each command fails or warns with the remedy."""
    with serve_node(tmp_path / "node", 3) as node, Client(node, insecure=True) as client:
        client.create_account("ann")
        client.set_password("ann", PASSWORD_HASH)
        for words in (
            "who",
            "kick ann",
            "account disable ann --dry-run",
            "account enable ann",
            "account list --unused-since 1d",
        ):
            assert "upgrade finalize" in run(node, *words.split(), status=ExitCode.FAILED).stderr
        (tmp_path / "users").write_text(f"ann:{PASSWORD_HASH}::::::nologin\n", "utf-8")
        rejected = run(node, "account", "import", str(tmp_path / "users"), status=ExitCode.FAILED)
        assert "has a password in this cluster" in rejected.stderr
        warning = run(node, "account", "password", "ann", "--delete").stderr
        assert "existing connections stay open" in warning
        assert "upgrade finalize" in warning
