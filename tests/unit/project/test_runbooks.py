"""Tests that every runbook has a rehearsal test."""

from __future__ import annotations

from pathlib import Path

import pytest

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
    assert parse_steps(name)
    assert len(page.splitlines()) <= LINES_MAX
    assert page.count("```console") == page.count("```console rehearsed"), (
        "every console block must be rehearsed"
    )


def test_required_runbooks_exist() -> None:
    """The runbooks for the most important incidents exist."""
    assert set(NAMES) >= {
        *("quorum-lost", "disk-replaced", "disk-full", "certificates-expired", "corrupt-node"),
        *("accidental-deletion", "cluster-from-backup", "workstation-lost"),
    }
