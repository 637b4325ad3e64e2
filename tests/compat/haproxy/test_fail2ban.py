"""Tests which log lines the fail2ban filter matches."""

from __future__ import annotations

import io
import logging
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

import fail2ban_filter
from mailraft.cluster.process import logs
from mailraft.cluster.process.log_level import LogLevel
from mailraft.gateway.auth.logins import LoginAttempt
from mailraft.gateway.maillog.writer import LoggedMessage, MailLog

VICTIM = "198.51.100.1"
# These are the prefixes in a plain file and in the two file formats of rsyslog.
PREFIXES = (
    "",
    "Jan  5 10:00:00 mx1 mailraft-gateway[42]: ",
    "2026-01-05T10:00:00.123456+01:00 mx1.example.org mailraft[42]: ",
)


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    """Undo the configuration of logging after a test."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    structlog.reset_defaults()


def capture_log(log_format: str) -> io.StringIO:
    """Send the log to a new buffer."""
    logs.configure(LogLevel.INFO, log_format, stream=(stream := io.StringIO()))
    return stream


def test_only_wrong_credentials_match(tmp_path: Path) -> None:
    """Temporary failures do not match, nor does a client's imitation of a line in any field."""
    mail_log, lines, imitations = MailLog(), [], []
    for log_format in ("json", "console"):
        stream = capture_log(log_format)
        mail_log.record_login(LoginAttempt("imap", "", VICTIM, "wrong"))
        genuine = stream.getvalue()
        imitations += [
            f"{start}{genuine}" for start in ("", "\n", "\r", "\0", "x y[1]: ", "\nx[1]: ")
        ]
    for log_format in ("json", "console"):
        stream = capture_log(log_format)
        mail_log.record_login(LoginAttempt("imap", "alice", "192.0.2.1", "wrong"))
        mail_log.record_login(
            LoginAttempt("smtp", "", "2001:db8::1", "wrong", name="a@example.org")
        )
        mail_log.record_login(LoginAttempt("imap", "alice", "local", "wrong"))
        for outcome in ("ok", "limited", "unavailable", "denied", "disabled"):
            mail_log.record_login(LoginAttempt("imap", "alice", VICTIM, outcome))
        for text in imitations:
            mail_log.record_login(LoginAttempt("imap", text, text, "wrong", text, "", text, text))
            mail_log.record_delivery(
                LoggedMessage("1", text, "", text), text, "deferred", reply=text
            )
            logging.getLogger("mailraft.gateway").warning(
                "error: %s", text, extra={"detail": text}, exc_info=ValueError(text)
            )
        lines += stream.getvalue().replace("\0", "\n").split("\n")
    path = tmp_path / "gateway.log"
    path.write_text("".join(f"{prefix}{line}\n" for prefix in PREFIXES for line in lines))
    assert fail2ban_filter.find_addresses(path) == ["192.0.2.1", "2001:db8::1"] * 2 * len(PREFIXES)
