"""The generation and derivation of request ids, which are UUIDv7 (RFC 9562, section 5.7)."""

from __future__ import annotations

import hashlib
import os
import re
import threading
import time
from email.utils import parsedate_to_datetime

from mailraft.wire import limits

_RANDOM_BITS = 74  # rand_a (12) and rand_b (62) form one randomly seeded counter.
_RANDOM_BYTES = 10
# This matches the first Received field with its folded lines, within the first _HEADER_BYTES.
_RECEIVED = re.compile(rb"^Received:((?:[^\r\n]|\r?\n[ \t])*)", re.IGNORECASE | re.MULTILINE)
_HEADER_BYTES = 64 * 1024
# The store rejects ids outside its time window. The margins allow for clock skew.
_AGE_MAX_S = limits.REQUEST_ID_WINDOW_MS / 1000 - 3_600
_FUTURE_MAX_S = limits.REQUEST_ID_FUTURE_MS / 1000 - 60
_STEP_BYTES = 4  # Within a millisecond, the counter grows by a random step of this size.
# After a larger step back of the clock, ids follow it, because the store rejects future ids.
_AHEAD_MAX_MS = 60_000


class RequestIdGenerator:
    """A thread-safe generator of request ids, which increase unless the clock is set far back."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._time_ms = 0
        self._counter = 0

    def next(self) -> bytes:
        """Return a 16-byte request id that differs from all previous ones."""
        now_ms = time.time_ns() // 1_000_000
        with self._lock:
            if not 0 <= self._time_ms - now_ms <= _AHEAD_MAX_MS:
                self._time_ms = now_ms
                self._counter = int.from_bytes(os.urandom(_RANDOM_BYTES)) >> 6
            else:  # See RFC 9562, section 6.2, method 2.
                self._counter += 1 + int.from_bytes(os.urandom(_STEP_BYTES))
                if self._counter >> _RANDOM_BITS:
                    self._time_ms += 1
                    self._counter = int.from_bytes(os.urandom(_STEP_BYTES))
            return _make_uuid7(self._time_ms, self._counter)


def _make_uuid7(time_ms: int, counter: int) -> bytes:
    high, low = counter >> 62, counter & ((1 << 62) - 1)
    return (time_ms << 80 | 7 << 76 | high << 64 | 2 << 62 | low).to_bytes(16)


def derive_step_id(first: bytes, number: int) -> bytes:
    """Return the request id of step `number` of a multi-step call.

    Step 0 uses `first` itself.

    The id is deterministic, so a retried call uses the same ids. It has the timestamp of `first`,
    so it stays in the same idempotency window.
    """
    if not number:
        return first
    return _derive_id(first, number.to_bytes(4))


def derive_named_id(first: bytes, name: str) -> bytes:
    """Return a request id like `derive_step_id`, for a step that a name identifies."""
    return _derive_id(first, b"name " + name.encode())


def _derive_id(first: bytes, step: bytes) -> bytes:
    digest = hashlib.sha256(first + step).digest()
    return _make_uuid7(
        int.from_bytes(first[:6]), int.from_bytes(digest) & ((1 << _RANDOM_BITS) - 1)
    )


def id_of_mail(raw: bytes, *more: str) -> bytes:
    """Return a request id for a message from an MTA that is the same each time the MTA retries.

    This makes the delivery idempotent when the MTA does not know whether an earlier attempt
    succeeded. `more` distinguishes separate deliveries of the same message.

    The id's timestamp comes from the newest Received field, which an MTA does not change between
    retries. A message without that field gets a new id each time.
    """
    return derive_id_from_digest(
        hashlib.sha256(raw).digest(), _parse_received_time_s(raw[:_HEADER_BYTES]), *more
    )


def derive_id_from_digest(sha256: bytes, time_s: float | None, *more: str) -> bytes:
    """Return the request id of a message that has this hash and was received at this time.

    The result must never change between releases, because a retry can span an upgrade. It is a new
    id each time if the time is None or outside the window in which the store remembers requests.
    """
    now_s = time.time()
    if time_s is None or not now_s - _AGE_MAX_S < time_s < now_s + _FUTURE_MAX_S:
        return request_ids.next()
    digest = hashlib.sha256(b"\0".join((sha256, *map(str.encode, more))))
    return _make_uuid7(
        round(time_s * 1000), int.from_bytes(digest.digest()) & ((1 << _RANDOM_BITS) - 1)
    )


def _parse_received_time_s(header: bytes) -> float | None:
    match = _RECEIVED.search(header)
    if match is None:
        return None
    try:
        return parsedate_to_datetime(match[1].rpartition(b";")[2].decode("ascii")).timestamp()
    except ValueError, OverflowError:
        return None


# The process has one generator, so that the ids of all its clients increase together.
request_ids = RequestIdGenerator()
