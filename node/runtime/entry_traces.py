"""Traces log entries as they are replicated to followers and written to their disks.

A leader lists the traced commands of an entry in the frame that carries the entry, and a follower
records spans for its work on that entry. No frame is inspected while nothing is traced. Consensus
is unaware of tracing, so a lost trace is not resent.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import GroupId
from mailraft.node.consensus.messages import Outcome, ProposalAppended
from mailraft.wire import tracing

# The limit on entries traced at a time, as leader and as follower. Beyond it the oldest are
# dropped.
ENTRIES_MAX = 1_024
# The limits on traces per entry, which may hold the commands of 256 callers, and per frame.
TRACES_PER_ENTRY_MAX = 8
TRACES_PER_FRAME_MAX = 512

_Key = tuple[GroupId, int]


@dataclass(slots=True)
class _FollowerTrace:
    parent: str
    received_s: float
    written_s: float = 0.0
    sequence: int = 0
    flushed: bool = False


class EntryTraces:
    """The traced log entries of one node. All times are on the node's monotonic clock."""

    def __init__(self, node: int) -> None:
        self._node = node
        self._proposed: dict[_Key, tuple[str, ...]] = {}  # By group and proposal token.
        self._appended: dict[_Key, tuple[str, ...]] = {}  # By group and log index.
        self._followed: dict[_Key, list[_FollowerTrace]] = {}

    # ---- on the leader ---------------------------------------------------------------------------

    def on_proposed(self, group: GroupId, token: int, traces: tuple[str, ...]) -> None:
        _put(self._proposed, (group, token), traces[:TRACES_PER_ENTRY_MAX])

    def attach(
        self, outcomes: Iterable[Outcome], messages: Iterable[tuple[int, raft_pb2.ExchangeRequest]]
    ) -> None:
        """Add the traceparents of traced entries to the outgoing frames that carry those
        entries.
        """
        if self._proposed:
            for outcome in outcomes:
                traces = self._proposed.pop((outcome.group, outcome.token), None)
                if traces is not None and isinstance(outcome, ProposalAppended):
                    _put(self._appended, (outcome.group, outcome.index), traces)
        if not self._appended:
            return
        for _, frame in messages:
            for envelope in frame.envelopes:
                for entry in envelope.append_entries.entries:
                    for trace in self._appended.get((envelope.group, entry.index), ()):
                        frame.traces.add(group=envelope.group, index=entry.index, traceparent=trace)

    # ---- on a follower ---------------------------------------------------------------------------

    def on_received(self, frame: raft_pb2.ExchangeRequest, now_s: float) -> None:
        if not tracing.is_enabled():
            return
        for trace in frame.traces[:TRACES_PER_FRAME_MAX]:
            followed = self._followed.get((trace.group, trace.index), [])
            # The leader may have resent the entry.
            is_duplicate = any(each.parent == trace.traceparent for each in followed)
            if not is_duplicate and len(followed) < TRACES_PER_ENTRY_MAX:
                followed.append(_FollowerTrace(trace.traceparent, now_s))
                _put(self._followed, (trace.group, trace.index), followed)

    def on_written(self, sequence: int, now_s: float) -> None:
        """Assign the number of this step's disk write to the traced entries received before it."""
        for each in self._iter_follower_traces():
            if not each.sequence:
                each.sequence, each.written_s = sequence, now_s

    def on_flushed(self, durable: int, now_s: float) -> None:
        for each in self._iter_follower_traces():
            if each.sequence and not each.flushed and each.sequence <= durable:
                each.flushed = True
                appended = self._record_span(each.parent, "follower append", each.received_s, now_s)
                self._record_span(appended, "follower flush", each.written_s, now_s)

    def on_applied(self, group: GroupId, index: int, start_s: float, now_s: float) -> None:
        """Record the follower's apply span for an entry, and stop tracing it on any replica."""
        self._appended.pop((group, index), None)
        for each in self._followed.pop((group, index), ()):
            self._record_span(each.parent, "follower apply", start_s, now_s)

    def __bool__(self) -> bool:
        """Return whether any entry is currently being traced."""
        return bool(self._proposed or self._appended or self._followed)

    def _record_span(self, parent: str, name: str, start_s: float, now_s: float) -> str:
        return tracing.record_finished_span(
            parent, name, start_s, now_s, now_s=now_s, attributes={"node": self._node}
        )

    def _iter_follower_traces(self) -> Iterable[_FollowerTrace]:
        return (each for entry in self._followed.values() for each in entry)


def _put[Value](entries: dict[_Key, Value], key: _Key, value: Value) -> None:
    entries[key] = value
    if len(entries) > ENTRIES_MAX:
        del entries[next(iter(entries))]
