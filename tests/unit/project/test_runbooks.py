"""Tests that every runbook has a rehearsal test and contains only commands that exist."""

from __future__ import annotations

from pathlib import Path

import pytest
import typer

from mailraft.cluster.cli import app
from runbook import PAGES, parse_steps

NAMES = sorted(each.stem for each in PAGES.glob("*.md") if each.stem != "README")
REHEARSALS = Path(__file__).parents[2] / "system" / "runbooks"
LINES_MAX = 90  # Operators read a runbook in a hurry.


@pytest.mark.parametrize("name", NAMES)
def test_each_page_is_rehearsed_and_listed(name: str) -> None:
    """Each runbook is short, is in the index, and has a test that runs all of its commands."""
    test = REHEARSALS / f"test_{name.replace('-', '_')}.py"
    assert f'run("{name}"' in test.read_text("utf-8").replace("\n            ", "")
    assert f"({name}.md)" in (PAGES / "README.md").read_text("utf-8")
    page = (PAGES / f"{name}.md").read_text("utf-8")
    assert len(page.splitlines()) <= LINES_MAX
    assert page.count("```console") == page.count("```console rehearsed"), (
        "every console block must be rehearsed"
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_each_command_exists(name: str) -> None:
    """Every mailraft command in a runbook exists, and so do the options that it uses."""
    for step in parse_steps(name):
        words = step.command.removeprefix("until ").partition(";")[0].split()
        if words[0] != "mailraft":
            continue
        command = typer.main.get_command(app)
        while hasattr(command, "commands") and words[1:] and words[1] in command.commands:
            command, words = command.commands[words[1]], words[1:]
        # A group may run without a subcommand.
        runs_without_subcommand = getattr(command, "invoke_without_command", True)
        assert not hasattr(command, "commands") or runs_without_subcommand, step.command
        known = {
            option
            for parameter in command.params
            for option in (*parameter.opts, *parameter.secondary_opts)
        }
        assert {word for word in words if word.startswith("-")} <= known, step.command


def test_required_runbooks_exist() -> None:
    """The runbooks for the seven most important incidents exist."""
    assert set(NAMES) >= {
        *("quorum-lost", "disk-replaced", "disk-full", "certificates-expired", "corrupt-node"),
        *("accidental-deletion", "cluster-from-backup"),
    }
