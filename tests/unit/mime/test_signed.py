"""Tests the extraction of the content of opaque signed mail."""

from mailraft.mime.message_text import extract_searchable_text
from mailraft.mime.signed import extract_signed_content
from mime_mail import make_part, make_signed, sign

ENTITY = make_part("text/plain", b"The printer is broken. " * 20)


def test_each_prefix_yields_a_prefix() -> None:
    """The beginning of a large message suffices for its preview."""
    data = sign(ENTITY)
    start = data.index(ENTITY)
    for size in range(len(data) + 1):
        assert extract_signed_content(data[:size]) == ENTITY[: max(0, size - start)]


def test_streamed_content() -> None:
    """Mail clients write indefinite lengths and segments. Encrypted data yields nothing."""
    data = bytes.fromhex(
        "3080 06092a864886f70d010702 a080 3080 020101 3100 3080 06092a864886f70d010701 a080"
        "2480 04026162 040163 0000 0000"
    )
    assert extract_signed_content(data) == b"abc"
    assert not extract_signed_content(data.replace(b"\x07\x02", b"\x07\x03"))


def test_signed_text_is_searched() -> None:
    """A search finds the text that a reader sees."""
    assert "printer is broken" in extract_searchable_text(make_signed(ENTITY)).body
