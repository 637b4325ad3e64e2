"""Request ids: UUIDv7 (RFC 9562 section 5.7), which Python 3.11 cannot make by itself."""

from __future__ import annotations

import hashlib
import os
import re
import threading
import time
from email.utils import parsedate_to_datetime

from mailraft.wire import limits

_RANDOM_BITS = 74  # rand_a (12) and rand_b (62), one counter that starts anywhere
_RANDOM_BYTES = 10
# The first Received field, folded lines and all, within so much of a mail.
_RECEIVED = re.compile(rb"^Received:((?:[^\r\n]|\r?\n[ \t])*)", re.IGNORECASE | re.MULTILINE)
_HEADER_BYTES = 64 * 1024
# The store refuses ids that are older or newer; a clock may be a little off.
_TRIED_S = limits.REQUEST_ID_WINDOW_MS / 1000 - 3_600
_AHEAD_S = limits.REQUEST_ID_FUTURE_MS / 1000 - 60
_STEP_BYTES = 4  # how far the counter goes within a millisecond: below 2^32, so not to be guessed


class RequestIds:
    """Makes request ids that rise strictly within the process, also while its clock goes back.

    Usable from several threads.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._time_ms = 0
        self._counter = 0

    def next(self) -> bytes:
        """16 bytes, above all that were made before."""
        now_ms = time.time_ns() // 1_000_000
        with self._lock:
            if now_ms > self._time_ms:
                self._time_ms = now_ms
                self._counter = int.from_bytes(os.urandom(_RANDOM_BYTES)) >> 6
            else:  # RFC 9562 section 6.2, method 2
                self._counter += 1 + int.from_bytes(os.urandom(_STEP_BYTES))
                if self._counter >> _RANDOM_BITS:
                    self._time_ms += 1
                    self._counter = int.from_bytes(os.urandom(_STEP_BYTES))
            return _uuid7(self._time_ms, self._counter)


def _uuid7(time_ms: int, counter: int) -> bytes:
    high, low = counter >> 62, counter & ((1 << 62) - 1)
    return (time_ms << 80 | 7 << 76 | high << 64 | 2 << 62 | low).to_bytes(16)


def following_id(first: bytes, number: int) -> bytes:
    """The request id of the `number`-th command of a call; 0: the first one's own.

    The same whenever the call is repeated, and of the same time, so in the same window.
    """
    if not number:
        return first
    digest = hashlib.sha256(first + number.to_bytes(4)).digest()
    return _uuid7(int.from_bytes(first[:6]), int.from_bytes(digest) & ((1 << _RANDOM_BITS) - 1))


def id_of_mail(raw: bytes, *more: str) -> bytes:
    """The request id of a mail that a mail server brings: the same when it brings it again, not
    knowing whether the first time counted. more: what sets deliveries of one mail apart.

    Its time is that of the newest Received field, which mail servers keep while they try. A mail
    without one gets a new id each time.
    """
    return id_of_digest(hashlib.sha256(raw).digest(), _received_s(raw[:_HEADER_BYTES]), *more)


def id_of_digest(sha256: bytes, time_s: float | None, *more: str) -> bytes:
    """Return the request id of a message that has this hash and was received at this time.

    The result must never change between releases, because a retry can span an upgrade. It is a new
    id each time if the time is None or outside the window in which the store remembers requests.
    """
    now_s = time.time()
    if time_s is None or not now_s - _TRIED_S < time_s < now_s + _AHEAD_S:
        return request_ids.next()
    digest = hashlib.sha256(b"\0".join((sha256, *map(str.encode, more))))
    return _uuid7(round(time_s * 1000), int.from_bytes(digest.digest()) & ((1 << _RANDOM_BITS) - 1))


def _received_s(header: bytes) -> float | None:
    found = _RECEIVED.search(header)
    if found is None:
        return None
    try:
        return parsedate_to_datetime(found[1].rpartition(b";")[2].decode("ascii")).timestamp()
    except (ValueError, OverflowError):
        return None


# One for the process, so that the ids of all clients in it rise.
request_ids = RequestIds()
