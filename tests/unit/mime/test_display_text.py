"""Tests the decoding of a part's transfer encoding and charset, and the truncation of its text."""

import base64
import binascii

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mailraft.mime.display_text import (
    DisplayText,
    count_source_bytes,
    decode_for_display,
    truncate_text,
)
from mailraft.mime.transfer_streams import PartDecoder


def decode(encoding: str, data: bytes, step: int) -> tuple[bytes, bool]:
    """Decode a part in pieces of `step` bytes, and return whether it had a problem."""
    decoder = PartDecoder(encoding)
    pieces = [decoder.feed(data[at : at + step]) for at in range(0, len(data), step)]
    return b"".join([*pieces, decoder.finish()]), decoder.has_problem


@given(st.binary(max_size=400), st.integers(1, 90), st.sampled_from([b"\n", b"\r\n", b"\r"]))
def test_transfer_encodings_round_trip(content: bytes, step: int, line_end: bytes) -> None:
    """Any bytes are restored, wherever the input is split and however its lines end."""
    for encoding, encoded in (
        ("base64", base64.encodebytes(content)),
        ("quoted-printable", binascii.b2a_qp(content, istext=False).replace(b"\r\n", b"\n")),
    ):
        assert decode(encoding, encoded.replace(b"\n", line_end), step) == (content, False)


@pytest.mark.parametrize("step", [1, 3, 100])
@pytest.mark.parametrize(
    ("encoding", "data", "expected"),
    [
        ("base64", b"YWI", (b"ab", False)),
        ("base64", b"YW*Jj", (b"abc", True)),
        ("base64", b"YWJjZ", (b"abc", True)),
        ("base64", b"YQ==\r\nlist footer", (b"a", True)),
        ("quoted-printable", b"1=2 \na=\nb", (b"1=2\r\nab", False)),
        ("x-unknown", b"YQ==", (b"YQ==", True)),
    ],
)
def test_malformed_transfer_encodings(
    encoding: str, data: bytes, expected: tuple[bytes, bool], step: int
) -> None:
    """A problem is reported if input was ignored or could not be decoded."""
    assert decode(encoding, data, step) == expected


@pytest.mark.parametrize(
    ("content", "charset", "text", "has_problem"),
    [
        (b"\xe4\r\n\x80", "ISO-8859-1", "ä\n€", False),
        ("\ufeffä\ufffd".encode(), "us-ascii", "ä\ufffd", False),
        (b"\xe4", "utf-8", "ä", True),
        (b"\xc3\xa4\xff", "utf-8", "ä\ufffd", True),
        (b"plain", "no-such-charset", "plain", True),
        (b"<meta charset=koi8-r>\xd1", "", "<meta charset=koi8-r>я", False),
        (b"<meta charset=utf-16>", "", "<meta charset=utf-16>", False),
    ],
)
def test_charsets(content: bytes, charset: str, text: str, has_problem: bool) -> None:
    """Text is decoded as well as possible, and a wrong or unknown charset is reported."""
    value = decode_for_display(content, charset, is_html=True, is_complete=True)
    assert value == (text, False, has_problem)


@pytest.mark.parametrize("charset", ["utf-8", "utf-16", "utf-32", "shift_jis", "iso-2022-jp"])
def test_a_cut_character_is_no_problem(charset: str) -> None:
    """The beginning of a long part fills the limit with whole characters."""
    line = "a日本\r\n"
    for max_bytes in range(9_000, 9_020):
        content = (line * 10_000).encode(charset)[: count_source_bytes(max_bytes, charset)]
        value = decode_for_display(content, charset, is_html=False, is_complete=False)
        expected = ("a日本\n" * 2_000).encode()[:max_bytes].decode(errors="ignore")
        assert truncate_text(value, max_bytes, is_html=False) == (expected, True, False)


@pytest.mark.parametrize(
    ("charset", "codec", "mark"),
    [
        ("utf-8", "utf-8", ""),
        ("utf-16", "utf-16-le", ""),
        ("utf-16", "utf-16-be", "\ufeff"),
        ("utf-32", "utf-32-le", "\ufeff"),
        ("iso-2022-jp", "iso-2022-jp", ""),
    ],
)
def test_one_bad_byte_in_a_long_text(charset: str, codec: str, mark: str) -> None:
    """A damaged text is decoded in steps, which split no character."""
    text = "a日本" * 30_000
    content = (mark + text).encode(codec) + b"\xff"
    value = decode_for_display(content, charset, is_html=False, is_complete=True)
    assert value == (f"{text}\ufffd", False, True)


def test_html_is_not_cut_within_a_tag() -> None:
    """Truncated HTML ends before an incomplete tag, even if an attribute contains a ">"."""
    tag = '<a title="1 > 0">'
    value = DisplayText(f"a{tag}b", False, False)
    cuts = {truncate_text(value, size, is_html=True)[:2] for size in range(1, 30)}
    assert cuts == {("a", True), (f"a{tag}", True), (value.text, False)}


@given(st.binary(), st.sampled_from(["", "utf-7", "utf-16", "iso-2022-jp-2", "hz"]), st.booleans())
def test_any_bytes_become_utf8(content: bytes, charset: str, is_complete: bool) -> None:
    """No input raises an exception or yields text that UTF-8 cannot represent."""
    value = decode_for_display(content, charset, is_html=True, is_complete=is_complete)
    assert len(truncate_text(value, 20, is_html=True).text.encode()) <= 20
