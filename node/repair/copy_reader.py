"""A helper process that reads a quarantined or kept store.

Run it with `python -m`.

RocksDB holds the GIL while it reads, and a failing disk can be slow or hang. A separate process
keeps this from blocking the node's other shards. The output is a sequence of frames on stdout, and
depends on the arguments:

- `DATABASE` lists the replicas in the store, in one SURVEYED frame.
- `DATABASE GROUP LAST_INDEX` sends one replica: APPLIED, PACK..., END, ENTRY..., DONE.

A FAILED frame can replace any frame, and ends the output.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from mailraft.internal.v1 import recovery_service_pb2, snapshot_pb2
from mailraft.node.common.interfaces import GroupId, LogCorruptError
from mailraft.node.consensus.messages import entry_to_wire
from mailraft.node.engine.errors import EngineError
from mailraft.node.engine.files.kept_store import KeptStore
from mailraft.node.engine.files.reach import Reach
from mailraft.node.engine.records import encode_configuration
from mailraft.node.runtime.snapshot_frames import end_to_wire, pack_to_wire

HEAD: Final = struct.Struct("<BI")  # The kind of the frame, and the length of its payload.
# The payloads are, in order: SurveyResponse, SnapshotOffer, SnapshotPack, SnapshotEnd, LogEntry,
# the number of lost bodies, and an error message.
SURVEYED, APPLIED, PACK, END, ENTRY, DONE, FAILED = range(7)

Write = Callable[[int, bytes], None]


def survey_of(group: GroupId, found: Reach) -> recovery_service_pb2.SurveyedReplica:
    """Convert the extent of a stopped or kept replica to its form in a Survey response."""
    return recovery_service_pb2.SurveyedReplica(
        group=group,
        replica_id=found.replica,
        stopped=True,
        amnesic=found.amnesic,
        configuration=encode_configuration(found.configuration),
        term=found.term,
        last_index=found.last_index,
        last_term=found.last_term,
        clock_ms=found.clock_ms,
        applied_index=found.applied_index,
        refilling=found.lost,
        set_aside=found.diverged,
        damage=found.damage,
    )


def survey(store: KeptStore, write: Write) -> None:
    """Write a SURVEYED frame that lists every replica in a store, including unreadable ones."""
    response = recovery_service_pb2.SurveyResponse()
    for group in store.groups():
        try:
            response.copies.append(survey_of(group, store.reach(group)))
        except (EngineError, LogCorruptError) as error:
            response.copies.add(group=group, stopped=True, damage=f"it cannot be read: {error}")
    write(SURVEYED, response.SerializeToString())


def send(store: KeptStore, group: GroupId, last_index: int, write: Write) -> None:
    """Write a replica's applied state, followed by its log entries up to `last_index`."""
    found, source = store.reach(group), store.source(group)
    applied = source.applied
    offer = snapshot_pb2.SnapshotOffer(
        group=group,
        term=found.term,
        index=applied.index,
        index_term=applied.term,
        digest=applied.digest,
        configuration=encode_configuration(found.configuration),
    )
    write(APPLIED, offer.SerializeToString())
    for pack in source.packs():
        write(PACK, pack_to_wire(pack).SerializeToString())
    write(END, end_to_wire(source).SerializeToString())
    for entry in store.entries(group, last_index):
        write(ENTRY, entry_to_wire(entry).SerializeToString())
    write(DONE, b"%d" % source.lost)


def main(arguments: Sequence[str]) -> None:
    out = sys.stdout.buffer

    def write(kind: int, data: bytes) -> None:
        out.write(HEAD.pack(kind, len(data)) + data)

    database, *which = arguments
    try:
        store = KeptStore(Path(database))
        if which:
            group, last_index = map(int, which)
            send(store, group, last_index, write)
        else:
            survey(store, write)
        store.close()
    except (EngineError, LogCorruptError) as error:
        write(FAILED, str(error).encode())
    out.flush()


if __name__ == "__main__":
    main(sys.argv[1:])
