"""Tests that encoding keeps the syntax of structured fields (RFC 2047 section 5)."""

import re
from email.header import decode_header, make_header

import pytest

from mailraft.mime.compose.header import ComposeError, format_phrase
from mailraft.mime.compose.structured import format_custom_field
from mailraft.sieve.field_encoding import encode_field

URL = "<https://shop.example/u/YQ==?list=7>"
BUERO = "=?utf-8?b?QsO8cm8=?="


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("List-Unsubscribe", f"{URL}, <mailto:a@x>", f"{URL}, <mailto:a@x>"),
        ("LIST-HELP", "<https://x/ü> (ü)", "<https://x/%C3%BC> (=?utf-8?b?w7w=?=)"),
        ("List-Id", "Büro <news.example.org>", f"{BUERO} <news.example.org>"),
        ("List-Id", '"Büro"<news.example.org>', f"{BUERO} <news.example.org>"),
        ("Mail-Followup-To", 'a@x, Büro <b@x>, "C, D" <c@x>', f'a@x, {BUERO} <b@x>, "C, D" <c@x>'),
        ("References", "<a=?b@x> <c@x>", "<a=?b@x> <c@x>"),
        ("X-Note", "ü", "=?utf-8?b?w7w=?="),
    ],
)
def test_only_phrases_and_comments_are_encoded(name: str, text: str, expected: str) -> None:
    """The API and Sieve's addheader write the same field."""
    for field in (format_custom_field(name, text), b"".join(encode_field(name, text))):
        assert field.decode().replace("\r\n", "") == f"{name}: {expected}"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("List-Id", "<büro.example.org>"),
        ("Disposition-Notification-To", "jürgen@example.org"),
        ("List-Help", "<https://x/=?utf-8?q?a=0Ab?=>"),
        ("List-Help", f"<https://x/{'a' * 1_000}>"),
    ],
)
def test_a_value_without_a_representation_is_refused(name: str, text: str) -> None:
    """A script does not fail, and still gets a field that SMTP can transport."""
    with pytest.raises(ComposeError):
        format_custom_field(name, text)
    assert all(line.isascii() and len(line) <= 998 for line in encode_field(name, text))


@pytest.mark.parametrize(
    "name", ["Константин Константинович Константинопольский", "😀" * 150, "ü" + "=?," * 40]
)
def test_the_encoded_words_of_a_long_name(name: str) -> None:
    """Each word has at most 75 characters, none of which is special in a phrase."""
    phrase = format_phrase(name)
    assert all(re.fullmatch(r"[\w=?!*+/-]{1,75}", word) for word in phrase.split(" "))
    assert str(make_header(decode_header(phrase))) == name
