"""Tests of the recipient delimiter in the resolver, the commands and the setup."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import ValidationError
from typer.testing import CliRunner

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.client import Client
from mailraft.cluster.cli import app
from mailraft.cluster.cli.connect import DELIMITER_VARIABLE, find_recipient_delimiter
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.cluster.setup.description import Description
from mailraft.cluster.setup.directory import CLUSTER_VARIABLE
from served_node import serve_node


@pytest.mark.parametrize(
    ("characters", "local_part", "expected"),
    [
        ("+", "a+b+c", ("a", "b+c")),
        ("+-", "a-b+c", ("a", "b+c")),
        ("-", "a+b", ("a+b", "")),
        ("", "a+b", ("a+b", "")),
        ("+", "+a", ("+a", "")),
        ("-", "MAILER-DAEMON", ("MAILER-DAEMON", "")),
        ("+-", "owner-list", ("owner-list", "")),
        ("+-", "list-request", ("list-request", "")),
        ("+", "owner-list+a", ("owner-list", "a")),
    ],
)
def test_split(characters: str, local_part: str, expected: tuple[str, str]) -> None:
    """A local part is split as postconf(5) describes for recipient_delimiter."""
    assert RecipientDelimiter(characters).split(local_part) == expected


@pytest.mark.parametrize("characters", ["@", "a", "+ -", "$", "ü"])
def test_unusable_characters_are_refused(characters: str) -> None:
    """A gateway does not start with a delimiter that would break addresses or main.cf."""
    with pytest.raises(ValidationError, match="must be empty or consist of"):
        GatewaySettings(server="x:1", insecure=True, recipient_delimiter=characters)


def test_setup_has_one_delimiter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Either table of the description sets it for Postfix, the gateways and the commands."""
    common = {"hosts": {"a": {"address": "192.0.2.1"}}, "domains": ["example.org"]}
    common |= {"hostname": "mail.example.org", "tls_certificate": "c", "tls_key": "k"}
    monkeypatch.setenv(CLUSTER_VARIABLE, str(tmp_path))
    for table, value in (("gateway", ""), ("postfix", "+-")):
        description = Description(**common, **{table: {"recipient_delimiter": value}})
        (tmp_path / "setup.toml").write_text(f'[{table}]\nrecipient_delimiter = "{value}"\n')
        assert description.recipient_delimiter == find_recipient_delimiter().characters == value
    with pytest.raises(ValidationError, match="must be the same"):
        Description(
            **common, gateway={"recipient_delimiter": "-"}, postfix={"recipient_delimiter": "+"}
        )


@pytest.mark.slow
def test_commands_follow_the_delimiter(tmp_path: Path) -> None:
    """The commands check, resolve and rewrite an extended target as the gateways would."""
    with serve_node(tmp_path) as address, Client(address, insecure=True) as client:

        def run(delimiter: str, command: str) -> int:
            words = [*command.split(), "--server", address, "--insecure"]
            return CliRunner().invoke(app, words, env={DELIMITER_VARIABLE: delimiter}).exit_code

        client.create_account("anna")
        assert run("+", "alias set info@example.org anna-lists") == ExitCode.USAGE
        assert run("-", "alias set info@example.org anna-lists") == ExitCode.OK
        assert run("-", "account resolve anna+x@example.org") != ExitCode.OK
        assert run("@", "account resolve anna") == ExitCode.USAGE
        assert run("-", "account rename anna berta --yes") == ExitCode.OK
        assert list(client.get_alias("info@example.org").targets) == ["berta-lists"]
