"""Tests which failures and complaints are evidence about the address to which mail was sent."""

from __future__ import annotations

import pytest

from mailraft.accounts.submissions import evidence, reports
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState
from mailraft.mime.delivery_reports import StatusNotification, parse_status_notification
from mailraft.mime.status_codes import is_bad_address

TEAM = "team@a.test"
KIM = "kim@a.test"
FAILURE = "\nDelivery has failed.\n\n"
UNKNOWN = "550 5.1.1 User unknown\n"


def parse(rest: str) -> StatusNotification:
    """Return the report of a mail system. `rest` follows its From field."""
    report = parse_status_notification(f"From: mailer-daemon@a.test\n{rest}".encode())
    assert report is not None
    return report


def format_status(address: str, action: str = "failed") -> str:
    """Return the fields of a report for one recipient."""
    return f"\nFinal-Recipient: rfc822; {address}\nAction: {action}\nStatus: 5.1.1\n"


@pytest.mark.parametrize(
    "template",
    [
        f"{format_status(KIM)}Original-Recipient: rfc822; {TEAM}\n",
        f"{format_status(TEAM)}X-Actual-Recipient: rfc822; {KIM}\n",
        f"{format_status(TEAM)}Diagnostic-Code: smtp; 550 {KIM}... User unknown\n",
        format_status(TEAM) + format_status(KIM),
        f"{FAILURE}  {KIM}\n    (ultimately generated from {TEAM})\n{format_status(TEAM)}",
        f"X-Failed-Recipients: {KIM}\n{FAILURE}  {KIM}\n    (generated from {TEAM})\n{UNKNOWN}",
        f"{FAILURE}<{KIM}> (expanded from\n    <{TEAM}>): {UNKNOWN}",
        f"{FAILURE}<{TEAM}>:\nRemote host said: 550 5.1.1 <{KIM}> unknown\n",
        f"{FAILURE}Your message to {TEAM} has failed.\nRecipient Address: {KIM}\n{UNKNOWN}",
    ],
)
def test_the_failure_of_a_member_is_no_evidence(template: str) -> None:
    """The same bounce is evidence if it names the address itself in place of the member."""
    report = parse(template)
    assert TEAM in reports.list_addresses(report)
    assert not evidence.is_bounce_of(TEAM, report)
    assert evidence.is_bounce_of(TEAM, parse(template.replace(KIM, TEAM.upper())))


@pytest.mark.parametrize(
    "bounce",
    [
        f"X-Failed-Recipients: {TEAM}\n\n  a hidden address\n  (generated from {TEAM})\n{UNKNOWN}",
        format_status(TEAM) + format_status(TEAM, "delivered"),
        f"{FAILURE}{TEAM}: the message is too large\n{format_status(TEAM)}",
        f"{format_status(TEAM)}Diagnostic-Code: smtp; 550 {'sorry ' * 100}, this is spam\n",
        f"X-Failed-Recipients: {TEAM}\n\nSubject: User not found\n\nThe mail has failed.\n",
    ],
)
def test_the_whole_bounce_is_considered(bounce: str) -> None:
    """The stored status of the recipient alone would blame the address."""
    assert not evidence.is_bounce_of(TEAM, parse(bounce))


@pytest.mark.parametrize(
    ("diagnostic", "expected"),
    [
        ("550 message size limit exceeded", False),
        ("550 5.7.1 refused", False),
        ("550 invalid sender", False),
        ("550 rejected by local policy", False),
        ("550 your server is blacklisted", False),
        ("550 authentication required", False),
        ("550 <billing@sender.test>: User unknown", False),
        ("host spam.a.test said: 550 unknown, see https://a.test/policy", True),
        ("550 unknown. For help, send mail to <postmaster@a.test>", True),
        (f"550 <{KIM}> unknown", True),
    ],
)
def test_the_diagnostic_outweighs_the_code(diagnostic: str, expected: bool) -> None:
    """Some servers report every refusal as 5.1.1."""
    assert evidence.blames_address("kim+shop@a.test", "5.1.1", diagnostic) == expected


@pytest.mark.parametrize(
    ("diagnostic", "is_permanent"),
    [
        ("the user is over the disk quota", False),
        ("552 5.2.2 refused", False),
        ("there is not enough storage space", False),
        ("the inbox is currently full", False),
        ("mailbox size limit exceeded", False),
        ("message size limit exceeded", True),
        ("too many unwanted messages came from your network", True),
        ("<quota@a.test> is unknown", True),
    ],
)
def test_a_full_mailbox_is_temporary_with_any_code(diagnostic: str, is_permanent: bool) -> None:
    """A message that is too large would fail again."""
    for code in ("5.1.1", "5.2.0", "5.2.3", "5.7.0"):
        status = RecipientRecord(KIM, RecipientState.FAILED, code, diagnostic)
        assert status.has_failed_permanently == is_permanent


@pytest.mark.parametrize(
    ("code", "diagnostic", "is_permanent"),
    [
        ("5.2.1", "The user is receiving mail at a\n rate that is too high", False),
        ("5.2.1", "550-5.2.1 The user is receiving mail at 550-5.2.1 a rate that is high", False),
        ("5.2.1", "The user is receiving mail too quickly", False),
        ("5.2.122", "", False),
        ("5.1.1", "Ratelimit reached", False),
        ("5.1.1", "Deliveries are throttled", False),
        ("5.7.1", "Daily sending quota exceeded", False),
        ("5.7.0", "Too many concurrent connections", False),
        ("5.0.0", "At most 50 messages per hour", False),
        ("5.2.1", "The account is disabled", True),
        ("5.1.1", "<rate-limit@a.test> is unknown", True),
        ("5.4.4", "Host or domain name not found", True),
    ],
)
def test_a_rate_limit_is_temporary(code: str, diagnostic: str, is_permanent: bool) -> None:
    """It is no reason to suppress the address either."""
    status = RecipientRecord(KIM, RecipientState.FAILED, code, diagnostic)
    assert status.has_failed_permanently == is_permanent
    assert is_bad_address(code, diagnostic) == is_permanent


@pytest.mark.parametrize("field", ["Original-Rcpt-To", "--b\n\nReceived: by mx\nDelivered-To"])
@pytest.mark.parametrize(
    ("named", "expected"),
    [
        (TEAM, True),
        ("", True),
        ("redacted@a.test", True),
        (f"{'0f' * 16}@a.test", True),
        (KIM, False),
        ("redacted@provider.test", False),
    ],
)
def test_the_complaint_of_a_member_is_no_evidence(field: str, named: str, expected: bool) -> None:
    """Even a redacted address shows that mail was forwarded if it has another domain."""
    report = parse(
        "Content-Type: multipart/report; boundary=b\n\n--b\n"
        f"Content-Type: message/feedback-report\n\nFeedback-Type: abuse\n{field}: {named}\n--b--\n"
    )
    assert evidence.is_complaint_by(TEAM, report) == expected
