"""Searches see the text of a message as a user would read it."""

from __future__ import annotations

import base64

import pytest
from tests.unit.node.services.test_search import Filter, header, text

from mailraft.internal.v1 import record_pb2
from mailraft.mime import html_text, message_text
from mailraft.node.mailstore.queries import filters
from mailraft.node.services.mime.derive import derive
from mailraft.v1 import search_pb2

SUBJECT, TO, BODY, WHOLE_MESSAGE = (
    search_pb2.TEXT_FIELD_SUBJECT,
    search_pb2.TEXT_FIELD_TO,
    search_pb2.TEXT_FIELD_BODY,
    search_pb2.TEXT_FIELD_WHOLE,
)
MIB = 1024 * 1024


def matches(raw: bytes, message_filter: Filter) -> bool:
    """Return whether a message matches a filter, reading its text only if that is necessary."""
    compiler = filters.FilterCompiler(0, lambda *_: None, lambda _: None)
    test = compiler.compile(message_filter)
    record = record_pb2.MessageRecord(derived=derive(raw).SerializeToString())
    result = test(filters.SearchCandidate(record))
    if result is None:
        result = test(filters.SearchCandidate(record, message_text.extract_searchable_text(raw)))
    assert result is not None
    return result


def make_message(kind: str, body: str | bytes, encoding: str = "8bit") -> bytes:
    """Return a single-part message with the given Content-Type, body and transfer encoding."""
    content = body if isinstance(body, bytes) else body.encode()
    return f"Content-Type: {kind}\nContent-Transfer-Encoding: {encoding}\n\n".encode() + content


# ---- Plain text ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("raw", "found", "missed"),
    [
        (
            make_message("text/plain", "Body 770 and Body 78"),
            ["body 770", "body 78 "],
            ["Body 77 "],
        ),
        (
            make_message("text/plain", "at the sea\r\nside"),
            [" sea side", "side ", " at the"],
            ["easide"],
        ),
        (make_message("text/plain", "明日の会\r\n議です"), ["会議", "会 議"], ["会社"]),
        (
            make_message(
                "text/plain",
                "a long wo=\r\nrd, a pad=  \r\nded one, M=C3=\n=BCll",
                "quoted-printable",
            ),
            ["word", "padded", "müll"],
            ["wo rd"],
        ),
        (
            make_message("text/plain; format=flowed", "> so it goes \r\n> on \r\n> and ends"),
            ["it goes on and ends"],
            [],
        ),
        (
            make_message("text/plain; format=Flowed; delsp=YES", "a long wo \r\nrd and  \r\nmore"),
            ["long word and more"],
            [],
        ),
        (make_message("text/plain", "Grüße".encode("latin-1")), ["grüße", "grusse"], ["\ufffd"]),
        (
            make_message("message/delivery-status", "\nFinal-Recipient: rfc822; bob@example.org"),
            ["bob@"],
            [],
        ),
    ],
    ids=["blanks", "line ends", "cjk", "soft breaks", "flowed", "delsp", "no charset", "report"],
)
def test_words_are_found_across_line_breaks(
    raw: bytes, found: list[str], missed: list[str]
) -> None:
    """Words are found despite soft line breaks and wrapping, and spaces in a query are
    significant.
    """
    assert [each for each in found if not matches(raw, text(BODY, each))] == []
    assert [each for each in missed if matches(raw, text(BODY, each))] == []


ENCODED = base64.encodebytes("Der Vertrag läuft bald aus, schreibt Jürgen Groß.".encode())
FOOTER = b"_______________\nchess club mailing list\nclub@example.org\n"


@pytest.mark.parametrize(
    ("body", "found"),
    [
        (ENCODED + FOOTER, "vertrag, jürgen groß., mailing list, club@example.org"),
        (ENCODED + b"\n" + FOOTER + b"ab\nabc\na", "vertrag, chess club"),
        (b"[External: be careful]\r\n\r\n" + ENCODED, "be careful, vertrag, jürgen groß."),
        (base64.encodebytes(b"One.") + ENCODED, "one., vertrag, jürgen groß."),
        (ENCODED.replace(b"\n", b"\r") + b"-- \rsent from afar", "vertrag, groß., afar"),
        (ENCODED[:31], "vertrag"),
        (ENCODED[:33], "vertrag"),
        (b"SGkh", "hi!"),
        (b"", ""),
    ],
    ids=["footer", "odd footer", "banner", "two", "cr", "cut", "cut at one", "short", "empty"],
)
def test_base64_surrounded_by_plain_text(body: bytes, found: str) -> None:
    """A base64 body and the plain footer or banner that was added to it are both searchable."""
    raw = make_message("text/plain; charset=utf-8", body, "base64")
    assert [e for e in found.split(", ") if e and not matches(raw, text(BODY, e))] == []


# ---- HTML


@pytest.mark.parametrize(
    ("source", "read"),
    [
        ("<b>Ge</b>r&auml;t <font\ncolor=red>k</font>aputt", "Gerät kaputt"),
        ("one<br>two<p>three</p><td>four<o:p></o:p>five", "one two three fourfive"),
        ("<STYLE>p > a {}</STYLE>seen<script>if (a<b) x('<p>')</script>", "seen"),
        ("<head><title>no</title></head><body>yes", "yes"),
        ("<!-- <b>no</b> > -->yes<!--[if mso]><td>no</td><![endif]-->", "yes"),
        ("<!--[if !mso]><!-->yes<!--<![endif]--><!-->too", "yestoo"),
        ("<img src=x alt='Our logo'>Hello<img alt=\"a > b\"><img>", "Our logo Hello a"),
        ('<a title="a > b" href="c">link</a>', "link"),
        ("1 < 2 and 3 > 2 <3", "1 < 2 and 3 > 2 <3"),
        ("so&shy;ft&nbsp;&amp;&#8203; <b", "so\u00adft &\u200b"),
        ("<style>never ends", ""),
        (f"&#{'9' * 5_000};x", "x"),
    ],
)
def test_html_text_matches_rendered_text(source: str, read: str) -> None:
    """Inline HTML tags do not split words, and block tags do."""
    assert html_text.extract_text(source).split() == read.split()


def test_huge_numeric_character_reference() -> None:
    """A character reference with more digits than Python will parse does not break the search."""
    assert matches(make_message("text/html", f"&#{'9' * 5_000};hello"), text(BODY, "hello"))


def test_charset_from_html_meta_tag() -> None:
    """HTML is decoded in the charset of its meta tag if the header declares none."""
    raw = b"<meta content='text/html; charset=windows-1251'><p>" + "Привет".encode("cp1251")
    assert matches(make_message("text/html", raw), text(BODY, "привет"))


def test_text_beyond_the_tag_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """HTML text after the limit on the number of tags is still extracted."""
    monkeypatch.setattr(html_text, "TAGS_MAX", 3)
    assert html_text.extract_text("<b>a</b>b<i>c</i>d<p>e").split() == ["ab", "c", "d", "e"]


# ---- MIME parts ----------------------------------------------------------------------------------


def test_text_in_deeply_nested_parts() -> None:
    """The innermost text of a message that was forwarded forty times, once in base64, is found."""
    raw = make_message("text/plain", "the core").replace(
        b"Content-Type", b"Subject: seed\nContent-Type", 1
    )
    for number in range(40):
        if number == 20:
            raw = make_message("message/rfc822", base64.encodebytes(raw), "base64")
        outer = f"Subject: fwd{number}\nContent-Type: multipart/mixed; boundary=b{number}\n\n"
        part = b"--b%d\nContent-Type: message/rfc822\n\n%s" % (number, raw)
        raw = outer.encode() + part + b"\n--b%d--\n" % number
    for each in ("the core", "seed", "fwd0", "fwd38"):
        assert matches(raw, text(BODY, each)), each
    assert not matches(raw, text(BODY, "fwd39"))


def test_attachment_file_names() -> None:
    """The file name of an attachment is found by a search of the whole message, but not of the
    body.
    """
    part = b"--b\nContent-Type: application/pdf; name*=utf-8''B%C3%BCcher.pdf\n\nx\n"
    raw = b"Content-Type: multipart/mixed; boundary=b\n\n" + part + b"--b--\n"
    assert matches(raw, text(WHOLE_MESSAGE, "bucher.pdf"))
    assert not matches(raw, text(BODY, "bucher.pdf"))


# ---- Header fields -------------------------------------------------------------------------------


def test_all_recipients_are_found() -> None:
    """Recipients beyond the limit of the envelope are found by address and by display name."""
    people = ",\r\n ".join(f'"Bee, Ann {n}" <ann{n}@example.org>' for n in range(250))
    raw = f"Subject: many\r\nTo: {people}\r\nCc: last@example.org\r\n\r\nx".encode()
    for who in ("ann0@", "ann99@", "ann100@", "ann249@example.org", "Bee, Ann 249 <ann249@"):
        for message_filter in (
            text(TO, who),
            header("to", who),
            text(TO, who.replace("Bee, Ann", '"Bee')[:4]),
        ):
            assert matches(raw, message_filter), who
    assert not matches(raw, text(TO, "last@"))
    assert not matches(raw, text(TO, "ann250@"))
    assert matches(raw, text(search_pb2.TEXT_FIELD_CC, "last@"))


@pytest.mark.parametrize(
    "subject",
    [
        "Lunch\r\n  on\r\n\tFriday",
        "=?utf-8?q?Lunch_?=\r\n =?utf-8?q?on_Fri?=\r\n =?utf-8?q?day?=",
        "Re:  LUNCH   on Friday, or Saturday",
    ],
)
def test_a_folded_subject(subject: str) -> None:
    """A folded or encoded subject is found as it is displayed, with whitespace collapsed."""
    raw = f"Subject: {subject}\r\n\r\nx".encode()
    assert matches(raw, text(SUBJECT, "lunch on friday"))
    assert matches(raw, text(WHOLE_MESSAGE, "lunch on friday"))
    assert not matches(raw, text(SUBJECT, "lunch on fri "))


# ---- Resource limits -----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    "raw",
    [
        make_message("text/html", b"<" * 4 * MIB),
        make_message("text/html", b"<p>a" * MIB),
        make_message("text/html", b'<a x="' * (MIB // 2)),
        make_message("text/html", b'<img alt="' * (MIB // 3)),
        make_message("text/html", b"&ab" * MIB),
        make_message("text/plain", b"A" * (4 * MIB - 100) + b"!", "base64"),
        make_message("text/plain", b"= " * 2 * MIB, "quoted-printable"),
        make_message("text/plain; format=flowed", b" \n>>>>" * (MIB // 2)),
        make_message("text/plain", "\ufdfa".encode() * MIB),
        b"Content-Type: message/rfc822\n\n" * (4 * MIB // 30),
        b"".join(
            b"Content-Type: multipart/mixed; boundary=b%d\n\n--b%d\n" % (n, n)
            for n in range(60_000)
        ),
    ],
    ids=range(11),
)
def test_worst_case_messages_take_bounded_work(raw: bytes) -> None:
    """The text of a worst-case message of the maximum size is bounded; a rescan would hang."""
    read = message_text.extract_searchable_text(raw)
    assert len(read.body) < 4 * message_text.TEXT_MAX_CHARS
