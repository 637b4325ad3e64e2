"""The wire format of a framed stream, and the limits that both transports share.

A frame is a length of four bytes in network order, followed by that many bytes. The node that
connects sends serialized ExchangeRequest messages, of which the first is the Hello. The node that
accepts sends one HelloReply, and after that only acknowledgements. An empty frame is a keep-alive
in the first direction and an acknowledgement in the second.

An acknowledgement only shows that bytes still arrive. The receiver sends one when it reads
anything, unless it has sent one within ACK_INTERVAL_S, so neither end needs a frequent timer.
Frequent pings would wake idle nodes.
"""

from __future__ import annotations

import struct

from mailraft.wire.credentials import KEEPALIVE_TIMEOUT_MS

# A frame holds up to FRAME_BYTES_MAX plus one entry of maximum size. This limit leaves a margin.
PEER_MESSAGE_BYTES_MAX = 16 * 1024 * 1024
HELLO_S_MAX = 2.0
# The limit on a Hello and on its reply, so that an unknown sender cannot occupy much memory.
HELLO_BYTES_MAX = 4 * 1024
ACK_INTERVAL_S = 1.0
# Both ends count silence in ticks of this length, so that a pause of the local process counts as
# only one tick.
KEEPALIVE_TICK_S = KEEPALIVE_TIMEOUT_MS / 1000

_HEADER = struct.Struct("!I")
EMPTY_FRAME = _HEADER.pack(0)


class FrameTooLargeError(ValueError):
    """The header of a frame announces more bytes than are allowed."""


def encode_frame(payload: bytes) -> bytes:
    """Return the payload with its length in front."""
    return _HEADER.pack(len(payload)) + payload


class FrameDecoder:
    """Splits the bytes of a connection into frames of at most `bytes_max` bytes."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._buffer = bytearray()

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_frame(self) -> bytes | None:
        """Remove and return the payload of the next frame, or None if it is still incomplete.

        Raises FrameTooLargeError as soon as the header of an oversized frame has arrived.
        """
        buffer = self._buffer
        if len(buffer) < _HEADER.size:
            return None
        (size_bytes,) = _HEADER.unpack_from(buffer)
        if size_bytes > self.bytes_max:
            raise FrameTooLargeError(
                f"a frame of {size_bytes} bytes exceeds the limit of {self.bytes_max}"
            )
        end = _HEADER.size + size_bytes
        if len(buffer) < end:
            return None
        payload = bytes(memoryview(buffer)[_HEADER.size : end])
        del buffer[:end]
        return payload
