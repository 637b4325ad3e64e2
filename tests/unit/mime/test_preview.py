"""The preview text and the attachment flag that message listings show."""

import pytest

from call_counts import count_calls
from mailraft.node.services.mime.derive import derive

PNG = "Content-Type: image/png; name=logo.png"
TEXT, HTML = "Content-Type: text/plain\n\nHello\n", "Content-Type: text/html\n\n<p>Hello\n"
PDF = "Content-Type: application/pdf; name=plan.pdf\n\nx\n"


def make_multipart(kind: str, *parts: str) -> str:
    """Return a multipart of the given subtype, which can be a message or a part of one."""
    boundary = f"{kind}-{len(''.join(parts))}"
    inner = "".join(f"--{boundary}\n{part}\n" for part in parts)
    return f"Content-Type: multipart/{kind}; boundary={boundary}\n\n{inner}--{boundary}--\n"


@pytest.mark.parametrize(
    "raw",
    [
        make_multipart("mixed", TEXT, PDF),
        make_multipart("related", HTML, PDF),
        make_multipart("related", HTML, PDF.replace("\n\n", "\nContent-ID: <a>\n\n")),
        make_multipart(
            "signed",
            make_multipart("mixed", TEXT, PDF),
            "Content-Type: application/pgp-signature\n\nx",
        ),
        make_multipart(
            "alternative", TEXT, make_multipart("mixed", HTML, PDF, HTML)
        ),  # Apple Mail writes this.
        make_multipart("mixed", TEXT, PDF.replace("\n\n", "\nContent-Disposition: inline\n\n")),
        make_multipart(
            "mixed", TEXT, f"{PNG}\nContent-Disposition: inline; filename=logo.png\n\nx"
        ),
        make_multipart("mixed", TEXT, "Content-Type: message/rfc822\n\nSubject: x\n\nx"),
        make_multipart("mixed", TEXT, "Content-Type: text/csv\n\n1,2"),
        make_multipart("mixed", TEXT, "Content-Type: text/plain; name=fix.patch\n\nx"),
        make_multipart(
            "mixed", TEXT, "Content-Type: text/plain\nContent-Disposition: inline; filename=a\n\nx"
        ),
        "Content-Disposition: attachment; filename=notes.txt\n\nx",
        "Content-Type: audio/ogg\n\nx",
    ],
)
def test_files_are_attachments(raw: str) -> None:
    """A file counts as an attachment at any position in the message, even if it is inline."""
    assert derive(raw.encode()).has_attachment
    assert derive(raw.replace("\n", "\r\n").encode()).has_attachment


@pytest.mark.parametrize(
    "raw",
    [
        "\nHello",
        make_multipart("alternative", TEXT, HTML),
        make_multipart(
            "alternative", TEXT, HTML, "Content-Type: text/calendar; name=meet.ics\n\nx"
        ),
        make_multipart("mixed", TEXT, TEXT),  # A mailing list footer.
        make_multipart("mixed", make_multipart("alternative", TEXT, HTML), TEXT),
        make_multipart(
            "signed", TEXT, "Content-Type: application/pkcs7-signature; name=smime.p7s\n\nx"
        ),
        make_multipart("related", HTML, f"{PNG}\nContent-ID: <logo>\n\nx"),
        make_multipart(
            "related", HTML, f"{PNG}\nContent-ID: <a>\nContent-Disposition: attachment\n\nx"
        ),
        make_multipart(
            "mixed", HTML, f"{PNG}\nContent-ID: <logo>\nContent-Disposition: inline\n\nx"
        ),
        make_multipart("report", TEXT, "Content-Type: message/delivery-status\n\nx", TEXT),
        make_multipart("encrypted", "Content-Type: application/pgp-encrypted\n\nx", PDF),
        "Content-Type: application/pkcs7-mime; name=smime.p7m\n\nx",
    ],
)
def test_parts_of_the_text_are_not_attachments(raw: str) -> None:
    """Alternatives, embedded images, signatures, footers and reports are not attachments."""
    assert not derive(raw.encode()).has_attachment


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("Hello  Ann,\n\n see you.\n", "Hello Ann, see you."),
        ("On 5 July Ann wrote:\n> Shall we?\n\nYes.\n", "Yes."),
        ("Yes.\n\nOn Fri, 5 Jul 2019 at 18:30, Ann\n<ann@b.c> wrote:\n\n> Shall we?\n", "Yes."),
        ("Note:\n> Shall we?\nYes.\n", "Note: Yes."),
        ("Yes.\n-----Original Message-----\nFrom: Ann\n", "Yes."),
        ("-----BEGIN PGP SIGNED MESSAGE-----\n\nYes.\n-----BEGIN PGP SIGNATURE-----\nx", "Yes."),
        ("> Shall we?\n> Now?\n", "Shall we? Now?"),
        ("a\u200b\u00ad\u034f b\0c\n", "a bc"),
        ("word " * 100, ("word " * 100)[:256]),
        ("> quoted\n" * 1_000 + "Yes.\n", "Yes."),
    ],
)
@pytest.mark.parametrize("end", ["\r\n", "\n", "\r"])
def test_preview_omits_quotes(body: str, expected: str, end: str) -> None:
    """A preview omits quotes and their attribution lines, unless the message is only a quote."""
    head = "Content-Type: text/plain; charset=utf-8\n\n"
    assert derive((head + body).replace("\n", end).encode()).preview == expected


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("<p>Hel<b>lo</b>\nAnn,<br>see &amp; hear", "Hello Ann, see & hear"),
        ("<HTML><Title>x</title><STYLE>p > a {}</style><!-- > -->Yes<script>1</script>", "Yes"),
        ("Yes<div>On 5 July Ann wrote:</div><blockquote type=cite>No</blockquote>", "Yes"),
        ("<blockquote>No</blockquote>", "No"),
        ("<style>" + "p {}\n" * 4_000 + "</style><body>Yes", "Yes"),
        ("a < b", "a < b"),
        ("<style>p {}", ""),
    ],
)
def test_html_preview(body: str, expected: str) -> None:
    """The preview of HTML contains only its visible text, and inline tags do not split words."""
    assert derive(f"Content-Type: text/html\n\n{body}".encode()).preview == expected


def test_the_text_is_decoded() -> None:
    """The preview is decoded according to the transfer encoding and the charset of the text."""
    base64 = b"Content-Transfer-Encoding: base64\n\nR3L832UK\n"
    assert derive(b"Content-Type: text/plain; charset=latin1\n" + base64).preview == "Grüße"
    quoted = b"Content-Transfer-Encoding: Quoted-Printable\n\nGr=C3=BC=\n=C3=9Fe"
    assert derive(b"Content-Type: text/plain\n" + quoted).preview == "Grüße"


def test_missing_boundary() -> None:
    """If its boundary never occurs, a multipart is previewed as text.

    A multipart/mixed then still counts as having an attachment.
    """
    derived = derive(b"Content-Type: multipart/mixed; boundary=a\n\n--b\n\nHello\n--b--\n")
    assert (derived.preview, derived.has_attachment) == ("--b Hello --b--", True)
    assert derive(b"Content-Type: multipart/alternative\n\nHello").preview == "Hello"


LONG = 3_000_000
NESTED = "".join(
    f"Content-Type: multipart/mixed; boundary=b{n}\n\n--b{n}\n" for n in range(LONG // 60)
)


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("multipart/mixed; boundary=a", "--a\n\n" * (LONG // 5)),
        ("multipart/mixed; boundary=a", "--ab\n" * (LONG // 5)),
        ("multipart/mixed; boundary=-", "-" * LONG),
        ("multipart/mixed; boundary=a", f"--a\n{NESTED}"),
        ("text/html", "<" * LONG),
        ("text/html", "<style>" * (LONG // 7)),
        ("text/html", "<!--" * (LONG // 4)),
        ("text/html", "<blockquote>" * (LONG // 12)),
        ("text/html", "&" * LONG),
        ("text/plain", "\n" * LONG),
        ("text/plain", ">\n" * (LONG // 2)),
        ("text/plain", "1:\n>\n" * (LONG // 5)),
    ],
)
def test_worst_case_bodies_take_bounded_work(kind: str, body: str) -> None:
    """Building the preview of a worst-case body of several megabytes takes bounded work."""
    raw = f"Content-Type: {kind}\n\n{body}".encode()
    assert count_calls(lambda: derive(raw)) < 200_000
