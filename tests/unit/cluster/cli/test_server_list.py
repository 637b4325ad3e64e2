"""Tests of `--server` with several addresses."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from typer.testing import CliRunner

from mailraft.cluster.cli import app
from mailraft.cluster.cli.connect import resolve_connection
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.ops import server_choice
from three_nodes import run_three_nodes


@pytest.mark.slow
async def test_a_backup_starts_while_the_first_node_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A command uses the first node that responds, and tries the one that did not last."""
    # On a busy machine, a healthy node would otherwise count as slow.
    monkeypatch.setattr(server_choice, "HEAD_START_S", 30)
    async with run_three_nodes(tmp_path) as nodes:
        first, second, third = (each.address for each in nodes.map.nodes)
        servers = f"{first},{second}, {third}"
        await nodes.stop(1)
        command = ["backup", "stream", "--store", str(tmp_path / "store"), "--dry-run"]
        result = await asyncio.to_thread(
            CliRunner().invoke, app, [*command, "--insecure"], env={"MAILRAFT_SERVER": servers}
        )
        assert result.exit_code == 0, result.output
        connection = resolve_connection(servers, None, True, "admin")
        assert (connection.target, connection.fallbacks) == (second, (third, first))


@pytest.mark.parametrize(
    ("second", "cause"),
    [("", "bad --server ''"), ("nowhere", "bad --server"), ("mail.invalid:1", "only for loopback")],
)
def test_every_address_is_validated(
    second: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An invalid address anywhere in the list is rejected before any connection is made."""
    monkeypatch.delattr("socket.create_connection")
    with pytest.raises(SettingsError, match=cause):
        resolve_connection(f"127.0.0.1:1,{second}", None, True, "admin")
