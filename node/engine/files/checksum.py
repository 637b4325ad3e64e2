"""Pure functions that compute log entry checksums and the state digests of replicas."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import assert_never

import google_crc32c
import xxhash

from mailraft.node.common.interfaces import (
    CommitFork,
    Delete,
    DeleteBody,
    DeleteRange,
    Effect,
    EffectRows,
    Entry,
    Put,
    RestoreBody,
)

_ENTRY = struct.Struct("<QQI")
_LENGTH = struct.Struct("<I")
_TAGGED = struct.Struct("<BI")
_PUT, _DELETE, _DELETE_RANGE, _DELETE_BODY = 1, b"\x02", b"\x03", b"\x04"
_RESTORE_BODY, _COMMIT_FORK = b"\x05", b"\x06"
_BODY = struct.Struct("<QI")

EMPTY_DIGEST = bytes(16)  # The digest of a shard that has applied nothing.


def entry_checksum(entry: Entry) -> int:
    """Return the CRC-32C of a log entry.

    The checksum covers the index, term and kind (little-endian u64, u64, u32), then the payload,
    then the bodies. The bodies are covered as one byte string, because their own headers define
    their boundaries.
    """
    checksum = google_crc32c.value(_ENTRY.pack(entry.index, entry.term, entry.kind))
    checksum = google_crc32c.extend(checksum, entry.payload)
    for body in entry.bodies:
        checksum = google_crc32c.extend(checksum, body)
    return int(checksum)


def chain_digest(previous: bytes, effects: Iterable[Effect]) -> bytes:
    """Return the state digest after applying one more entry.

    The digest is the xxh3-128 hash of the previous digest and the entry's effects. Replicas that
    applied the same entries have the same digest, and a replica that diverged once differs forever.
    Digests are stored, so changing the encoding below requires a new record format.
    """
    if isinstance(effects, EffectRows):
        return xxhash.xxh3_128_digest(previous + effects.digest_input)
    parts = [previous]
    add, tagged, length = parts.append, _TAGGED.pack, _LENGTH.pack
    for effect in effects:
        if type(effect) is Put:  # Fast path: nearly all effects are puts.
            key, value = effect.key, effect.value
            add(tagged(_PUT, len(key)))
            add(key)
            add(length(len(value)))
            add(value)
            continue
        match effect:
            case Put():
                raise AssertionError("unexpected subclass of Put")
            case Delete(key):
                parts += (_DELETE, _LENGTH.pack(len(key)), key)
            case DeleteRange(start, end):
                parts += (_DELETE_RANGE, _LENGTH.pack(len(start)), start)
                parts += (_LENGTH.pack(len(end)), end)
            case DeleteBody(index, ordinal):
                parts += (_DELETE_BODY, _BODY.pack(index, ordinal))
            case RestoreBody(index, ordinal, source_ordinal):
                parts += (_RESTORE_BODY, _BODY.pack(index, ordinal), _LENGTH.pack(source_ordinal))
            case CommitFork():
                parts += (_COMMIT_FORK, _LENGTH.pack(effect.child))
            case _:
                assert_never(effect)
    return xxhash.xxh3_128_digest(b"".join(parts))
