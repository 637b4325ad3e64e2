"""Envelopes on their way out: none leaves before what it rests on is durable, and those that may
are packed into frames of bounded size.
"""

from __future__ import annotations

import heapq

from mailraft.internal.v1 import raft_pb2
from mailraft.node.consensus.messages import NodeNumber

# One frame of a peer stream carries at most this much, or one larger envelope.
FRAME_BYTES_MAX = 2 * 1024 * 1024


class AwaitingFlush:
    """Envelopes of all groups, each with the write sequence that has to be on disk first."""

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, raft_pb2.Envelope]] = []  # (sequence, order, _)
        self._order = 0

    def put(self, envelope: raft_pb2.Envelope, until: int) -> None:
        self._order += 1
        heapq.heappush(self._heap, (until, self._order, envelope))

    def drop(self, group: int) -> None:
        """Forget those of a replica that is no more: what it would acknowledge may be gone."""
        self._heap = [each for each in self._heap if each[2].group != group]
        heapq.heapify(self._heap)

    def take(self, durable: int) -> list[raft_pb2.Envelope]:
        """Those that may leave, in the order in which they were put."""
        due: list[tuple[int, raft_pb2.Envelope]] = []
        while self._heap and self._heap[0][0] <= durable:
            _, order, envelope = heapq.heappop(self._heap)
            due.append((order, envelope))
        due.sort(key=lambda item: item[0])
        return [envelope for _, envelope in due]


def is_bulk(frame: raft_pb2.ExchangeRequest) -> bool:
    """Whether it carries appends, and so may wait behind bodies. Nothing else is in it."""
    return bool(frame.envelopes) and frame.envelopes[0].HasField("append_entries")


class Frames:
    """Envelopes packed into frames, in order, per peer: appends apart from what must never wait
    behind them, as heartbeats and votes. No frame holds both.

    Nothing relies on the order between the two: an acknowledgement is sent after what it
    acknowledges has arrived, TimeoutNow after its target has everything, and whoever gets a read
    index waits until it has applied that far.
    """

    def __init__(self) -> None:
        self.done: list[tuple[NodeNumber, raft_pb2.ExchangeRequest]] = []
        self._open: dict[tuple[NodeNumber, bool], tuple[raft_pb2.ExchangeRequest, int]] = {}

    def open(self, peer: NodeNumber) -> raft_pb2.ExchangeRequest:
        """A frame that holds no appends."""
        frame = self._open.get((peer, False))
        return frame[0] if frame is not None else self._begin(peer, bulk=False)

    def add(self, peer: NodeNumber, envelope: raft_pb2.Envelope) -> None:
        size_bytes = envelope.ByteSize()
        bulk = envelope.HasField("append_entries")
        frame, used_bytes = self._open.get((peer, bulk), (None, 0))
        if frame is None or used_bytes + size_bytes > FRAME_BYTES_MAX:
            frame, used_bytes = self._begin(peer, bulk=bulk), 0
        frame.envelopes.add().CopyFrom(envelope)  # append() would serialize and parse it
        self._open[peer, bulk] = (frame, used_bytes + size_bytes)

    def _begin(self, peer: NodeNumber, *, bulk: bool) -> raft_pb2.ExchangeRequest:
        frame = raft_pb2.ExchangeRequest()
        self.done.append((peer, frame))
        self._open[peer, bulk] = (frame, 0)
        return frame
