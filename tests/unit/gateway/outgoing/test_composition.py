"""Tests of the pure rules for redirects, vacation replies and rejections."""

from __future__ import annotations

import email
import email.policy
import random
import re
from dataclasses import replace
from email.message import EmailMessage
from itertools import pairwise

import pytest

from mailraft.gateway.outgoing.delivery_status import compose_delivery_status
from mailraft.gateway.outgoing.mail import IncomingMail, NotSentError, OutgoingMail, OutgoingPolicy
from mailraft.gateway.outgoing.redirect import compose_redirect
from mailraft.gateway.outgoing.rejection import compose_rejection
from mailraft.gateway.outgoing.smtp import DataEncoder
from mailraft.gateway.outgoing.vacation import compose_vacation, derive_reply_key
from mailraft.mime.compose.header import format_field
from mailraft.sieve.actions import Redirect, Reject, Vacation

POLICY = OutgoingPolicy("mx1.example.org")
AWAY = Vacation("I am away.", "handle", 86_400)
FORWARD = Redirect("carol@example.com")
HEADER = (
    'From: "Bob B." <bob@example.net>\r\nTo: alice@example.org\r\nSubject: Lunch\r\n'
    "Message-ID: <2@example.net>\r\nReferences: <1@example.net>\r\n\r\n"
)


def build_incoming(prefix: str = "", header: str = HEADER, **changes: object) -> IncomingMail:
    """Return a message from bob to alice, with `prefix` before its header."""
    raw = (prefix + header).encode()
    return replace(IncomingMail("bob@example.net", "alice@example.org", raw, b"id", 0), **changes)


def parse(mail: OutgoingMail) -> EmailMessage:
    """Parse a composed message with the standard library, which must find no defect."""
    message = email.message_from_bytes(mail.content, policy=email.policy.SMTPUTF8)
    assert not [defect for part in message.walk() for defect in part.defects]
    return message


def test_nothing_returns_to_a_sender_without_a_domain() -> None:
    """The relay would append its own domain, and reach an unrelated local user."""
    incoming = build_incoming(sender="bob")
    with pytest.raises(NotSentError, match="no domain"):
        compose_vacation(AWAY, incoming, POLICY)
    with pytest.raises(NotSentError, match="no domain"):
        compose_rejection(Reject("No."), incoming, POLICY)
    with pytest.raises(NotSentError, match="no domain"):
        compose_delivery_status(incoming, POLICY, "", "")
    assert compose_redirect(FORWARD, incoming, POLICY).sender == "alice@example.org"


def test_vacation_reply_has_the_fields_of_rfc_5230() -> None:
    """A reply goes from the null sender to the envelope sender, and is marked as automatic."""
    assert compose_vacation(AWAY, build_incoming(), POLICY).fallback_sender == "alice@example.org"
    mail = compose_vacation(AWAY, build_incoming("Reply-To: eve@example.com\r\n"), POLICY)
    reply = parse(mail)
    assert (mail.sender, mail.recipient) == ("", "bob@example.net")
    assert (reply["From"], reply["To"]) == ("alice@example.org", '"Bob B." <bob@example.net>')
    assert (reply["Subject"], reply["Message-ID"]) == ("Auto: Lunch", mail.message_id)
    assert reply["In-Reply-To"] == "<2@example.net>"
    assert reply["References"] == "<1@example.net> <2@example.net>"
    assert reply["Auto-Submitted"].startswith("auto-replied")
    assert reply.get_content() == "I am away.\r\n"


@pytest.mark.parametrize(
    ("field", "sender", "reason"),
    [
        ("", "", "null"),
        ("", "Alice+x@Example.org", "address of the user"),
        ("", "MAILER-DAEMON@example.net", "mail system"),
        ("", "owner-dev@example.net", "list manager"),
        ("", "dev-request@example.net", "list manager"),
        ("", "dev-bounces+alice=example.org@example.net", "list manager"),
        ("", "no-reply@example.net", "mail system"),
        ("", "bob@example.net> NOTIFY=NEVER", "not valid"),
        ("Auto-Submitted: no\r\nAuto-Submitted: auto-generated", "b@example.net", "automatically"),
        ("List-Unsubscribe: <mailto:x@example.net>", "b@example.net", "mailing list"),
        ("Precedence: (why) Bulk", "b@example.net", "bulk"),
        ("X-Auto-Response-Suppress: DR,\r\n OOF", "b@example.net", "forbids"),
        ("Content-Type: multipart/report; report-type=x", "b@example.net", "report"),
        ("X-Spam: Yes", "b@example.net", "spam"),
        ("X-Spam-Status: Yes, score=9.1 required=5.0", "b@example.net", "spam"),
    ],
)
def test_vacation_never_answers(field: str, sender: str, reason: str) -> None:
    """RFC 5230 section 4.6 and RFC 3834 section 2 name the mail that gets no reply."""
    with pytest.raises(NotSentError, match=reason):
        compose_vacation(AWAY, build_incoming(field and f"{field}\r\n", sender=sender), POLICY)


def test_vacation_answers_only_mail_that_names_the_user() -> None:
    """The user's addresses are the envelope recipient, the aliases and those of :addresses."""
    incoming = build_incoming(header="Auto-Submitted: no (a person)\r\nCc: A@example.com\r\n\r\n")
    with pytest.raises(NotSentError, match="no address of the user"):
        compose_vacation(AWAY, incoming, POLICY)
    aliased = replace(incoming, user_addresses=("alice@example.org", "a@example.com"))
    assert parse(compose_vacation(AWAY, aliased, POLICY))["From"] == "a@example.com"
    policy = replace(POLICY, vacation_from_recipient=True)
    listed = compose_vacation(replace(AWAY, addresses=("a@example.com",)), incoming, policy)
    assert (listed.sender, parse(listed)["From"]) == ("alice@example.org", "a@example.com")
    unchecked = compose_vacation(AWAY, incoming, replace(POLICY, vacation_check_recipient=False))
    assert parse(unchecked)["Subject"] == "Automated reply"


def test_vacation_encodes_international_text() -> None:
    """A reply needs neither 8BITMIME nor SMTPUTF8 unless a local part is international."""
    text = "Grüße " * 400
    action = replace(AWAY, reason=text, subject="Я в отпуске", sender="Älice <a@bücher.example>")
    mail = compose_vacation(action, build_incoming(), POLICY)
    reply = parse(mail)
    assert mail.content.isascii()
    assert (reply["Subject"], reply["From"]) == ("Я в отпуске", "Älice <a@xn--bcher-kva.example>")
    assert reply.get_content() == f"{text}\r\n"


def test_mime_reason_contributes_only_content_fields() -> None:
    """A :mime reason cannot add a field such as Bcc, or override Auto-Submitted."""
    reason = "Bcc: eve@example.com\nContent-Type: text/html\nAuto-Submitted: no\n\n<p>Away</p>"
    mail = compose_vacation(replace(AWAY, reason=reason, is_mime=True), build_incoming(), POLICY)
    reply = parse(mail)
    assert (reply.get_content_type(), reply.get_content()) == ("text/html", "<p>Away</p>\r\n")
    assert (reply["Bcc"], len(reply.get_all("Auto-Submitted"))) == (None, 1)


def test_identifiers_are_stable() -> None:
    """The Message-ID is the same on every gateway, and differs between deliveries and users."""
    first = compose_vacation(AWAY, build_incoming(), POLICY).message_id
    retry = compose_vacation(AWAY, build_incoming(time_s=99), OutgoingPolicy("mx2.example.org"))
    assert retry.message_id == first
    for other in ({"delivery_id": b"other"}, {"user_addresses": ("a@example.org",)}):
        assert compose_vacation(AWAY, build_incoming(**other), POLICY).message_id != first
    assert derive_reply_key(AWAY, "Bob@Example.NET") == derive_reply_key(AWAY, "bob@example.net")
    assert derive_reply_key(replace(AWAY, handle="x"), "b@x") != derive_reply_key(AWAY, "b@x")


def test_redirect_keeps_the_header_and_detects_its_own_loop() -> None:
    """A redirect only gains the loop field, and the same user does not redirect it again."""
    mail = compose_redirect(FORWARD, build_incoming("Return-Path: <bob@example.net>\r\n"), POLICY)
    assert mail.content.decode() == f"X-Sieve-Redirected-From: alice@example.org\r\n{HEADER}"
    assert (mail.sender, mail.recipient) == ("bob@example.net", "carol@example.com")
    returned = build_incoming(header=mail.content.decode(), recipient="ALICE@example.org")
    with pytest.raises(NotSentError, match="already redirected"):
        compose_redirect(replace(FORWARD, header=HEADER.encode()), returned, POLICY)
    assert compose_redirect(FORWARD, replace(returned, recipient="dave@example.org"), POLICY)
    for prefix in ("Received: by x\r\n" * 45, "X-Sieve-Redirected-From: x@example.com\r\n" * 10):
        with pytest.raises(NotSentError, match="mail loop"):
            compose_redirect(FORWARD, build_incoming(prefix), POLICY)


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("recipient", "a@example.org"),
        ("orig_recipient", "alice@example.org"),
        ("<>", ""),
        ("srs@example.org", "srs@example.org"),
    ],
)
def test_redirect_envelope_sender(setting: str, expected: str) -> None:
    """The setting chooses the envelope sender, but a null sender stays null (RFC 5228)."""
    policy = replace(POLICY, redirect_sender=setting)
    incoming = build_incoming(user_addresses=("a@example.org",))
    assert compose_redirect(FORWARD, incoming, policy).sender == expected
    assert compose_redirect(FORWARD, replace(incoming, sender=""), policy).sender == ""


def test_rejection_is_a_disposition_notification() -> None:
    """RFC 5429 section 2.2.1 requires a failure MDN, and none for the null sender."""
    incoming = build_incoming(
        "Delivered-To: secret@example.org\r\nX-Original-To: secret@example.org\r\n"
    )
    mail = compose_rejection(Reject("Nö."), incoming, POLICY)
    text, disposition, header = parse(mail).iter_parts()
    assert (mail.sender, mail.recipient) == ("", "bob@example.net")
    assert parse(mail).get_param("report-type") == "disposition-notification"
    assert text.get_content().endswith("Nö.\r\n")
    [report] = disposition.get_payload()
    assert report["Disposition"] == "automatic-action/MDN-sent-automatically; deleted"
    assert report["Original-Message-ID"] == "<2@example.net>"
    assert header.get_content().strip() == HEADER.strip()
    with pytest.raises(NotSentError, match="null"):
        compose_rejection(Reject("No."), replace(incoming, sender=""), POLICY)


def test_line_break_in_a_value_becomes_a_space() -> None:
    """A value cannot start another field, even if its caller has not encoded it."""
    assert format_field("Subject", "a\r\nBcc: b\n\nc\0") == b"Subject: a Bcc: b c\r\n"


PIECES = (
    *("\r\n", "\n", "\r", "\0", "\x85", "\u2028", " ", "\t", "\r\n\r\n", ".", "ü", "\udc80"),
    *("Bcc: eve@example.com", "<", ">", '"', "\\", "@", ",", "(", "a@example.net", "x" * 400),
    *("=?utf-8?q?=0D=0ABcc:_eve?=", "=?utf-8?b?DQoNCg==?=", "RCPT TO:<eve@example.com>"),
)
REPLY_FIELDS = {
    *(b"From", b"To", b"Subject", b"Message-ID", b"Date", b"In-Reply-To", b"References"),
    *(b"Auto-Submitted", b"Precedence", b"X-Auto-Response-Suppress", b"MIME-Version"),
    *(b"Content-Type", b"Content-Transfer-Encoding"),
}
ADDED_FIELDS = re.compile(rb"(?:(?:X-Sieve-Redirected-From:|Message-ID:| )[^\r\n]+\r\n)+")
SMTP_PATH = re.compile(r'(?:[^\x00-\x20"<>\\@,(]+|"(?:[^\x00-\x1f"\\]|\\.)+")(?:@[\w.-]+)?')


@pytest.mark.parametrize("seed", range(3))
def test_no_text_injects_a_field_or_a_command(seed: int) -> None:
    """Whatever a script or a message contains, a reply has each of its own fields once."""
    rng = random.Random(seed)

    def generate(usual: str = "") -> str:
        if usual and rng.random() < 0.7:
            return usual
        return "".join(rng.choices(PIECES, k=rng.randrange(6)))

    composed = 0
    for _ in range(150):
        names = ("Subject", "Message-ID", "References", "In-Reply-To")
        header = f"To: alice@example.org\r\nFrom: {generate()} <bob@example.net>\r\n"
        header += "".join(f"{name}: {generate()}\r\n" for name in names)
        raw = header.encode(errors="surrogateescape")
        incoming = IncomingMail(
            generate("bob@example.net"), generate("alice@example.org"), raw, b"", 0
        )
        author = generate() + generate("<a@example.org>")
        vacation = Vacation(generate(), "", 1, generate(), author, is_mime=rng.random() < 0.5)
        for compose, action in (
            (compose_vacation, vacation),
            (compose_rejection, Reject(generate())),
            (compose_redirect, Redirect(generate("carol@example.com"))),
        ):
            try:
                mail = compose(action, incoming, POLICY)
            except NotSentError:
                continue
            composed += 1
            assert SMTP_PATH.fullmatch(mail.recipient)
            assert not mail.sender or SMTP_PATH.fullmatch(mail.sender)
            if mail.action == "redirect":
                assert mail.content.endswith(raw)
                assert ADDED_FIELDS.fullmatch(mail.content.removesuffix(raw))
                continue
            lines = mail.content.partition(b"\r\n\r\n")[0].split(b"\r\n")
            assert all(re.fullmatch(rb"[^\0\r\n]{1,998}", line) and line.strip() for line in lines)
            found = [line.partition(b":")[0] for line in lines if not line.startswith(b" ")]
            assert len(found) == len(set(found))
            assert {b"From", b"MIME-Version"} <= set(found) <= REPLY_FIELDS
    assert composed > 150


def test_data_encoding_does_not_depend_on_the_blocks() -> None:
    """Every line end becomes CRLF and every leading dot is doubled, wherever a block ends."""
    rng = random.Random(1)
    for _ in range(2_000):
        message = bytes(rng.choices(b"\r\n.x", k=rng.randrange(1, 12)))
        cuts = [0, *sorted(rng.choices(range(len(message) + 1), k=3)), len(message)]
        encoder = DataEncoder()
        sent = b"".join(encoder.encode(message[a:b]) for a, b in pairwise(cuts))
        lines = [b"." * line.startswith(b".") + line for line in message.splitlines()]
        assert sent + encoder.finish() == b"\r\n".join([*lines, b".", b""]), (message, cuts)
