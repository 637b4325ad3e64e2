"""Message listings and searches interpret malformed mail in the same way."""

import base64
import datetime as dt

import pytest

from mailraft.mime import addresses, dates, fields, message_ids
from mailraft.mime.folding import fold_text
from mailraft.mime.message_text import extract_searchable_text
from mailraft.node.services.mime.derive import derive

HTML = b"Content-Type: text/html\n\n"
BASE64 = b'Content-Transfer-Encoding: "base64"\n\n'
HELLO = "Привет".encode("koi8-r")


@pytest.mark.parametrize(
    ("raw", "text"),
    [
        (b"\ncaf\xe9 au lait", "café au lait"),
        (b"Content-Type: text/plain; charset=koi8-r (Russian)\n\n" + HELLO, "Привет"),
        (HTML + b"<meta charset=koi8-r>" + HELLO, "Привет"),
        (HTML + b'<title/><xml>Normal</xml>he<o:p></o:p>llo <a title="a>b">you</a>', "hello you"),
        (b"Content-Type: text/enriched\n\n<bold>hello</bold>", "hello"),
        (BASE64 + base64.encodebytes(b"the contract") + b"\nA list", "the contract A list"),
        (b"To: a@x\nstray one\nstray two\nList-Id: b\n\nhello", "hello"),
    ],
)
def test_preview_and_searchable_text_agree(raw: bytes, text: str) -> None:
    """The preview and the searchable text of a malformed body agree."""
    assert (derive(raw).preview, extract_searchable_text(raw).body) == (text, fold_text(text))


@pytest.mark.parametrize(
    ("header", "subject"),
    [
        (b"Subject: " + HELLO, "Привет"),
        (b"Subject: =?koi8-r?q?" + HELLO + b"?=", "Привет"),
        (b"\xef\xbb\xbfSubject: =?unknown-8bit?q?caf=E9?=", "café"),
        (b"X: y\n" * 1_200 + b"Subject: late", "late"),
    ],
    ids=["raw", "raw in a word", "unknown charset", "behind many fields"],
)
def test_subjects(header: bytes, subject: str) -> None:
    """The envelope and the searchable fields agree on a malformed subject."""
    raw = header + b"\nContent-Type: text/plain; charset=koi8-r\n\nText"
    assert derive(raw).envelope.subject == subject
    assert ("subject", fold_text(subject)) in extract_searchable_text(raw).fields


@pytest.mark.parametrize(
    "text",
    [
        "Tue, 14 Dec 0110 09:02:03 +0000",
        "Tue, 14 Dec 19110 9:2:3 GMT",
        "Tue, 14 Dec 2010 04:02:03 +-0500",
        "Tue, 14 Dec 2010 10:02:03 0100",
        "Tue, 14 Dec 2010 10:02:03 GMT +0100",
        "Tue, 14 Dec 2010 11:02:03 MET DST",
        "Tue, 14 Dec 2010 04:02:03 Eastern Standard Time",
        "mar, 14 déc 2010 09:02:03",
        "14.12.2010 09:02:03",
        "12/14/2010 9:02:03 AM",
        "2010年12月14日 18:02:03 +0900",
    ],
)
def test_one_time_in_many_forms(text: str) -> None:
    """Dates with Y2K errors, unusual zones and localized month names all give the same time."""
    when = dt.datetime(2010, 12, 14, 9, 2, 3, tzinfo=dt.UTC)
    assert dates.parse_time_ms(text) == when.timestamp() * 1000


@pytest.mark.parametrize("text", ["Ann a@x b@y", "Ann [mailto:a@x], b@y", "a at x (Ann), b@y"])
def test_addresses_without_angle_brackets(text: str) -> None:
    """A display name never becomes part of an address that has no angle brackets."""
    assert addresses.parse_addresses(text)[0] == [("Ann", "a", "x"), ("", "b", "y")]


def test_ids_among_words() -> None:
    """A phrase in In-Reply-To yields the ID of the parent message, but not its author's address."""
    assert message_ids.parse_in_reply_to("Your message <a@x> of Tuesday") == ["a@x"]
    assert message_ids.parse_in_reply_to("<ann@x>'s message of 2 March") == []


def test_files_and_quotes() -> None:
    """A file as the only part, a parameter without ";" and a wrapped CJK quote are all handled."""
    assert derive(b"Content-Type: text/csv; name=a.csv\n\n1").has_attachment
    assert fields.parse_parameters('; charset="utf-8" name="a.txt"')["name"] == "a.txt"
    assert "会議資料" in extract_searchable_text("\n> 会議\n> 資料".encode()).body
