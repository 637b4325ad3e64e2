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
    complete_derivation,
    derive,
    is_complete,
)
from mailraft.v1 import delivery_pb2, message_pb2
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
ReceivedContent = tuple[bytes, int, bytes, int]
# The raw bytes, the compressed bytes and the SHA-256 hash.
VerifiedContent = tuple[bytes, bytes, bytes]


class PreparedBody(NamedTuple):
    """A compressed message body with the metadata that a command needs to store it."""

    compressed: bytes
    size_bytes: int
    sha256: bytes
    derived: bytes
    thread_keys: list[int]  # The hashed message ids from `derived`, for threading.

    def fill(self, item: command_pb2.Deliver | command_pb2.AppendItem, ordinal: int) -> None:
        """Copy the body's sizes, hash and metadata into a delivery or an append item.

        `ordinal` is the index of this body among the bodies of the command.
        """
        body = item.body
        body.ordinal, body.size_bytes = ordinal, self.size_bytes
        body.stored_bytes, body.sha256 = len(self.compressed), self.sha256
        item.derived = self.derived
        item.thread_keys.extend(self.thread_keys)


class DecompressionBudget:
    """The number of decompressed message bytes that one call may still process."""

    def __init__(self) -> None:
        self._left_bytes = CONTENT_PER_CALL_MAX_BYTES

    def consume(self, size_bytes: int) -> None:
        if size_bytes > self._left_bytes:
            raise errors.OverloadedError(
                "the total size of the messages in this call is too large; send fewer per call"
            )
        self._left_bytes -= size_bytes


async def prepare(
    content: delivery_pb2.Content,
    derived: message_pb2.Derived | None,
    budget: DecompressionBudget,
    field: str,
    dictionary: int,
) -> PreparedBody:
    """Validate, hash, compress and parse the content of a new message.

    `dictionary` is the compression dictionary that all replicas support. Raises BAD_FIELD,
    MESSAGE_TOO_LARGE, CONTENT_MISMATCH, or OVERLOADED if the call's budget is exhausted.
    """
    match content.WhichOneof("encoding"):
        case "raw":
            data = content.raw
            size_bytes, sha256, client_dictionary = len(data), b"", bodies.NO_DICTIONARY
        case "zstd":
            zstd = content.zstd
            data, size_bytes, sha256, client_dictionary = (
                zstd.data,
                zstd.size_bytes,
                zstd.sha256,
                zstd.dictionary,
            )
            if len(sha256) != _SHA256_BYTES:
                raise validate.bad_field_error(f"{field}.zstd.sha256", "must be 32 bytes long")
            if client_dictionary > bodies.MAIL_DICTIONARY:
                raise validate.bad_field_error(
                    f"{field}.zstd.dictionary",
                    "this node does not support the compression dictionary",
                )
        case _:
            raise validate.bad_field_error(field, "either raw or zstd must be set")
    if not size_bytes:
        raise validate.bad_field_error(field, "must not be empty")
    if size_bytes > limits.MESSAGE_MAX_BYTES:
        raise errors.make_too_large_error(size_bytes)
    budget.consume(size_bytes)
    received = data, size_bytes, sha256, client_dictionary
    if size_bytes <= INLINE_MAX_BYTES:
        return _prepare(received, derived, dictionary)
    return await asyncio.to_thread(_prepare, received, derived, dictionary)


def resolve_derived(
    client_derived: message_pb2.Derived | None, raw: bytes
) -> tuple[bytes, list[int]]:
    """Return a message's serialized metadata (Derived) and its thread keys.

    The metadata that the client supplied is used if it is valid and at most DERIVED_MAX_BYTES long.
    Otherwise `raw` is parsed.
    """
    # Clients that were written for an earlier release send that release's parser version.
    if client_derived is not None and 1 <= client_derived.parser_version <= PARSER_VERSION:
        serialized = client_derived.SerializeToString(deterministic=True)
        if len(serialized) <= DERIVED_MAX_BYTES:
            return serialized, threads.compute_keys(client_derived)
    return complete_derived(core.derive(raw), raw)


def complete_derived(native_result: NativeDerived | None, raw: bytes) -> tuple[bytes, list[int]]:
    """Return a message's serialized metadata and thread keys, given the native core's result.

    The Python parser completes a partial native result, or parses `raw` if there is none.
    """
    if native_result is not None and is_complete(native_result):
        return native_result.derived, [*map(threads.hash_message_id, native_result.thread_ids[:])]
    derived = derive(raw) if native_result is None else complete_derivation(native_result, raw)
    return derived.SerializeToString(deterministic=True), threads.compute_keys(derived)


def _prepare(
    received: ReceivedContent, derived: message_pb2.Derived | None, dictionary: int
) -> PreparedBody:
    raw, compressed, sha256 = verify_and_compress(received, dictionary)
    return PreparedBody(compressed, len(raw), sha256, *resolve_derived(derived, raw))


def verify_and_compress(received: ReceivedContent, dictionary: int) -> VerifiedContent:
    """Return the raw bytes, the compressed bytes and the SHA-256 hash of a message's content.

    Raises CONTENT_MISMATCH if compressed content does not match its declared size or hash.
    """
    data, size_bytes, sha256, client_dictionary = received
    dictionary = bodies.choose_dictionary(dictionary, size_bytes)
    if not sha256:
        return data, bodies.encode(data, dictionary), hashlib.sha256(data).digest()
    try:
        raw = bodies.decompress(data, size_bytes, client_dictionary)
    except bodies.BodyCorruptError as error:
        raise errors.ContentMismatchError(str(error)) from None
    if hashlib.sha256(raw).digest() != sha256:
        raise errors.ContentMismatchError("the content does not match its declared sha256")
    # A compressed frame that is not smaller than the raw bytes would only slow down readers.
    if client_dictionary == dictionary and len(data) < len(raw):
        return raw, bodies.encode_zstd(data, client_dictionary), sha256
    return raw, bodies.encode(raw, dictionary), sha256
