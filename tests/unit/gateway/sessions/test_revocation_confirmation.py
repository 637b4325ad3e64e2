"""An operator is told that a revocation has taken effect only if every gateway confirms it."""

from __future__ import annotations

from unittest import mock

import pytest

from imap_gateway import run_single_node
from mailraft.accounts.logins import revocation
from mailraft.accounts.logins.gateway_sessions import GatewayReport, SessionSurvey
from mailraft.accounts.logins.revocation import confirm_revocation
from mailraft.client import AsyncClient, errors
from mailraft.v1 import session_pb2
from mailraft.wire import feature_levels


def make_survey(*failures: str) -> SessionSurvey:
    """Return a survey with one gateway for each failure, which is empty for a confirmation."""
    gateways = (session_pb2.GatewayInstance(host="mx", pid=pid) for pid in range(len(failures)))
    reports = [GatewayReport(each, failure=failures[each.pid]) for each in gateways]
    return SessionSurvey(reports, is_warming_up=False)


@pytest.mark.parametrize(
    ("outcome", "confirmed", "warnings"),
    [
        (make_survey("", ""), True, []),
        (make_survey("", "it hangs"), False, ["the gateway mx[1] has not confirmed"]),
        (errors.PermissionDeniedError("not an operator"), False, []),
        (errors.UnavailableError("no relay"), False, ["the gateways could not be asked"]),
    ],
    ids=["confirmed", "silent gateway", "not permitted", "no relay"],
)
async def test_every_gateway_must_confirm(admin, monkeypatch, outcome, confirmed, warnings):
    """The gateways are asked to check the connections of this account, and of no other."""
    query_gateways = mock.AsyncMock(side_effect=[outcome])
    monkeypatch.setattr(revocation, "query_gateways", query_gateways)
    result = await confirm_revocation(admin, "alice", admin)
    assert result.confirmed is confirmed
    for warning, start in zip(result.warnings, warnings, strict=True):
        assert warning.startswith(start)
    assert query_gateways.await_args.args[1] == session_pb2.SessionQuery(
        action=session_pb2.SESSION_ACTION_RECHECK, account_pattern="alice"
    )


@pytest.mark.parametrize("has_sessions", [True, False])
async def test_a_caller_who_cannot_ask_is_warned_only_of_open_connections(tmp_path, has_sessions):
    """Below the feature level, the gateways do not close the connections by themselves."""
    level = feature_levels.SESSIONS if has_sessions else feature_levels.SESSIONS - 1
    async with (
        run_single_node(tmp_path, level) as address,
        AsyncClient(address, insecure=True) as client,
    ):
        result = await confirm_revocation(client, "alice", None)
    assert result.confirmed is False
    starts = [each.partition(",")[0] for each in result.warnings]
    assert starts == ([] if has_sessions else ["existing connections stay open"])
