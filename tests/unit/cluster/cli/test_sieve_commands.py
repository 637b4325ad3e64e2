"""Tests of the `mailraft sieve` commands."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from mailraft.accounts.scripts.error_log import ERRORS_DOCUMENT, ScriptFailure, append_failure
from mailraft.client import Client, NewMessage, PutDocument
from mailraft.cluster.cli import app
from mailraft.cluster.errors import ExitCode
from served_node import serve_node

SCRIPT = 'require "fileinto";\r\nfileinto "Grüße";\r\n'


class SieveAdmin:
    """Runs `mailraft sieve` for the account alice."""

    def __init__(self, address, client):
        self.client, self._options = client, ("--server", address, "--insecure")

    def run(self, command, *words, stdin=b"", status=ExitCode.OK):
        arguments = ["sieve", command, "alice", *map(str, words), *self._options]
        result = CliRunner().invoke(app, arguments, input=stdin)
        assert result.exit_code == status, (result.output, result.exception)
        return result

    def run_json(self, *words, **options):
        result = self.run(*words, "-o", "json", **options)
        return json.loads(result.stdout or result.stderr)


@pytest.fixture
def admin(tmp_path):
    """Yield a SieveAdmin for a node on which alice has an account."""
    (tmp_path / "node").mkdir()
    with serve_node(tmp_path / "node") as address, Client(address, insecure=True) as client:
        client.create_account("alice")
        yield SieveAdmin(address, client)


@pytest.mark.slow
def test_scripts_are_managed(admin, tmp_path):
    """Each command has its effect unless it is a dry run, and each refusal names its reason."""

    def refuse(*words, status, stdin=b""):
        return admin.run_json(*words, status=status, stdin=stdin)["error"]["reason"]

    file = tmp_path / "filters.sieve"
    file.write_bytes(SCRIPT.encode("utf-16"))
    admin.run("put", "a", file, "--dry-run")
    assert admin.run_json("list") == []
    assert refuse("get", status=ExitCode.NOT_FOUND) == "SCRIPT_NOT_FOUND"
    admin.run("put", "a", file, "--activate")
    admin.run("put", "b", stdin=b"keep;")
    assert admin.run("get").stdout_bytes == SCRIPT.encode()
    assert admin.run_json("get", "b") == {"account": "alice", "name": "b", "script": "keep;"}
    assert refuse("delete", "a", "--dry-run", status=ExitCode.FAILED) == "SCRIPT_ACTIVE"
    assert refuse("activate", "c", status=ExitCode.NOT_FOUND) == "SCRIPT_NOT_FOUND"
    assert refuse("put", "a/b", file, status=ExitCode.USAGE) == "BAD_SCRIPT_NAME"
    assert refuse("put", "a", tmp_path / "missing", status=ExitCode.USAGE) == "BAD_FILE"
    assert refuse("put", "a", stdin=b" " * 5_000_000, status=ExitCode.FAILED) == "LIMIT_REACHED"
    for data, cause in ((SCRIPT.encode("latin-1"), "Latin-1"), (b"\nkeep", "line 2: column")):
        assert cause in admin.run("put", "a", stdin=data, status=ExitCode.USAGE).stderr
    admin.run("activate", "b")
    admin.run("delete", "a")
    assert admin.run_json("list") == [{"name": "b", "size_bytes": 5, "active": True}]
    admin.run("deactivate")
    assert admin.run("list").stdout.split() == ["NAME", "BYTES", "ACTIVE", "b", "5"]
    content = append_failure(b"", ScriptFailure(0, "b", "too many actions", 7))
    admin.client.write_documents("alice", [PutDocument(ERRORS_DOCUMENT, content)])
    assert "too many actions" in admin.run("errors").stdout
    assert [each["line"] for each in admin.run_json("errors")] == [7]


@pytest.mark.slow
def test_actions_are_printed_and_not_executed(admin, tmp_path):
    """`sieve test` runs the chosen scripts with the envelope, and leaves the account unchanged."""
    message = b"From bob Mon\nFrom: Bob <bob@example.net>\nTo: alice+news@example.org\n\nText\n"
    script = b"""require ["fileinto", "mailbox", "envelope", "subaddress", "vacation", "duplicate"];
        if duplicate :uniqueid "1" { stop; }
        if envelope :detail "to" "news" { fileinto :create "News"; vacation "Away"; }
        elsif envelope "from" "" { discard; } else { redirect "carol@example.net"; }"""

    def list_actions(*options, status=ExitCode.OK):
        result = admin.run_json("test", *options, stdin=message, status=status)
        return sorted(each["action"] for each in result["actions"])

    assert "no active script" in admin.run("test", stdin=message).stderr
    admin.run("put", "a", "--activate", stdin=script)
    admin.run("put", "b", stdin=b'require "include"; include "missing";')
    before = admin.client.get_account("alice")
    lines = admin.run("test", stdin=message).stdout.splitlines()
    assert 'fileinto mailbox="News" create=true mailbox_missing=true' in lines
    assert list_actions() == ["duplicate", "fileinto", "vacation"]
    assert list_actions("--to", "alice@example.org") == ["duplicate", "redirect"]
    assert list_actions("--to", "alice@example.org", "--from", "") == ["discard", "duplicate"]
    assert list_actions("--name", "b", status=ExitCode.FAILED) == ["keep"]
    (tmp_path / "discard.sieve").write_bytes("discard;".encode("utf-16"))
    assert list_actions("--script", tmp_path / "discard.sieve") == ["discard"]
    (tmp_path / "global.sieve").write_text('require "reject"; reject "No";')
    config = tmp_path / "gateway.toml"
    config.write_text(
        'server = "h:1"\nname = "mx"\ninsecure = true\nsieve_before = ["global.sieve"]'
    )
    assert list_actions("--config", config) == ["reject"]
    assert admin.client.get_account("alice") == before


@pytest.mark.slow
def test_stored_mail_is_filtered(admin):
    """A dry run names each message, and a run reports its changes and what it did not execute."""
    assert admin.run_json("run", status=ExitCode.NOT_FOUND)["error"]["reason"] == "SCRIPT_NOT_FOUND"
    subjects = (b"move", b"drop", b"fail")
    admin.client.append("alice", [NewMessage(b"Subject: %s\r\n\r\n" % each) for each in subjects])
    script = """require ["fileinto", "mailbox"];
        if header :is "subject" "move" { fileinto :create "New"; }
        elsif header :is "subject" "drop" { discard; } else { fileinto "Missing"; }"""
    admin.run("put", "main", "--activate", stdin=script.encode())
    assert (
        "UID 1 (move): move to New" in admin.run("run", "--dry-run", status=ExitCode.FAILED).stdout
    )
    report = admin.run_json("run", status=ExitCode.FAILED)
    assert (report["examined"], report["mailboxes"]) == (3, {"New": 1})
    assert (report["not_executed"], report["failed"]) == ({"discard": 1}, 1)
    assert admin.run_json("run", "--discard", status=ExitCode.FAILED)["discarded"] == 1
