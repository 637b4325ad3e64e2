"""Prepares a new message for storage: verifies, hashes, compresses and parses it.

Content that the client compressed is verified and stored unchanged if it uses the dictionary that
the node would use for its size. Otherwise it is compressed again, like raw content. Metadata that
the client parsed (`derived`) is used only if its parser version is known and it is small enough.
Otherwise the node parses the message itself.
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

# Larger messages are hashed and compressed in a worker thread, which releases the GIL, so that they
# do not block the event loop.
INLINE_MAX_BYTES = 128 * 1024
# The limit on the total decompressed size of one call. Without it, 4 MiB of compressed zeros could
# expand to gigabytes.
CONTENT_PER_CALL_MAX_BYTES = 64 * 1024 * 1024
_SHA256_BYTES = 32

# The fields of a Zstd message: data, size, SHA-256 and dictionary. If the hash is empty, the data
# is not compressed.
Given = tuple[bytes, int, bytes, int]
Opened = tuple[bytes, bytes, bytes]  # The raw bytes, the compressed bytes and the SHA-256 hash.


class Prepared(NamedTuple):
    """A compressed message body with the metadata that a command needs to store it."""

    packed: bytes
    size_bytes: int
    sha256: bytes
    derived: bytes
    thread_keys: list[int]  # The hashed message ids from `derived`, for threading.

    def fill(self, mail: command_pb2.Deliver | command_pb2.AppendItem, ordinal: int) -> None:
        """Copy the body's sizes, hash and metadata into a delivery or an append item.

        `ordinal` is the index of this body among the bodies of the command.
        """
        body = mail.body
        body.ordinal, body.size_bytes = ordinal, self.size_bytes
        body.stored_bytes, body.sha256 = len(self.packed), self.sha256
        mail.derived = self.derived
        mail.thread_keys.extend(self.thread_keys)


class Budget:
    """The number of decompressed message bytes that one call may still process."""

    def __init__(self) -> None:
        self._left_bytes = CONTENT_PER_CALL_MAX_BYTES

    def take(self, size_bytes: int) -> None:
        if size_bytes > self._left_bytes:
            raise errors.OverloadedError(
                "the total size of the messages in this call is too large; send fewer per call"
            )
        self._left_bytes -= size_bytes


async def prepare(
    content: delivery_pb2.Content,
    derived: message_pb2.Derived | None,
    budget: Budget,
    field: str,
    dictionary: int,
) -> Prepared:
    """Validate, hash, compress and parse the content of a new message.

    `dictionary` is the compression dictionary that all replicas support. Raises BAD_FIELD,
    MESSAGE_TOO_LARGE, CONTENT_MISMATCH, or OVERLOADED if the call's budget is exhausted.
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
                raise validate.bad(f"{field}.zstd.sha256", "must be 32 bytes long")
            if used > bodies.MAIL_DICTIONARY:
                raise validate.bad(
                    f"{field}.zstd.dictionary",
                    "this node does not support the compression dictionary",
                )
        case _:
            raise validate.bad(field, "either raw or zstd must be set")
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
    """Return a message's serialized metadata (Derived) and its thread keys.

    The metadata that the client supplied is used if it is valid and at most DERIVED_MAX_BYTES long.
    Otherwise `raw` is parsed.
    """
    # Clients that were written for an earlier release send that release's parser version.
    if given is not None and 1 <= given.parser_version <= PARSER_VERSION:
        serialized = given.SerializeToString(deterministic=True)
        if len(serialized) <= DERIVED_MAX_BYTES:
            return serialized, threads.keys_of(given)
    return finished(core.derive(raw), raw)


def finished(begun: NativeDerived | None, raw: bytes) -> tuple[bytes, list[int]]:
    """Return a message's serialized metadata and thread keys, given the native core's result.

    The Python parser completes a partial native result, or parses `raw` if there is none.
    """
    if begun is not None and is_complete(begun):
        return begun.derived, [*map(threads.key_of, begun.thread_ids[:])]
    made = derive(raw) if begun is None else completed(begun, raw)
    return made.SerializeToString(deterministic=True), threads.keys_of(made)


def _too_large(size_bytes: int) -> errors.MessageTooLargeError:
    return errors.MessageTooLargeError(
        f"the message has {size_bytes} bytes, but the limit is {limits.MESSAGE_MAX_BYTES} "
        f"bytes in a call and {limits.UPLOAD_MAX_BYTES} bytes with BlobService.UploadBlob",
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
    """Return the raw bytes, the compressed bytes and the SHA-256 hash of a message's content.

    Raises CONTENT_MISMATCH if compressed content does not match its declared size or hash.
    """
    data, size_bytes, sha256, used = given
    dictionary = bodies.suited(dictionary, size_bytes)
    if not sha256:
        return data, bodies.pack(data, dictionary), hashlib.sha256(data).digest()
    try:
        raw = bodies.open_zstd(data, size_bytes, used)
    except bodies.BodyCorruptError as error:
        raise errors.ContentMismatchError(str(error)) from None
    if hashlib.sha256(raw).digest() != sha256:
        raise errors.ContentMismatchError("the content does not match its declared sha256")
    # A compressed frame that is not smaller than the raw bytes would only slow down readers.
    if used == dictionary and len(data) < len(raw):
        return raw, bodies.pack_zstd(data, used), sha256
    return raw, bodies.pack(raw, dictionary), sha256
