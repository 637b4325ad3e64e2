"""Tests of the commands that start a node, on a system other than Linux."""

import pytest
from typer.testing import CliRunner

from mailraft.cluster.cli import app


@pytest.mark.parametrize("command", ["up", "node"])
def test_macos_is_pointed_to_the_container(command, tmp_path, monkeypatch):
    """The command fails with the remedy, before it has written anything."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("platform.system", lambda: "Darwin")
    result = CliRunner().invoke(app, [command])
    assert result.exit_code == 2
    assert "this is macOS" in result.output
    assert "container" in result.output
    assert list(tmp_path.iterdir()) == []
