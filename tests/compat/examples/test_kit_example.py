"""Runs the Node.js tests of docs/testing.md against the test kit."""

import subprocess

import pytest

from commands import COMMAND
from manual.pages import Repository


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_node_example_passes(node_example):
    """The manual's test file passes with the manual's command."""
    blocks = Repository().pages["docs/testing.md"].list_code()
    [code] = [each.text for each in blocks if each.info == "js node-test"]
    # A project that `npm init` has created reads a .js file as CommonJS.
    (node_example / "package.json").write_text('{"type": "commonjs"}')
    (node_example / "connect.js").rename(node_example / "connect.mjs")
    (node_example / "mail.test.mjs").write_text(code)
    command = [*COMMAND, "test-kit", "--", "node", "--test", "--test-concurrency=1"]
    result = subprocess.run(
        command, cwd=node_example, capture_output=True, text=True, timeout=240, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "pass 2" in result.stdout
