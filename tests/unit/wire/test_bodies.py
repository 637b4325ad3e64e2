"""Tests of the storage format of message bodies, which must stay readable in every release."""

import hashlib

import pytest

from mailraft.wire import bodies

MAIL = b"From: a@example.org\r\nTo: b@example.org\r\nMIME-Version: 1.0\r\n\r\nHello,\r\n" * 3
DICTIONARIES = (bodies.NO_DICTIONARY, bodies.MAIL_DICTIONARY)


def test_the_mail_dictionary_never_changes() -> None:
    """The mail dictionary is unchanged, because every body that was stored with it needs these
    bytes.
    """
    assert hashlib.sha256(bodies.load_mail_dictionary()).hexdigest() == (
        "8e431a533f9268683313de3368920b8c70e4e9f0c924c6519b12de583c855e93"
    )
    stored = bytes.fromhex(
        "0102000068f5b2c728b52ffd20cf1501005061406578616d706c65620700072450e0d5db406512b091b77b18f2f8ecb9060304"
    )
    assert bodies.decode(stored, len(MAIL)) == MAIL


@pytest.mark.parametrize("dictionary", DICTIONARIES)
@pytest.mark.parametrize("raw", [b"x", MAIL, bytes(range(256)), MAIL * 1_000])
def test_stored_bodies_round_trip(raw: bytes, dictionary: int) -> None:
    """A stored body decodes to the original message with any dictionary, which its header names."""
    stored = bodies.encode(raw, dictionary)
    assert bodies.decode(stored, len(raw)) == raw
    assert bodies.decode(bodies.encode_zstd(bodies.compress(raw, dictionary), dictionary), len(raw))
    bodies.verify(stored)


def test_dictionary_shrinks_small_messages() -> None:
    """The dictionary makes small messages much smaller, and is not used for large ones."""
    plain, small = (len(bodies.encode(MAIL, dictionary)) for dictionary in DICTIONARIES)
    assert small < 0.7 * plain
    assert bodies.choose_dictionary(1, bodies.MAIL_DICTIONARY_BYTES_MAX) == bodies.MAIL_DICTIONARY
    assert bodies.choose_dictionary(1, bodies.MAIL_DICTIONARY_BYTES_MAX + 1) == bodies.NO_DICTIONARY
    assert bodies.choose_dictionary(0, 10) == bodies.NO_DICTIONARY


def test_reader_gets_only_frames_it_can_decompress() -> None:
    """A zstd frame is not returned to a reader that lacks its dictionary."""
    stored = bodies.encode(MAIL, bodies.MAIL_DICTIONARY)
    assert bodies.extract_zstd_frame(stored) is None
    assert bodies.extract_zstd_frame(stored, 1) == (stored[bodies.HEADER_BYTES :], 1)
    assert bodies.extract_zstd_frame(bodies.encode(b"x"), 1) is None


def test_unknown_or_corrupt_format_is_rejected() -> None:
    """An unknown codec or dictionary, a truncated body or a wrong size raises BodyCorruptError."""
    stored = bodies.encode(MAIL, bodies.MAIL_DICTIONARY)
    later = bytes((stored[0], 3)) + stored[2:]
    for wrong in (later, stored[:-1], stored[:5]):
        with pytest.raises(bodies.BodyCorruptError):
            bodies.decode(wrong, len(MAIL))
    frame = stored[bodies.HEADER_BYTES :]
    with pytest.raises(bodies.BodyCorruptError, match="dictionary 2"):
        bodies.decompress(frame, len(MAIL), 2)
    with pytest.raises(bodies.BodyCorruptError):
        bodies.decompress(frame, len(MAIL) + 1, bodies.MAIL_DICTIONARY)
