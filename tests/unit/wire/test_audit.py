"""Tests of the audit log's format, and of its rate limit, which applies only to denied calls."""

from __future__ import annotations

import json
import logging
import stat
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from mailraft.cluster.cli import app
from mailraft.cluster.doctor.redaction import Redactor
from mailraft.v1.rights_pb2 import SetRightsRequest
from mailraft.wire.server.access import AuditEntry, Principal, Role
from mailraft.wire.server.audit import DENIALS_PER_S, AuditLog
from mailraft.wire.server.call_stats import pseudonymize
from shared_account import make_grant, make_principal

CALLER = Principal(Role.OPERATOR, "admin")
METHOD = "/mailraft.v1.AdminService/MoveShard"
ALLOWED = AuditEntry(METHOD, CALLER, "ipv4:127.0.0.1:5000")
DENIED = AuditEntry(METHOD, None, "ipv4:127.0.0.1:5000", "no certificate was presented")


class ManualClock:
    """A fake monotonic clock that the test advances manually."""

    def __init__(self) -> None:
        self.now_s = 1000.0

    def __call__(self) -> float:
        return self.now_s


def _read_lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()]


def test_line_has_caller_method_and_peer(tmp_path: Path) -> None:
    """Lines are appended to a private file, with the caller, method, peer and any denial reason."""
    path = tmp_path / "audit.jsonl"
    AuditLog(path).record(ALLOWED)
    AuditLog(path).record(DENIED)
    allowed, denied = _read_lines(path)
    assert allowed.pop("time") <= denied.pop("time")
    assert allowed == {
        "outcome": "allowed",
        "method": METHOD[1:],
        "caller": "operator/admin",
        "peer": "ipv4:127.0.0.1:5000",
    }
    assert denied == {
        "outcome": "refused",
        "method": METHOD[1:],
        "caller": "",
        "peer": "ipv4:127.0.0.1:5000",
        "reason": "no certificate was presented",
    }
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_name_cannot_forge_a_line(tmp_path: Path) -> None:
    """A certificate name with quotes and newlines cannot inject a second line."""
    path = tmp_path / "audit.jsonl"
    AuditLog(path).record(AuditEntry(METHOD, Principal(Role.SERVICE, 'x"}\n{"a'), "peer", "why"))
    (line,) = _read_lines(path)
    assert line["caller"] == 'service/x"}\n{"a'


def test_only_denials_are_rate_limited(tmp_path: Path) -> None:
    """Denials beyond the rate limit are counted in the next line, and allowed calls are all
    written.
    """
    path, clock = tmp_path / "audit.jsonl", ManualClock()
    audit = AuditLog(path, now_s=clock)
    for _ in range(DENIALS_PER_S + 7):
        audit.record(DENIED)
    assert len(_read_lines(path)) == DENIALS_PER_S
    for _ in range(2 * DENIALS_PER_S):
        audit.record(ALLOWED)
    lines = _read_lines(path)
    assert len(lines) == 3 * DENIALS_PER_S
    assert [each.get("left_out", 0) for each in lines[DENIALS_PER_S:]] == [7] + [0] * 199
    clock.now_s += 0.5
    for _ in range(DENIALS_PER_S):
        audit.record(DENIED)
    assert len(_read_lines(path)) == 3.5 * DENIALS_PER_S
    clock.now_s += 3600.0  # Unused capacity does not accumulate.
    for _ in range(2 * DENIALS_PER_S):
        audit.record(DENIED)
    assert len(_read_lines(path)) == 4.5 * DENIALS_PER_S


def test_rotated_file_is_recreated(tmp_path: Path) -> None:
    """The audit file is created again after it is moved, so logrotate need not send a signal."""
    path = tmp_path / "audit.jsonl"
    audit = AuditLog(path)
    audit.record(ALLOWED)
    path.rename(tmp_path / "audit.jsonl.1")
    audit.record(DENIED)
    assert [each["outcome"] for each in _read_lines(path)] == ["refused"]


def test_write_error_does_not_fail_the_call(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """An error writing the audit file is reported in the process log instead of being raised."""
    AuditLog(tmp_path / "absent" / "audit.jsonl").record(ALLOWED)
    assert "cannot write to the audit log: No such file or directory" in caplog.text


def test_process_log_is_used_without_a_file(caplog: pytest.LogCaptureFixture) -> None:
    """Without an audit file, each entry becomes a structured line in the process log."""
    with caplog.at_level(logging.WARNING):
        AuditLog(None).record(DENIED)
    (record,) = caplog.records
    assert record.getMessage() == "audit"
    assert record.__dict__["reason"] == "no certificate was presented"


def test_accounts_are_hashed_outside_the_audit_file(caplog: pytest.LogCaptureFixture) -> None:
    """An account's name appears neither in the process log nor in a debug bundle."""
    AuditLog(None, account_key=b"key").record(AuditEntry(METHOD, CALLER, "peer", account="anna"))
    assert caplog.records[-1].__dict__["account"] == pseudonymize("anna", b"key")
    [line] = Redactor({}).redact_audit_log([json.dumps({"account": "anna"})])
    assert json.loads(line)["account"].startswith("name-")


def test_only_the_audit_file_names_the_users_of_a_grant(tmp_path, caplog):
    """`audit tail` shows a change of rights, but the process log and a bundle hide the names."""
    request = SetRightsRequest(
        write_options={"principal": make_principal("anna")},
        changes=[{"grant": make_grant("F1", "rl", "hugo")}],
    )
    entry = AuditEntry(METHOD, CALLER, "peer", rights_request=request, actor="berta")
    path = tmp_path / "audit"
    AuditLog(path).record(entry)
    shown = CliRunner().invoke(app, ["audit", "tail", str(path)], env={"COLUMNS": "400"}).output
    assert "replace lr in F1 for account hugo" in shown
    AuditLog(None, account_key=b"key").record(entry)
    [bundled] = Redactor({}).redact_audit_log([path.read_text()])
    for name in ("anna", "hugo", "berta"):
        assert name in shown
        assert name not in bundled + str(vars(caplog.records[-1]))
