"""A process of its own that reads a store which was set aside (`python -m` this module).

RocksDB holds the interpreter while it reads, and a disk that fails may take its time or worse: none
of that must hold the node, whose other shards go on. What is read goes to stdout, in frames.

    DATABASE                   lists the copies in it: SURVEYED
    DATABASE GROUP LAST_INDEX  sends one: APPLIED, PACK ..., END, ENTRY ..., DONE

FAILED comes instead of any frame, and is the last.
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

HEAD: Final = struct.Struct("<BI")  # what it is, and how many bytes follow
# SurveyResponse, SnapshotOffer, SnapshotPack, SnapshotEnd, LogEntry; a number; text.
SURVEYED, APPLIED, PACK, END, ENTRY, DONE, FAILED = range(7)

Write = Callable[[int, bytes], None]


def survey_of(group: GroupId, found: Reach) -> recovery_service_pb2.SurveyedReplica:
    """A replica as Survey answers it, of a store that runs or does not."""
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
    """One group that cannot be read hides no other."""
    response = recovery_service_pb2.SurveyResponse()
    for group in store.groups():
        try:
            response.copies.append(survey_of(group, store.reach(group)))
        except (EngineError, LogCorruptError) as error:
            response.copies.add(group=group, stopped=True, damage=f"it cannot be read: {error}")
    write(SURVEYED, response.SerializeToString())


def send(store: KeptStore, group: GroupId, last_index: int, write: Write) -> None:
    """All that was applied, and the log behind it."""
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
