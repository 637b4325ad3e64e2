"""Pauses a replica's catch-up from the log while its bodies would fill the disk.

A log that was never compacted holds a whole shard, so a new replica may need no snapshot. An append
that does not fit is dropped like a lost message, and the leader repeats it. Only appends that begin
with a committed entry are dropped, so a follower that is up to date keeps replicating.
"""

from __future__ import annotations

from collections.abc import Iterable

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import GroupId
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.messages import Event, FrameReceived
from mailraft.node.runtime.copy_space import CopySpace, CopySpaceError


def drop_appends_without_space(events: Iterable[Event], host: RaftHost, space: CopySpace) -> None:
    """Remove the appends that do not fit on the disk from the frames for one Raft step."""
    admitted_bytes = 0
    for event in events:
        if not isinstance(event, FrameReceived):
            continue
        dropped = []
        for position, envelope in enumerate(event.frame.envelopes):
            size_bytes = _measure_catch_up(host, envelope)
            if not size_bytes:
                continue
            progress = space.get_progress(envelope.group)
            try:
                space.admit(
                    envelope.group,
                    size_bytes,
                    received_bytes=progress.received_bytes if progress else 0,
                    # Each body is written to the write-ahead log, and later to a blob file.
                    unwritten_bytes=2 * admitted_bytes + size_bytes,
                    may_use_reserve=is_voting(host, envelope.group),
                )
            except CopySpaceError:
                dropped.append(position)
            else:
                admitted_bytes += size_bytes
        for position in reversed(dropped):
            del event.frame.envelopes[position]


def is_voting(host: RaftHost, group: GroupId) -> bool:
    """Return whether the local replica of a group is a voter that is not being rebuilt."""
    position = host.position(group, 0)
    return position is not None and position.replica in position.voters and not position.rejoining


def _measure_catch_up(host: RaftHost, envelope: raft_pb2.Envelope) -> int:
    """Return the size of an append's new bodies if its first entry is committed, or else 0."""
    append = envelope.append_entries
    if append.commit_index <= append.prev_log_index:
        return 0
    # After a timeout, a leader sends entries again that the follower has and will not write.
    _, last_index = host.log_end(envelope.group)
    new_entries = (each for each in append.entries if each.index > last_index)
    return sum(len(body) for entry in new_entries for body in entry.bodies)
