"""The view of a message decodes what scripts compare, and bounds the work that a sender causes."""

import base64
import random

import pytest

from mailraft.mime.fields import HEADER_MAX_BYTES
from mailraft.sieve import message_body
from mailraft.sieve.field_encoding import encode_field
from mailraft.sieve.message import Message
from mailraft.sieve.message_body import CONTENT_MAX_BYTES, MessageTooComplexError
from mailraft.sieve.message_header import Address, Header

MIB = 1024 * 1024
MULTIPART = b"Content-Type: multipart/mixed; boundary=b\r\n\r\n"


class SyntheticMessage:
    """A large message whose middle repeats one line. It records the reads that are made."""

    def __init__(self, start, line, count, end=b""):
        self.start, self.line, self.end = start, line, end
        self.middle_bytes = len(line) * count
        self.reads = []
        self.view = Message(len(start) + self.middle_bytes + len(end), self.read)

    def read(self, offset, size_bytes):
        self.reads.append(size_bytes)
        data = self.start[offset : offset + size_bytes]
        offset = max(offset - len(self.start), 0)
        if (count := min(size_bytes - len(data), self.middle_bytes - offset)) > 0:
            lines = self.line * (count // len(self.line) + 2)
            data += lines[offset % len(self.line) :][:count]
        return data + self.end[max(offset - self.middle_bytes, 0) :][: size_bytes - len(data)]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        (b"Subject:   padded \t", "padded"),
        (b"SUBJECT : obsolete", "obsolete"),
        (b"Subject:", ""),
        (b"Subject:\r\n one\r\n\ttwo", "one two"),
        (b"Subject: =?iso-8859-1?q?gr=FC?=\r\n =?utf-8?b?w59l?=", "grüße"),
        (b"Subject: gr\xc3\xbc\xc3\x9fe", "grüße"),
        (b"Subject: gr\xfc\xdfe", "grüße"),
        (b"\xef\xbb\xbfSubject: marked", "marked"),
    ],
)
def test_values_are_unfolded_trimmed_and_decoded(field, value):
    """Values are compared as text, however the sender encoded and folded them."""
    header = Message.from_bytes(field + b"\r\n\r\nSubject: body\r\n").header
    assert header.get_values("Subject") == (value,)


@pytest.mark.parametrize(
    ("value", "addresses"),
    [
        (b"A <a(comment)@x>, team: b@y;", [Address("a@x", "a", "x"), Address("b@y", "b", "y")]),
        (b'"a b"@x', [Address('"a b"@x', "a b", "x")]),
        (b"=?utf-8?q?b=40y=2C?= <a@x>", [Address("a@x", "a", "x")]),
        (b"nonsense", [Address("nonsense")]),
        (b"undisclosed-recipients:;", [Address("undisclosed-recipients:;")]),
        (b"", [Address("")]),
    ],
)
def test_a_field_yields_its_addresses_or_else_its_text(value, addresses):
    """Display names, comments and group names are never part of an address."""
    assert list(Header(b"To: " + value + b"\r\n").get_addresses("to")) == addresses


def test_the_last_of_a_thousand_recipients_is_found():
    """The limit of 100 addresses in a stored envelope does not apply to scripts."""
    header = Header(b"To: " + b",\r\n ".join(b"u%d@example.org" % n for n in range(1000)))
    assert header.get_addresses("to")[-1].text == "u999@example.org"


def test_an_edit_changes_only_its_own_copy():
    """Recipients share a message, so the edits of one script must be invisible to the others."""
    raw = b"A: 1\r\nB: 2\r\n folded\r\nA: 3\r\n\r\nbody"
    original = Message.from_bytes(raw)
    edited = original.replace_header(
        original.header.delete_fields("b", [0]).add_field([b"C: 4"], last=True)
    )
    assert edited.edited_header == b"A: 1\r\nA: 3\r\nC: 4\r\n\r\n"
    assert edited.size_bytes == len(edited.edited_header + raw[len(edited.original_header) :])
    assert edited.body is original.body
    assert (original.edited_header, original.header.get_values("b")) == (None, ("2 folded",))


@pytest.mark.parametrize(
    ("raw", "last", "expected"),
    [
        (b"A: 1\n\nbody", True, b"A: 1\nN: v\n\n"),
        (b"A: 1", True, b"A: 1\r\nN: v\r\n"),
        (b"\r\nbody", False, b"N: v\r\n\r\n"),
        (b"", False, b"N: v\r\n"),
        (b" stray\r\nA: 1\r\n\r\n", False, b" stray\r\nN: v\r\nA: 1\r\n\r\n"),
    ],
)
def test_a_field_can_be_added_to_an_unusual_header(raw, last, expected):
    """The new field uses the line ending of the message, and never joins another line."""
    assert bytes(Message.from_bytes(raw).header.add_field([b"N: v"], last)) == expected


def test_an_oversized_header_is_cut_between_two_fields():
    """Edits can then replace the beginning of the header without splitting a field."""
    field = b"X: " + b"a" * 500 + b"\r\n " + b"b" * 500 + b"\r\n"
    header = SyntheticMessage(b"", field, 3000).view.header
    assert bytes(header) == field * (HEADER_MAX_BYTES // len(field))


def test_any_added_value_is_one_field_that_decodes_to_the_same_text():
    """Random values survive encoding, and no line exceeds the limit of RFC 5322."""
    generator = random.Random(5293)
    pieces = ["a", "ü", "😀", " ", "  ", "\t", '"', "=?", "?=", "=?utf-8?q?x?=", "\x07", "w" * 400]
    for _ in range(500):
        value = "".join(generator.choices(pieces, k=generator.randrange(12))).strip(" \t")
        lines = encode_field("X-Test", value)
        assert all(len(line) <= 998 and line.strip() for line in lines)
        assert all(line.startswith(b" ") for line in lines[1:])
        assert Header(b"").add_field(lines, last=True).get_values("x-test") == (value,)


def test_parts_are_decoded_and_include_attached_messages():
    """Each kind of part yields the strings of RFC 5173 section 5.2."""
    raw = MULTIPART + (
        b"before\r\n--b\r\nContent-Type: text/html; charset=koi8-r\r\n"
        b"Content-Transfer-Encoding: base64\r\n\r\n"
        + base64.b64encode("<b>да</b>".encode("koi8-r"))
        + b"\r\n--b\r\nContent-Type: message/rfc822\r\n\r\nSubject: inner\r\n\r\nhello"
        b"\r\n--b--\r\nafter"
    )
    parts = Message.from_bytes(raw).body.get_root().walk()
    assert [(each.content_type, each.get_contents(), each.get_text()) for each in parts] == [
        ("multipart/mixed", ["before", "after"], "before"),
        ("text/html", ["<b>да</b>"], "да"),
        ("message/rfc822", ["Subject: inner\r\n"], "Subject: inner\r\n"),
        ("text/plain", ["hello"], "hello"),
    ]


@pytest.mark.parametrize(
    ("encoded", "text"),
    [
        (b"aGVsbG8=\r\n\r\n", "hello"),
        (b"aGVs\r\nbG8=\r\n", "hello"),
        (b"aGVsbG8=\r\n-- footer", "hello\n-- footer"),
    ],
)
def test_base64_is_decoded_exactly_unless_plain_text_surrounds_it(encoded, text):
    """The line breaks of the encoding are not part of the content, however short the lines are."""
    message = Message.from_bytes(b"Content-Transfer-Encoding: base64\r\n\r\n" + encoded)
    assert message.body.get_root().get_text() == text


def test_a_message_of_100_mb_is_read_in_pieces_and_only_once():
    """Nothing is read before it is needed, no read is large, and results are cached."""
    message = SyntheticMessage(
        MULTIPART + b"--b\r\nContent-Type: application/zip\r\n\r\n",
        b"A" * 78 + b"\r\n",
        100 * MIB // 80,
        b"--b\r\n\r\nthe end\r\n--b--\r\n",
    )
    assert message.view.size_bytes > 100 * MIB
    assert message.reads == []
    assert message.view.header.has_field("content-type")
    assert sum(message.reads) < MIB

    def read_contents():
        return [part.get_contents()[0] for part in message.view.body.get_root().children]

    assert [len(each) for each in read_contents()] == [CONTENT_MAX_BYTES, len("the end")]
    assert max(message.reads) <= CONTENT_MAX_BYTES
    assert sum(message.reads) < 110 * MIB
    message.reads.clear()
    assert read_contents()[1] == "the end"
    assert message.reads == []


def test_a_flood_of_boundaries_is_given_up_once_for_all_recipients(monkeypatch):
    """The parser stops early, and a second script does not pay for the attempt again."""
    monkeypatch.setattr(message_body, "_PARSER_CALLS_MAX", 1000)
    message = SyntheticMessage(MULTIPART, b"--b", 100 * MIB // 3)
    with pytest.raises(MessageTooComplexError):
        message.view.body.get_root()
    assert sum(message.reads) < MIB
    message.reads.clear()
    with pytest.raises(MessageTooComplexError):
        message.view.body.get_root()
    assert message.reads == []


@pytest.mark.parametrize("line_end", [b"\r\n", b"\n"])
def test_quoted_printable_loses_trailing_white_space(line_end):
    """White space at the end of a line is deleted unless it is encoded (RFC 2045 section 6.7)."""
    lines = [
        b"Content-Transfer-Encoding: quoted-printable",
        b"",
        b"a  b \t",
        b"c=20",
        b"d = ",
        b"e ",
    ]
    part = Message.from_bytes(line_end.join(lines)).body.get_root()
    assert part.get_text().splitlines() == ["a  b", "c ", "d e"]
