"""Mutation tests that reintroduce past bugs to show that the reader checks detect them."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from tests.system.quorum.mutant_node import MutantChild
from tests.system.readers.report import ReaderReport
from tests.system.readers.run import run

from mailraft.client import Session, session_updates

pytestmark = [pytest.mark.timeout(400), pytest.mark.slow]

SECONDS = 180.0


async def assert_detected(directory: Path, kind: str) -> None:
    """Assert that random calls detect a violation of this kind and of no other kind."""
    report = ReaderReport(seed=1)
    await run(directory / "cluster", report, SECONDS, enough=lambda: report.violations.total() > 0)
    print(report)
    assert set(report.violations) == {kind}


async def test_session_that_ignores_watches_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checks detect a session that does not record the states reported by a watch."""
    monkeypatch.setattr(session_updates, "record_watch_event", lambda *_: None)
    await assert_detected(tmp_path, "SESSION reflects the state reported by a watch")


async def test_token_that_omits_deletions_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checks detect a session token that lets its recipient read a deleted account."""

    def token_without_deletions(session: Session) -> str:
        kept = Session()
        for account_id in list(session._states):
            # It is "" for a deleted account.
            kept.observe(account_id, session.state_of(account_id))
        return str(original(kept))

    original = Session.token.fget  # type: ignore[attr-defined]  # a property
    monkeypatch.setattr(Session, "token", property(token_without_deletions))
    await assert_detected(tmp_path, "SESSION reflects the state in its token")


@pytest.mark.parametrize(
    ("mutant", "kind"),
    [
        ("search_by_mailbox", "unchanged messages are listed once (search)"),
        ("usage_as_it_is_stored", "usage is exact"),
        ("undelete_what_is_cleared", "undelete_messages matches the model"),
    ],
)
async def test_mutant_nodes_are_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mutant: str, kind: str
) -> None:
    """Each mutant node violates exactly the expected guarantee."""
    monkeypatch.setattr(
        "mailraft.cluster.ops.local.cluster.ChildProcess", partial(MutantChild, mutant)
    )
    await assert_detected(tmp_path, kind)
