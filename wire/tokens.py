"""The encodings of the API's opaque strings: state tokens, etags, object IDs and page tokens.

The formats are:
    state       "1" + base64url(varints restore_epoch, creation_index, modseq, position | u16 check)
    etag        "E" + a state token with the MODSEQ of the object's last change
    ID          a letter for the object type + numbers in base 32 (0-9 a-v)
    page token  "1" + base64url(u32 CRC-32C of the rest | u64 hash of the request | position)

Each ID has exactly one spelling, and no two IDs differ only in case (see RFC 8620 section 1.2). The
checksums detect mistakes but not forgeries, so a decoded token must still be validated.
"""

from __future__ import annotations

import binascii
import functools
import struct
from collections.abc import Sequence
from typing import NamedTuple

import google_crc32c
import xxhash

from mailraft.wire import errors
from mailraft.wire.varints import UINT64_MAX, decode_varints, encode_varint

TOKEN_MAX_CHARS = 2_048  # A page token can hold an account id and the name of a document.
# From feature level 10, the creation index of an account comes from the clock, and is at least
# this. Before, it was a log index, which stays below it even after 255 forced recoveries.
CLOCK_CREATION_INDEX_MIN = 1 << 48
_VERSION = "1"
_ETAG = "E"
_INCARNATION = "I"
_POSITIONS = 1 << 32  # This exceeds the number of changes that one MODSEQ can have.
_CHECK = struct.Struct(">H")
_PAGE = struct.Struct(">IQ")
_URL_SAFE = bytes.maketrans(b"+/", b"-_")
_PLAIN = bytes.maketrans(b"-_", b"+/")
_DIGITS = "0123456789abcdefghijklmnopqrstuv"
_PAIRS = [high + low for high in _DIGITS for low in _DIGITS]


class StateToken(NamedTuple):
    """An account's state: its incarnation, its MODSEQ, and a position within that MODSEQ's
    changes.
    """

    restore_epoch: int
    creation_index: int
    modseq: int
    position: int = 0

    @property
    def incarnation(self) -> tuple[int, int]:
        return self.restore_epoch, self.creation_index

    @property
    def end(self) -> StateToken:
        """The state of this incarnation after its deletion.

        It sorts above all other states of this incarnation, and below those of every later one.
        """
        return StateToken(*self.incarnation, UINT64_MAX)

    @property
    def is_end(self) -> bool:
        """Whether this is the final state of a deleted incarnation."""
        return self.modseq == UINT64_MAX


def encode_state(state: StateToken) -> str:
    body = b"".join(map(_encode_varint, state))
    return _VERSION + _encode_base64(body + _CHECK.pack(google_crc32c.value(body) & 0xFFFF))


@functools.lru_cache(maxsize=4096)  # The same small numbers and account values recur often.
def _encode_varint(number: int) -> bytes:
    if not 0 <= number <= UINT64_MAX:
        raise ValueError(f"not an unsigned 64-bit number: {number}")
    return encode_varint(number)


def decode_state(token: str) -> StateToken:
    """Decode a state token. Raise ValueError if `encode_state` did not produce it."""
    body = _decode_token(token, "state")
    body, check = body[: -_CHECK.size], body[-_CHECK.size :]
    if check != _CHECK.pack(google_crc32c.value(body) & 0xFFFF):
        raise ValueError(f"invalid state token: {token!r}")
    numbers = decode_varints(body)
    if len(numbers) != 4:
        raise ValueError(f"invalid state token: {token!r}")
    return StateToken(*numbers)


def encode_delegate_state(state: StateToken, rights_hash: int) -> str:
    """Encode a state with a 32-bit hash of a delegate's rights, which must not be 0.

    Clients of all releases compare states. To `decode_state`, this token is the previous MODSEQ
    with a position after all changes of the next one, which is the same point in the history.
    """
    position = rights_hash * _POSITIONS + state.position
    return encode_state(state._replace(modseq=state.modseq - 1, position=position))


def decode_delegate_state(token: str) -> tuple[StateToken, int]:
    """Return the state in any state token, and its hash of rights or 0. Raise ValueError."""
    state = decode_state(token)
    if state.position < _POSITIONS or state.is_end:
        return state, 0
    rights_hash, position = divmod(state.position, _POSITIONS)
    return state._replace(modseq=state.modseq + 1, position=position), rights_hash


def encode_etag(state: StateToken) -> str:
    """Encode the state of an object's last change as an etag."""
    return _ETAG + encode_state(state)


def decode_etag(text: str) -> StateToken:
    """Decode an etag into a state. Raise ValueError if it is invalid."""
    return decode_state(text.removeprefix(_ETAG))


def encode_incarnation(restore_epoch: int, creation_index: int) -> str:
    """Encode an account's incarnation as an opaque token."""
    return _INCARNATION + encode_state(StateToken(restore_epoch, creation_index, 0))


@functools.lru_cache(maxsize=4096)  # A connection sends the same token with every call.
def decode_incarnation(text: str) -> tuple[int, int]:
    """Decode an incarnation token into (restore epoch, creation index), or raise ValueError."""
    if not text.startswith(_INCARNATION):
        raise ValueError(f"invalid incarnation token: {text!r}")
    return decode_state(text.removeprefix(_INCARNATION)).incarnation


# ---- Object IDs ----------------------------------------------------------------------------------


def format_mailbox_id(number: int) -> str:
    return "F" + _encode_base32(number)


def parse_mailbox_id(text: str) -> int:
    """Return the number in a mailbox ID. Raise ValueError if the text is not a mailbox ID."""
    return _parse_id(text, "F", "mailbox")


@functools.lru_cache(maxsize=4096)  # Clients list the same recent messages again and again.
def format_message_id(number: int) -> str:
    return "M" + _encode_base32(number)


def parse_message_id(text: str) -> int:
    return _parse_id(text, "M", "message")


@functools.lru_cache(maxsize=4096)
def format_thread_id(number: int) -> str:
    return "T" + _encode_base32(number)


def parse_thread_id(text: str) -> int:
    return _parse_id(text, "T", "thread")


def format_blob_id(index: int, ordinal: int, creation_index: int = 0) -> str:
    """Format the ID of the body that has position `ordinal` in the log entry at `index`.

    The same position holds another body in another shard or cluster, so the ID ends with the
    creation index of its account. An account from before feature level 10 keeps its shorter IDs.
    """
    return f"B{_encode_base32(index)}-{_encode_base32(ordinal)}{_format_owner(creation_index)}"


@functools.lru_cache(maxsize=4096)
def _format_owner(creation_index: int) -> str:
    if creation_index < CLOCK_CREATION_INDEX_MIN:
        return ""
    return "-" + _encode_base32(creation_index)


def parse_blob_id(text: str) -> tuple[int, int]:
    """Return the log index and the ordinal in a blob ID, or raise ValueError."""
    index, *others = text.split("-", 2)
    if not others:
        raise ValueError(f"invalid blob id: {text!r}")
    ordinal, *owner = (_parse_id("B" + each, "B", "blob") for each in others)
    if owner and owner[0] < CLOCK_CREATION_INDEX_MIN:
        raise ValueError(f"invalid blob id: {text!r}")
    return _parse_id(index, "B", "blob"), ordinal


# ---- Page tokens ---------------------------------------------------------------------------------


def encode_page_token(request: Sequence[str | int], position: bytes) -> str:
    """Encode a page token that resumes at `position` and is valid only for these request
    parameters.
    """
    payload = struct.pack(">Q", _hash_request(request)) + position
    return _VERSION + _encode_base64(struct.pack(">I", google_crc32c.value(payload)) + payload)


def decode_page_token(token: str, request: Sequence[str | int]) -> bytes:
    """Return the position in a page token.

    Raises BadPageTokenError if the token is malformed or belongs to a different request.
    """
    try:
        body = _decode_token(token, "page token")
        checksum, request_hash = _PAGE.unpack_from(body)
    except ValueError, struct.error:
        raise errors.BadPageTokenError from None
    if google_crc32c.value(body[4:]) != checksum:
        raise errors.BadPageTokenError
    if request_hash != _hash_request(request):
        raise errors.BadPageTokenError("the page_token belongs to a different request")
    return body[_PAGE.size :]


def encode_account_position(chosen: Sequence[int], shard: int, after: str) -> str:
    """Return the page token with which a node continues to list the accounts of some shards."""
    return encode_page_token(("ListAccounts", *chosen), shard.to_bytes(4) + after.encode())


def decode_account_position(token: str, chosen: Sequence[int]) -> tuple[int, str]:
    """Return the shard and the last account of a node's page token, or raise BadPageTokenError."""
    position = decode_page_token(token, ("ListAccounts", *chosen)) if token else b""
    try:
        return int.from_bytes(position[:4]), position[4:].decode()
    except UnicodeDecodeError:
        raise errors.BadPageTokenError from None


def _hash_request(parts: Sequence[str | int]) -> int:
    encoded = b""
    for part in parts:
        text = f"{type(part).__name__}:{part}".encode()
        encoded += len(text).to_bytes(4) + text
    return xxhash.xxh3_64_intdigest(encoded)


# ---- Text encodings ------------------------------------------------------------------------------


def _encode_base64(body: bytes) -> str:
    # This is a faster equivalent of base64.urlsafe_b64encode, since every delivery result needs it.
    return binascii.b2a_base64(body, newline=False).translate(_URL_SAFE).rstrip(b"=").decode()


def _decode_token(token: str, token_type: str) -> bytes:
    if not token.startswith(_VERSION) or len(token) > TOKEN_MAX_CHARS:
        raise ValueError(f"invalid {token_type}: {token[:TOKEN_MAX_CHARS]!r}")
    text = token[1:]
    try:
        plain = text.encode("ascii").translate(_PLAIN)
        body = binascii.a2b_base64(plain + b"=" * (-len(plain) % 4))
    except binascii.Error, ValueError:
        raise ValueError(f"invalid {token_type}: {token!r}") from None
    if _encode_base64(body) != text:  # The decoder ignores characters outside its alphabet.
        raise ValueError(f"invalid {token_type}: {token!r}")
    return body


def _encode_base32(number: int) -> str:
    if not 0 <= number <= UINT64_MAX:
        raise ValueError(f"not an unsigned 64-bit number: {number}")
    if number < 1024:
        return _PAIRS[number] if number >= 32 else _DIGITS[number]
    return _encode_leading_digits(number >> 10) + _PAIRS[number & 1023]


@functools.lru_cache(maxsize=4096)  # The IDs of an account differ mostly in their last two digits.
def _encode_leading_digits(number: int) -> str:
    digits = ""
    while number >= 1024:
        number, pair = divmod(number, 1024)
        digits = _PAIRS[pair] + digits
    return (_PAIRS[number] if number >= 32 else _DIGITS[number]) + digits


def _parse_id(text: str, letter: str, kind: str) -> int:
    digits = text[1:]
    if text[:1] != letter or not digits or digits.strip(_DIGITS):
        raise ValueError(f"invalid {kind} id: {text!r}")
    if len(digits) > 13 or (digits[0] == "0" and digits != "0"):
        raise ValueError(f"invalid {kind} id: {text!r}")
    number = int(digits, 32)
    if number > UINT64_MAX:
        raise ValueError(f"invalid {kind} id: {text!r}")
    return number
