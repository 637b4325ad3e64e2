"""Tests of `mailraft queue`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from mailraft.accounts.queue.entries import EntryRef, build_entry, now_ms
from mailraft.client import Client, PutDocument
from mailraft.cluster.cli import app
from mailraft.cluster.errors import ExitCode
from served_node import serve_node


@pytest.mark.slow
def test_list_flush_and_delete(tmp_path: Path) -> None:
    """The commands select by ID or account, and only --force deletes the only copy of a mail."""
    with serve_node(tmp_path) as address, Client(address, insecure=True) as client:

        def run(*words: str, status: ExitCode = ExitCode.OK) -> str:
            result = CliRunner().invoke(app, ["queue", *words, "--server", address, "--insecure"])
            assert result.exit_code == status, (result.output, result.exception)
            return result.output

        def list_ids(*options: str) -> list[str]:
            return [each["id"] for each in json.loads(run("list", "--output", "json", *options))]

        for account, attributes in (
            ("alice", {"action": "redirect", "recipient": "c@example.com", "return_path": ""}),
            ("bob", {"action": "vacation", "recipient": "d@example.com"}),
        ):
            client.create_account(account)
            ref = EntryRef(account, "", "smtp", account[0])
            entry = build_entry(ref, attributes, 1, delay_s=3_600)
            client.write_documents(account, [entry, PutDocument(ref.get_chunk_name(0), b"x")])

        assert "c@example.com" in run("list")
        assert (sorted(list_ids()), list_ids("--account", "bob")) == (["a", "b"], ["b"])
        run("list", "--account", "nobody", status=ExitCode.NOT_FOUND)
        assert run("flush", "a") == "flushed 1 of 1 entries\n"
        due_ms = [next(client.list_documents(each)).due_time_ms for each in ("alice", "bob")]
        assert due_ms[0] <= now_ms() < due_ms[1]
        words = ["account", "delete", "bob", "--dry-run", "--server", address, "--insecure"]
        assert "1 queued outgoing mails" in CliRunner().invoke(app, words).stderr
        run("delete", status=ExitCode.USAGE)
        run("delete", "b", "unknown", status=ExitCode.NOT_FOUND)
        assert "only copy" in run("delete", "a", "b", status=ExitCode.USAGE)
        run("delete", "a", "b", "--force", "--dry-run")
        assert sorted(list_ids()) == ["a", "b"]
        run("delete", "--account", "bob")
        run("delete", "a", "--force")
        assert [*client.list_documents("alice"), *client.list_documents("bob")] == []
