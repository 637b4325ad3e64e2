"""Tests what the kit's relay keeps, how it describes that, and the reports that it returns."""

import base64

import pytest

from mailraft.cluster.errors import ClusterError
from mailraft.cluster.kit import relay, reports
from mailraft.cluster.kit.message_view import describe_message
from mailraft.cluster.kit.smtp_sink import OK, SinkMessage
from mailraft.mime.delivery_reports import parse_status_notification

RAW = b"Message-ID: <1@example.org>\r\nSubject: Order\r\n\r\nThe secret body.\r\n"
MESSAGE = SinkMessage("shop@example.org", ("kim@example.net",), RAW, "envelope-1")


@pytest.mark.parametrize(
    ("limit", "value"), [("MESSAGES_MAX", 2), ("TOTAL_MAX_BYTES", 2 * len(RAW))]
)
def test_a_full_relay_says_so(limit, value, monkeypatch):
    """A test never receives an incomplete list of messages, and a reset frees the space."""
    monkeypatch.setattr(relay, limit, value)
    capturing = relay.CapturingRelay()
    for _ in range(2):
        assert [capturing.accept(MESSAGE), capturing.accept(MESSAGE)] == [OK, OK]
        capturing.check_complete()
        assert capturing.accept(MESSAGE).startswith("554 ")
        assert capturing.messages == [MESSAGE, MESSAGE]
        with pytest.raises(ClusterError, match="the relay has refused mail"):
            capturing.check_complete()
        capturing.clear()


@pytest.mark.parametrize(
    ("raw", "subject", "text"),
    [
        (b"", "", ""),
        (
            b"Subject: =?latin1?q?=E4?=\r\nContent-Type: text/plain; charset=latin1\r\n\r\n\xe4",
            "ä",
            "ä",
        ),
        (
            b"Subject: \xc3\xa4\r\nContent-Type: text/plain; charset=odd\r\n\r\n\xc3\xa4\r\n",
            "ä",
            "ä\n",
        ),
        (b"Content-Type: multipart/mixed\r\n\r\nThere is no boundary.", "", ""),
        (b"Content-Type: multipart/related; boundary=b\r\n\r\nThere is no part.", "", ""),
        (b"Content-Type: image/png\r\n\r\n\xff", "", ""),
    ],
)
def test_any_message_can_be_described(raw, subject, text):
    """A malformed message of the service does not hide the other captured mail."""
    described = describe_message(SinkMessage("", ("kim@example.net",), raw))
    assert (described["subject"], described["text"], described["html"]) == (subject, text, "")
    assert base64.b64decode(described["raw"]) == raw


def test_a_bounce_identifies_its_message():
    """A bounce has the IDs, the recipient and the reason, whatever text a script has chosen."""
    bounce = reports.compose_bounce(MESSAGE, "jörg@example.net", "5.7.1", "Nö\r\nAction: delivered")
    report = parse_status_notification(bounce, has_null_sender=True)
    assert (report.envelope_id, report.message_id) == ("envelope-1", "<1@example.org>")
    [recipient] = report.recipients
    assert recipient.final_address == "jörg@example.net"
    assert (recipient.action, recipient.status_code) == ("failed", "5.7.1")
    assert recipient.diagnostic == "550 5.7.1 N? Action: delivered"
    assert b"secret" not in bounce


def test_a_complaint_identifies_its_message():
    """A complaint names the message and the recipient who has complained."""
    report = parse_status_notification(reports.compose_complaint(MESSAGE, "kim@example.net"))
    assert report.is_complaint
    assert report.message_id == "<1@example.org>"
    assert [each.final_address for each in report.recipients] == ["kim@example.net"]
