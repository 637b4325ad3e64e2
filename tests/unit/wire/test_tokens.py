"""Tests that opaque tokens and IDs round-trip, and that invalid ones are rejected."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mailraft.wire import errors, tokens
from mailraft.wire.metadata import decode_account, encode_account

UINT64 = st.integers(0, 2**64 - 1)
JMAP_ID = re.compile(r"[A-Za-z0-9_-]{1,255}")  # RFC 8620 section 1.2


@given(UINT64, UINT64, UINT64, UINT64)
def test_state_token_round_trips(epoch: int, created: int, modseq: int, position: int) -> None:
    """A state token decodes to the original state, and is safe to use in a URL."""
    state = tokens.StateToken(epoch, created, modseq, position)
    token = tokens.encode_state(state)
    assert tokens.decode_state(token) == state
    assert JMAP_ID.fullmatch(token)


def test_states_are_ordered_and_short() -> None:
    """A later incarnation sorts above every state of an earlier one, and typical tokens are
    short.
    """
    assert tokens.StateToken(0, 5, 900) < tokens.StateToken(0, 6, 1) < tokens.StateToken(1, 2, 1)
    assert len(tokens.encode_state(tokens.StateToken(0, 70_000, 1_000_000))) <= 16


@pytest.mark.parametrize(
    "text", ["", "1", "x", "1AAAA", "2AAECAwQ", "1AA=A", "1é", "1" + "A" * 5000]
)
def test_invalid_state_token_is_rejected(text: str) -> None:
    """Decoding any text that is not a state token raises ValueError."""
    with pytest.raises(ValueError, match="invalid state"):
        tokens.decode_state(text)


def test_altered_state_token_is_rejected() -> None:
    """Changing any single character of a state token makes it invalid."""
    token = tokens.encode_state(tokens.StateToken(1, 70_000, 123_456, 2))
    for at in range(1, len(token)):
        changed = token[:at] + ("A" if token[at] != "A" else "B") + token[at + 1 :]
        with pytest.raises(ValueError, match="invalid state"):
            tokens.decode_state(changed)


IDS = [
    (tokens.format_mailbox_id, tokens.parse_mailbox_id, "F"),
    (tokens.format_message_id, tokens.parse_message_id, "M"),
    (tokens.format_thread_id, tokens.parse_thread_id, "T"),
]


@pytest.mark.parametrize(("make", "parse", "letter"), IDS, ids="FMT")
@given(number=UINT64)
def test_id_round_trips(
    make: Callable[[int], str], parse: Callable[[str], int], letter: str, number: int
) -> None:
    """Mailbox, message and thread IDs round-trip, start with their letter, and are valid JMAP
    IDs.
    """
    text = make(number)
    assert parse(text) == number
    assert text.startswith(letter)
    assert JMAP_ID.fullmatch(text)


@pytest.mark.parametrize(("make", "parse", "letter"), IDS, ids="FMT")
def test_invalid_id_is_rejected(
    make: Callable[[int], str], parse: Callable[[str], int], letter: str
) -> None:
    """An ID has exactly one valid spelling, and every other text is rejected."""
    bad = [
        "",
        letter,
        "X1",
        f"{letter}-1",
        f"{letter}01",
        f"{letter}A",
        f"{letter} 1",
        f"{letter}w",
    ]
    for text in [*bad, f"{letter}é", f"{letter}{'v' * 13}", f"{letter}{'1' * 14}", "B1-0"]:
        with pytest.raises(ValueError, match="id"):
            parse(text)
    with pytest.raises(ValueError, match="64-bit"):
        make(-1)


@given(UINT64, UINT64, UINT64)
def test_blob_id_round_trips(index: int, ordinal: int, creation_index: int) -> None:
    """A blob ID round-trips its log index and ordinal, and is a valid JMAP ID."""
    text = tokens.format_blob_id(index, ordinal, creation_index)
    assert tokens.parse_blob_id(text) == (index, ordinal)
    assert JMAP_ID.fullmatch(text)


def test_the_blob_ids_of_an_earlier_account_stay_the_same() -> None:
    """Its creation index is a log index, whose upper bits count at most 255 forced recoveries."""
    highest = (256 << 40) - 1
    assert tokens.format_blob_id(9, 1, highest) == "B9-1"
    assert tokens.format_blob_id(9, 1, highest + 1) == "B9-1-8000000000"


@pytest.mark.parametrize("text", ["", "B", "B1", "B1-", "B-1", "B1-01", "M1-0", "B1-0-0", "b1-0"])
def test_invalid_blob_id_is_rejected(text: str) -> None:
    """Parsing any text that is not a blob ID raises ValueError."""
    with pytest.raises(ValueError, match="blob id"):
        tokens.parse_blob_id(text)


@pytest.mark.slow
@given(st.lists(st.one_of(st.text(), st.integers())), st.binary(max_size=64))
def test_page_token_is_bound_to_its_request(request: list[str | int], place: bytes) -> None:
    """A page token decodes for the request that produced it, and for no other."""
    token = tokens.encode_page_token(request, place)
    assert JMAP_ID.fullmatch(token)
    assert tokens.decode_page_token(token, request) == place
    for other in ([*request, 1], [*request, ""]):
        with pytest.raises(errors.BadPageTokenError, match="different request"):
            tokens.decode_page_token(token, other)


def test_parameters_do_not_run_together() -> None:
    """A page token distinguishes ("ab", "c") from ("a", "bc"), and the number 1 from the text
    "1".
    """
    token = tokens.encode_page_token(["ab", "c", 1], b"")
    others: list[list[str | int]] = [["a", "bc", 1], ["ab", "c", "1"], ["abc", 1]]
    for other in others:
        with pytest.raises(errors.BadPageTokenError):
            tokens.decode_page_token(token, other)


@pytest.mark.parametrize("text", ["", "1", "x", "1AAAA", "1" + "A" * 20, "1" + "A" * 2000])
def test_invalid_page_token_is_rejected(text: str) -> None:
    """Decoding any text that is not a page token raises BadPageTokenError."""
    with pytest.raises(errors.BadPageTokenError):
        tokens.decode_page_token(text, [])


@given(st.text(min_size=1))
def test_an_account_survives_metadata(account_id: str) -> None:
    """Any account ID round-trips through gRPC metadata as printable ASCII without spaces."""
    value = encode_account(account_id)
    assert re.fullmatch(r"[!-~]+", value)
    assert decode_account(value) == account_id


def test_plain_accounts_are_readable_in_metadata() -> None:
    """An email address is not escaped in metadata, but % is, and invalid UTF-8 is rejected."""
    assert encode_account("alice+x@example.org") == "alice+x@example.org"
    assert encode_account("50%") == "50%25"
    with pytest.raises(ValueError, match="utf-8"):
        decode_account("%ff")


def test_a_delegate_state_keeps_its_place_among_states() -> None:
    """A node reads the exact state, and a client sorts it after all earlier ones."""
    state = tokens.StateToken(0, 3, 7)
    token = tokens.encode_delegate_state(state, 2**32 - 1)
    assert tokens.decode_delegate_state(token) == (state, 2**32 - 1)
    assert tokens.decode_delegate_state(tokens.encode_state(state)) == (state, 0)
    assert tokens.StateToken(0, 3, 6, 10**6) < tokens.decode_state(token) <= state
