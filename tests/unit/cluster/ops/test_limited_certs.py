"""Tests of issuing and renewing certificates with permissions and domains."""

import json

import pytest
from typer.testing import CliRunner

from mailraft.cluster.cli.start.certs import app
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.setup import identities


def _run(directory, *arguments):
    return CliRunner().invoke(app, [*arguments, "--dir", str(directory)])


def _describe_client(directory):
    listed = json.loads(_run(directory, "list", "-o", "json").stdout)
    [client] = [each for each in listed if each["name"] == "client"]
    return client["role"], client["permissions"], client["domains"]


@pytest.mark.parametrize(
    ("options", "permissions", "domains"),
    [
        ("", [], []),
        ("--permissions all", ["all"], []),
        ("--permissions send,read --domains Ä.test", ["read", "send"], ["xn--4ca.test"]),
    ],
)
def test_every_renewal_keeps_the_privileges(tmp_path, options, permissions, domains):
    """A renewal neither lifts a limit nor adds the right to send."""
    _run(tmp_path, "init")
    assert _describe_client(tmp_path) == ("service", ["all"], [])
    _run(tmp_path, "issue", "client", "--valid-for", "1d", *options.split())
    assert "client" in authority.rotate(tmp_path)
    assert "client" in authority.ensure(tmp_path, authority.list_required_names([]))
    identities.issue(tmp_path, identities.ADMINISTRATOR)
    for step in authority.Step:
        authority.roll(tmp_path, step)
    assert _describe_client(tmp_path) == ("service", permissions, domains)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--permissions=", "not one of the permissions"),
        ("--permissions=write", "read, modify"),
        ("--domains=", "not a domain"),
        ("--domains=*.example.org", "not a domain"),
        ("--role=operator --permissions=read", "omit --permissions"),
        ("--role=gateway --domains=example.org", "omit --domains"),
    ],
)
def test_an_invalid_limit_issues_nothing(tmp_path, options, cause):
    """An empty shell variable or a typing error does not yield an unlimited certificate."""
    authority.ensure(tmp_path, ())
    result = _run(tmp_path, "issue", "desk", *options.split())
    assert result.exit_code
    assert cause in result.output
    assert not (tmp_path / "desk.pem").exists()
