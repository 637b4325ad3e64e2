"""Faults that readers met once, brought back on purpose: random calls find each of them."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from tests.system.quorum.mutant_node import MutantChild
from tests.system.readers.report import Report
from tests.system.readers.run import run

from mailraft.client import Session, noting

pytestmark = [pytest.mark.timeout(400), pytest.mark.slow]

SECONDS = 180.0


async def check_found(folder: Path, kind: str) -> None:
    """Random calls show a fault of this kind before long, and of no other."""
    report = Report(seed=1)
    await run(folder / "cluster", report, SECONDS, enough=lambda: report.faults.total() > 0)
    print(report)
    assert set(report.faults) == {kind}


async def test_a_watch_that_no_read_shows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The session does not note what a watch tells."""
    monkeypatch.setattr(noting, "watched", lambda *_: None)
    await check_found(tmp_path, "SESSION shows what a watch told")


async def test_a_token_that_forgets_deletions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever is handed the session is shown an account that it deleted."""

    def without_the_gone(session: Session) -> str:
        kept = Session()
        for account_id in list(session._states):
            kept.observe(account_id, session.state_of(account_id))  # "" of one that is gone
        return str(honest(kept))

    honest = Session.token.fget  # type: ignore[attr-defined]  # a property
    monkeypatch.setattr(Session, "token", property(without_the_gone))
    await check_found(tmp_path, "SESSION shows what its token was of")


@pytest.mark.parametrize(
    ("mutant", "kind"),
    [
        ("search_by_mailbox", "who stays is told once (search)"),
        ("usage_as_it_is_stored", "usage is exact"),
        ("undelete_what_is_cleared", "undelete_messages as the model says"),
    ],
)
async def test_nodes_that_miss_something(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mutant: str, kind: str
) -> None:
    """Each breaks one promise, and nothing else."""
    monkeypatch.setattr("mailraft.cluster.ops.local.cluster.Child", partial(MutantChild, mutant))
    await check_found(tmp_path, kind)
