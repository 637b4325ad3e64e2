"""Prepares the bytes of a new mail: verifies, hashes and compresses them, and reads the header.

What a caller compressed is verified and kept as it is, if it used the dictionary that bodies of
that size are stored with; else it is compressed anew, as what comes raw is compressed here. A
`derived` of the caller counts only if it was made by this very version of the parser and is small
enough; otherwise it is made here, from the bytes.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import NamedTuple

from mailraft.internal.v1 import command_pb2
from mailraft.internal.v1.native_pb2 import NativeDerived
from mailraft.node.mailstore.messages import threads
from mailraft.node.native.library import core
from mailraft.node.services import validate
from mailraft.node.services.mime.derive import (
    DERIVED_MAX_BYTES,
    PARSER_VERSION,
    completed,
    derive,
    is_complete,
)
from mailraft.v1 import delivery_pb2, error_pb2, message_pb2
from mailraft.wire import bodies, errors, limits

# Above this hashing and compressing would hold up every other call of the node: another thread does
# it, without the interpreter's lock.
INLINE_MAX_BYTES = 128 * 1024
# Uncompressed, of one call: 4 MiB of zeros compressed would be gigabytes.
CONTENT_PER_CALL_MAX_BYTES = 64 * 1024 * 1024
_SHA256_BYTES = 32

# The fields of a Zstd: data, size, SHA-256, dictionary. Without a hash the data are raw.
Given = tuple[bytes, int, bytes, int]
Opened = tuple[bytes, bytes, bytes]  # raw, packed, SHA-256


class Prepared(NamedTuple):
    """A body as a command carries it."""

    packed: bytes
    size_bytes: int
    sha256: bytes
    derived: bytes
    thread_keys: list[int]  # what threads it, read from `derived`

    def fill(self, mail: command_pb2.Deliver | command_pb2.AppendItem, ordinal: int) -> None:
        """ordinal: which of the command's bodies it is."""
        body = mail.body
        body.ordinal, body.size_bytes = ordinal, self.size_bytes
        body.stored_bytes, body.sha256 = len(self.packed), self.sha256
        mail.derived = self.derived
        mail.thread_keys.extend(self.thread_keys)


class Budget:
    """How many bytes one call may still unpack."""

    def __init__(self) -> None:
        self._left_bytes = CONTENT_PER_CALL_MAX_BYTES

    def take(self, size_bytes: int) -> None:
        if size_bytes > self._left_bytes:
            raise errors.OverloadedError("the mails of this call are too large together")
        self._left_bytes -= size_bytes


async def prepare(
    content: delivery_pb2.Content,
    derived: message_pb2.Derived | None,
    budget: Budget,
    field: str,
    dictionary: int,
) -> Prepared:
    """dictionary: what all replicas have (dictionary_at). Raises BAD_FIELD, MESSAGE_TOO_LARGE,
    CONTENT_MISMATCH; OVERLOADED: the budget is spent.
    """
    match content.WhichOneof("encoding"):
        case "raw":
            data = content.raw
            size_bytes, sha256, used = len(data), b"", bodies.NO_DICTIONARY
        case "zstd":
            zstd = content.zstd
            data, size_bytes, sha256, used = (
                zstd.data,
                zstd.size_bytes,
                zstd.sha256,
                zstd.dictionary,
            )
            if len(sha256) != _SHA256_BYTES:
                raise validate.bad(f"{field}.zstd.sha256", "32 bytes")
            if used > bodies.MAIL_DICTIONARY:
                raise validate.bad(f"{field}.zstd.dictionary", "is not known here")
        case _:
            raise validate.bad(field, "raw or zstd")
    if not size_bytes:
        raise validate.bad(field, "must not be empty")
    if size_bytes > limits.MESSAGE_MAX_BYTES:
        raise _too_large(size_bytes)
    budget.take(size_bytes)
    given = data, size_bytes, sha256, used
    if size_bytes <= INLINE_MAX_BYTES:
        return _prepare(given, derived, dictionary)
    return await asyncio.to_thread(_prepare, given, derived, dictionary)


def derived_of(given: message_pb2.Derived | None, raw: bytes) -> tuple[bytes, list[int]]:
    """A Derived of at most DERIVED_MAX_BYTES, and the keys that thread its message."""
    # Callers that were written for an earlier release name its version.
    if given is not None and 1 <= given.parser_version <= PARSER_VERSION:
        serialized = given.SerializeToString(deterministic=True)
        if len(serialized) <= DERIVED_MAX_BYTES:
            return serialized, threads.keys_of(given)
    return finished(core.derive(raw), raw)


def finished(begun: NativeDerived | None, raw: bytes) -> tuple[bytes, list[int]]:
    """As derived_of, from what the native core has read."""
    if begun is not None and is_complete(begun):
        return begun.derived, [*map(threads.key_of, begun.thread_ids[:])]
    made = derive(raw) if begun is None else completed(begun, raw)
    return made.SerializeToString(deterministic=True), threads.keys_of(made)


def _too_large(size_bytes: int) -> errors.MessageTooLargeError:
    return errors.MessageTooLargeError(
        f"a message of {size_bytes} bytes: at most {limits.MESSAGE_MAX_BYTES} in a call, up to "
        f"{limits.UPLOAD_MAX_BYTES} by BlobService.UploadBlob",
        detail=error_pb2.MessageTooLarge(
            size_bytes=size_bytes,
            max_bytes=limits.MESSAGE_MAX_BYTES,
            upload_max_bytes=limits.UPLOAD_MAX_BYTES,
        ),
    )


def _prepare(given: Given, derived: message_pb2.Derived | None, dictionary: int) -> Prepared:
    raw, packed, sha256 = opened(given, dictionary)
    return Prepared(packed, len(raw), sha256, *derived_of(derived, raw))


def opened(given: Given, dictionary: int) -> Opened:
    """Of content whose fields are checked. Raises CONTENT_MISMATCH."""
    data, size_bytes, sha256, used = given
    dictionary = bodies.suited(dictionary, size_bytes)
    if not sha256:
        return data, bodies.pack(data, dictionary), hashlib.sha256(data).digest()
    try:
        raw = bodies.open_zstd(data, size_bytes, used)
    except bodies.BodyCorruptError as error:
        raise errors.ContentMismatchError(str(error)) from None
    if hashlib.sha256(raw).digest() != sha256:
        raise errors.ContentMismatchError("the content has another sha256 than declared")
    # A frame that is no smaller than the bytes only costs its readers time.
    if used == dictionary and len(data) < len(raw):
        return raw, bodies.pack_zstd(data, used), sha256
    return raw, bodies.pack(raw, dictionary), sha256
