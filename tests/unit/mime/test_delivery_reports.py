"""Tests of the formats of bounces and complaints, and of the messages that only resemble them."""

from __future__ import annotations

import base64
import random
import textwrap

import pytest

from mailraft.mime.delivery_reports import RECIPIENTS_MAX, parse_status_notification
from mailraft.mime.status_codes import is_permanent, select_status_code

ANN = "ann@example.com"
BEN = "ben@example.com"
DAEMON = "From: Mail System <MAILER-DAEMON@mx.example.com>\n"
HEADER = f"Received: by mx for <{BEN}>\nTo: {ANN},\n {BEN}\nMessage-ID: <1@x>\n\nHello\n"
FIELDS = f"Final-Recipient: rfc822; {ANN}\nAction: failed\nStatus: 5.1.1\n"
STATUS = f"Content-Type: message/delivery-status\n\nReporting-MTA: dns; mx\n\n{FIELDS}"
RETURNED = f"Content-Type: message/rfc822\n\n{HEADER}"
TEXT = f"Your mail could not be delivered.\n\n<{ANN}>:\n550 5.1.1 unknown\n\n"
FAILED = [(ANN, "failed", "5.1.1")]


def build_multipart(subtype: str, *parts: str) -> str:
    """Return a multipart, beginning with its Content-Type."""
    body = "".join(f"--{subtype}\n{each}\n" for each in parts)
    return f"Content-Type: multipart/{subtype}; boundary={subtype}\n\n{body}--{subtype}--\n"


def read_results(text: str, *, has_null_sender: bool = False) -> list[tuple[str, str, str]]:
    """Return the address, the action and the code of each result for the message <1@x>."""
    raw = text.replace("\n", "\r\n").encode()
    report = parse_status_notification(raw, has_null_sender=has_null_sender)
    if report is None:
        return []
    assert report.message_id == "<1@x>"
    return [(each.final_address, each.action, each.status_code) for each in report.recipients]


BOUNCES = {
    "mixed": DAEMON + build_multipart("mixed", STATUS, RETURNED),
    "nested": DAEMON + build_multipart("mixed", build_multipart("report", STATUS, RETURNED)),
    "fields in text": f"{DAEMON}\n{FIELDS}\n{HEADER}",
    "text": f"{DAEMON}\n{TEXT}{HEADER}",
    "text and attachment": DAEMON + build_multipart("mixed", f"\n{TEXT}", RETURNED),
    "base64": f"{DAEMON}Content-Transfer-Encoding: base64\n\n"
    + base64.encodebytes((TEXT + HEADER).encode()).decode(),
    "html": f"{DAEMON}In-Reply-To: <1@x>\nContent-Type: text/html\n\n"
    f"<p>Delivery has failed.</p><p>{ANN}</p><p>550 5.1.1 unknown</p>",
    "sentence": f"{DAEMON}\nWe were unable to deliver the mail from {BEN} to {ANN} (5.1.1).\n"
    + HEADER,
    "repeated fields": f"{DAEMON}\n  To: x@y,\n   {BEN}\n  Subject: Is delayed\n{TEXT}{HEADER}",
    "advice": f"{DAEMON}\n{TEXT}Please send a note to {BEN}.\n{HEADER}",
    "failed recipients": f"X-Failed-Recipients: {ANN}\n\nUnzustellbar: 550 5.1.1\n\n{HEADER}",
    "postmaster": f"From: postmaster@x\nAuto-Submitted: auto-replied\n\n{TEXT}{HEADER}",
    "references": f"{DAEMON}References: <0@x> <1@x>\n\n{TEXT}",
    "action error": build_multipart("report", STATUS.replace("failed", "error"), RETURNED),
    "subject": f"From: postmaster@x\nSubject: Undeliverable:\n Hello\n\n{TEXT}{HEADER}",
    "reason first": f"{DAEMON}\n5.1.1 Delivery failed 3 times: {ANN}\n{HEADER}",
    "address type": f"{DAEMON}\nThe following recipients failed.\nSMTP:{ANN}... 5.1.1\n{HEADER}",
    "folded fields": f"{DAEMON}\nTo: Ben\n <{BEN}>\nSubject: It\n is delayed\n{TEXT}{HEADER}",
    "example": f"{DAEMON}\n{TEXT}Use a short name such as\n{BEN} instead.\n{HEADER}",
    "copy": f"{DAEMON}In-Reply-To: <1@x>\n\n{TEXT}Original message follows.\n\n{BEN}\n",
    "lost boundary": build_multipart("report", STATUS, RETURNED).replace("; b", ";\nb"),
    "reject": build_multipart(
        "report",
        f"\nYour message to <{ANN}> was automatically rejected: 5.1.1",
        "Content-Type: message/disposition-notification\n",
        RETURNED,
    ),
    "returned bounce": f"{DAEMON}\n{TEXT}{HEADER}{FIELDS.replace(ANN, BEN)}Message-ID: <2@x>\n",
}


@pytest.mark.parametrize("name", BOUNCES)
def test_bounces_name_only_the_failed_recipient(name: str) -> None:
    """Ben appears in every returned header, but has received the message."""
    assert read_results(BOUNCES[name]) == FAILED


@pytest.mark.parametrize("indent", ["", "  "])
@pytest.mark.parametrize(
    "field",
    [
        "DKIM-Signature: v=1; h=from:\n\t message-id:message-id:to;\n",
        "DKIM-Signature: v=1; h=from:\nmessage-id:to; i=@x;\n",
        "ARC-Message-Signature: i=1; h=from:\n received:\n Message-ID:\n to;\n",
        "Subject: About\n Message-ID: <2@x>\n",
        "X-Previous:\n\tMessage-ID: <2@x>\n",
    ],
)
def test_continuation_lines_are_no_fields(field: str, indent: str) -> None:
    """The Message-ID is found after any folded field, also if it is folded itself."""
    header = textwrap.indent(field + HEADER.replace("ID: ", "ID:\n (a comment) "), indent)
    assert read_results(f"{DAEMON}\n{TEXT}{header}") == FAILED
    returned = RETURNED.replace(HEADER, header)
    assert read_results(build_multipart("report", STATUS, returned)) == FAILED


def test_a_subject_alone_makes_no_bounce() -> None:
    """A postmaster can quote a bounce, and an automatic reply can repeat any subject."""
    subject = "Subject: Delivery failed\n"
    assert read_results(f"From: postmaster@x\n{subject}\nSee:\n{BOUNCES['text']}") == []
    assert read_results(f"From: postmaster@x\nUser-Agent: x\n{subject}\n{TEXT}{HEADER}") == []
    reply = f"From: {BEN}\n{subject}\nI am away. Talk to {ANN}.\n"
    assert read_results(reply, has_null_sender=True) == []


def test_complaint_without_a_feedback_part() -> None:
    """Hotmail names the recipient in the returned header, and adds no text."""
    subject = "Subject: complaint about message from 192.0.2.1\n"
    returned = RETURNED.replace(HEADER, f"X-HmXmrOriginalRecipient: {ANN}\n{HEADER}")
    assert read_results(subject + build_multipart("mixed", returned)) == [(ANN, "", "")]
    assert read_results(subject + build_multipart("mixed", RETURNED)) == []
    assert read_results(subject + build_multipart("mixed", "\nLook!", returned)) == []


def test_each_recipient_has_its_own_reason() -> None:
    """A list in a text and status fields without empty lines are divided by recipient."""
    expected = [*FAILED, (BEN, "failed", "4.2.2")]
    assert read_results(f"{DAEMON}\n{TEXT}{BEN}: the mailbox is full\n{HEADER}") == expected
    second = FIELDS.replace(ANN, BEN).replace("5.1.1", "4.2.2")
    assert read_results(build_multipart("report", STATUS + second, RETURNED)) == expected


def test_failed_recipients_complete_the_status_part() -> None:
    """The field names the address where the status part names a pipe."""
    report = build_multipart("report", STATUS.replace(ANN, "|filter"), RETURNED)
    assert (ANN, "failed", "") in read_results(f"X-Failed-Recipients: {ANN}\n{report}")


def test_null_sender_identifies_a_mail_system() -> None:
    """An unusual author counts only if the envelope has the null sender."""
    bounce = f"From: no-reply@example.com\n\n{TEXT}{HEADER}"
    assert read_results(bounce, has_null_sender=True) == FAILED
    assert read_results(bounce) == []


@pytest.mark.parametrize(
    "text",
    [
        "Subject: Warning: message is undelivered\n\n",
        "Subject: [WARNING] - your mail is waiting\n\n",
        "\nThe server will keep trying for two days.\n",
        "\nYou do not need to\nresend the message.\n",
    ],
)
def test_warnings_are_no_failures(text: str) -> None:
    """A text that announces further attempts reports a delay, whatever else it says."""
    [(_, action, _)] = read_results(f"{DAEMON}{text}{TEXT}{HEADER}")
    assert action == "delayed"


@pytest.mark.parametrize("author", ["carl@example.com", "postmaster@example.com"])
@pytest.mark.parametrize("name", ["mixed", "nested", "fields in text", "text"])
def test_quoted_bounces_mark_nobody(author: str, name: str) -> None:
    """A person may paste a bounce, attach it, or attach its parts."""
    bounce = BOUNCES[name]
    attached = build_multipart("digest", f"Content-Type: message/rfc822\n\n{bounce}")
    for rest in (bounce.removeprefix(DAEMON), f"\nSee this:\n\n{bounce}", attached):
        assert read_results(f"From: {author}\nSubject: Undeliverable\n{rest}") == []
        forward = f"From: {author}\nSubject: WG: Undeliverable\n{rest}"
        assert read_results(forward, has_null_sender=True) == []


@pytest.mark.parametrize(
    "text",
    [
        f"From: {BEN}\nIn-Reply-To: <1@x>\n\nMy mail is not delivered now. Send it to {ANN}.\n",
        f"From: Ann <{ANN}>\n\n{TEXT}{HEADER}",
        f"{DAEMON}\n{TEXT}The mail was successfully delivered to:\n{BEN}\n{HEADER}",
        f"{DAEMON}Subject: Accepted: Delivery failed\n\nWe have your mail to {ANN}.\n{HEADER}",
        build_multipart(
            "report", f"\n{TEXT}", "Content-Type: message/disposition-notification\n", RETURNED
        ),
    ],
)
def test_other_automatic_mail_marks_nobody(text: str) -> None:
    """Automatic replies, read receipts and ambiguous texts are no bounces."""
    assert read_results(text, has_null_sender=True) == []


@pytest.mark.parametrize(
    ("feedback_type", "is_complaint"),
    [("Abuse", True), ("fraud", True), ("not-spam", False), ("auth-failure", False)],
)
def test_only_unwanted_mail_causes_a_complaint(feedback_type: str, is_complaint: bool) -> None:
    """A feedback report never counts as a failure."""
    feedback = f"Content-Type: message/feedback-report\n\nFeedback-Type: {feedback_type}\n"
    raw = build_multipart("report", f"\n{TEXT}", feedback, RETURNED).encode()
    expected = ("", "<1@x>", [], True, False) if is_complaint else None
    assert parse_status_notification(raw) == expected


@pytest.mark.parametrize(
    ("reported", "diagnostic", "expected", "permanent"),
    [
        ("5.1.1", "452 4.2.2 full", "5.1.1", True),
        ("5.0.0", "host 10.5.2.2 and 5.2.2.1 said: 550-5.7.26 refused", "5.7.26", True),
        ("5.0.0", "552 user is over quota", "5.2.2", False),
        ("", "retry timeout exceeded", "4.4.7", False),
        ("", "host 192.0.2.1 said: 451 later", "4.0.0", False),
        ("", "550 unknown", "5.0.0", True),
        ("", "unknown", "", True),
    ],
)
def test_status_codes(reported: str, diagnostic: str, expected: str, permanent: bool) -> None:
    """The diagnostic refines only a generic code, and the result tells whether to try again."""
    assert select_status_code(reported, diagnostic) == expected
    assert is_permanent(expected) == permanent


@pytest.mark.slow
@pytest.mark.parametrize(
    "unit",
    [
        " ",
        "\n",
        "a",
        "a@",
        "to ",
        "<",
        "To: a,\n",
        "a:\n",
        "--mixed",
        "--mixed\n",
        "5.",
        FIELDS,
        "a.",
        " a:\n",
        "help ",
    ],
)
def test_repetitive_input_is_bounded(unit: str) -> None:
    """A megabyte of any pattern is parsed, which a quadratic search would not finish."""
    filler = unit * (1024 * 1024 // len(unit))
    for start in (
        f"{DAEMON}\n{TEXT}",
        f"{DAEMON}Content-Type: text/html\n\n",
        f"{DAEMON}X-Failed-Recipients: ",
        f"{DAEMON}Content-Type: multipart/mixed; boundary=mixed\n\n--mixed\n{STATUS}",
    ):
        report = parse_status_notification((start + filler).encode())
        assert report is None or len(report.recipients) <= RECIPIENTS_MAX


def test_deep_nesting_is_not_followed() -> None:
    """The depth of the search does not depend on the message."""
    levels = (f"Content-Type: multipart/mixed; boundary={n}\n\n--{n}\n" for n in range(5_000))
    assert read_results(DAEMON + "".join(levels) + STATUS) == []


def test_damaged_bounces_raise_no_error() -> None:
    """The parser accepts any bytes in every format."""
    rng = random.Random(0)
    insertions = [b"\xff", b"\0", b"\r", b"\n\n", b"@", b"; charset=utf-16", "İ".encode(), b":"]
    parsed = 0
    for bounce in list(BOUNCES.values()) * 30:
        raw = bytearray(bounce.encode())
        for _ in range(4):
            offset = rng.randrange(len(raw))
            raw[offset:offset] = rng.choice(insertions)
        parsed += parse_status_notification(bytes(raw), has_null_sender=True) is not None
    assert 0 < parsed < len(BOUNCES) * 30
