"""Divides the times in a shard's archived log at the jumps of the nodes' clocks."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import command_pb2, raft_pb2

JUMP_MS = 3_600_000  # A shorter interval between two commands is normal in an idle shard.
REORDER_MS = 30_000  # A command may wait this long for its place in the log after it was dated.


@dataclass(slots=True)
class ClockRun:
    """A part of a log without a jump. It has no entries if only an archive position shows it."""

    first_ms: int
    last_ms: int
    first_index: int
    last_index: int
    rewind_ms: int = 0  # The time to which the shard's clock was rewound, or 0 if it was not.

    def extend(self, later: ClockRun) -> None:
        self.last_ms = later.last_ms
        self.last_index = later.last_index
        self.rewind_ms = self.rewind_ms or later.rewind_ms


def join_runs(runs: Iterable[ClockRun]) -> list[ClockRun]:
    """Return copies of consecutive runs, joined wherever no jump lies between them."""
    joined: list[ClockRun] = []
    for run in runs:
        if joined and -REORDER_MS <= run.first_ms - joined[-1].last_ms <= JUMP_MS:
            joined[-1].extend(run)
        else:
            joined.append(replace(run))
    return joined


def list_runs(shard: pb.ShardLog) -> list[ClockRun]:
    """Return the runs of one shard in one segment."""
    runs = []
    for entry in shard.entries:
        if entry.kind != raft_pb2.ENTRY_KIND_COMMAND:
            continue
        for command in command_pb2.CommandBatch.FromString(entry.payload).commands:
            if time_ms := command.time_ms:
                rewind_ms = time_ms if command.adjust_clock.rewind_from_ms > time_ms else 0
                runs.append(ClockRun(time_ms, time_ms, entry.index, entry.index, rewind_ms))
    # The position keeps an old time while the archiver has a backlog.
    if shard.time_ms > (runs[-1].last_ms if runs else 0):
        runs.append(ClockRun(shard.time_ms, shard.time_ms, shard.last_index + 1, shard.last_index))
    return join_runs(runs)
