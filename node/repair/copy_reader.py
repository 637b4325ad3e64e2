"""A helper process that reads a quarantined or kept store.

Run it with `python -m`.

RocksDB holds the GIL while it reads, and a failing disk can be slow or hang. A separate process
keeps this from blocking the node's other shards. The output is a sequence of frames on stdout, and
depends on the arguments:

- `DATABASE` lists the replicas in the store, in one SURVEYED frame.
- `DATABASE GROUP LAST_INDEX` sends one replica: APPLIED, PACK..., END, ENTRY..., DONE.
- `DATABASE GROUP bodies INDEX-ORDINAL...` searches for bodies, and sends one FOUND frame.
- `DATABASE GROUP mail` lists the accounts and the messages of one replica: MAIL..., DONE.

A FAILED frame can replace any frame, and ends the output.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from mailraft.internal.v1 import recovery_service_pb2, repair_pb2, snapshot_pb2
from mailraft.node.common.interfaces import GroupId, LogCorruptError
from mailraft.node.consensus.messages import entry_to_wire
from mailraft.node.engine.errors import CorruptionError, EngineError, ReadFailedError
from mailraft.node.engine.files.extent import ReplicaExtent
from mailraft.node.engine.files.kept_store import KeptStore, search_blob_files
from mailraft.node.engine.records import encode_configuration
from mailraft.node.runtime.snapshot_frames import end_to_wire, pack_to_wire

HEAD: Final = struct.Struct("<BI")  # The kind of the frame, and the length of its payload.
# The payloads are, in order: SurveyResponse, SnapshotOffer, SnapshotPack, SnapshotEnd, LogEntry,
# the number of lost bodies, an error message, ReadBodiesResponse and ListCopiedMailResponse.
SURVEYED, APPLIED, PACK, END, ENTRY, DONE, FAILED, FOUND, MAIL = range(9)
MAIL_ARGUMENT: Final = "mail"
SETTINGS_ARGUMENT: Final = "settings"
BODIES_ARGUMENT: Final = "bodies"
FOUND_BYTES_MAX: Final = 2 * 1024 * 1024
# A large store that does not open is searched only in part. It is kept if a body stays missing.
BLOB_SEARCH_S_MAX: Final = 12.0

FrameWriter = Callable[[int, bytes], None]


def to_surveyed_replica(
    group: GroupId, extent: ReplicaExtent
) -> recovery_service_pb2.SurveyedReplica:
    """Convert the extent of a stopped or kept replica to its form in a Survey response."""
    return recovery_service_pb2.SurveyedReplica(
        group=group,
        replica_id=extent.replica,
        stopped=True,
        amnesic=extent.rejoining,
        configuration=encode_configuration(extent.configuration),
        term=extent.term,
        last_index=extent.last_index,
        last_term=extent.last_term,
        clock_ms=extent.clock_ms,
        applied_index=extent.applied_index,
        refilling=extent.lost,
        set_aside=extent.diverged,
        damage=extent.damage,
    )


def survey(store: KeptStore, write: FrameWriter) -> None:
    """Write a SURVEYED frame that lists every replica in a store, including unreadable ones."""
    response = recovery_service_pb2.SurveyResponse()
    for group in store.groups():
        try:
            response.copies.append(to_surveyed_replica(group, store.measure_extent(group)))
        except (EngineError, LogCorruptError) as error:
            response.copies.add(group=group, stopped=True, damage=f"it cannot be read: {error}")
    write(SURVEYED, response.SerializeToString())


def send(store: KeptStore, group: GroupId, last_index: int, write: FrameWriter) -> None:
    """Write a replica's applied state, followed by its log entries up to `last_index`."""
    extent, source = store.measure_extent(group), store.source(group)
    applied = source.applied
    offer = snapshot_pb2.SnapshotOffer(
        group=group,
        term=extent.term,
        index=applied.index,
        index_term=applied.term,
        digest=applied.digest,
        configuration=encode_configuration(extent.configuration),
    )
    write(APPLIED, offer.SerializeToString())
    for pack in source.packs():
        write(PACK, pack_to_wire(pack).SerializeToString())
    write(END, end_to_wire(source).SerializeToString())
    for entry in store.entries(group, last_index):
        write(ENTRY, entry_to_wire(entry).SerializeToString())
    write(DONE, b"%d" % source.lost)


def list_mail(
    store: KeptStore, group: GroupId, write: FrameWriter, *, with_settings: bool = False
) -> None:
    """Write the accounts and the messages that a replica has after all entries of its log."""
    # A node must start on a Python without SQLite, which these modules need.
    from mailraft.node.repair import copied_mail  # noqa: PLC0415
    from mailraft.node.repair.replayed_replica import ReplayedReplica  # noqa: PLC0415

    with closing(ReplayedReplica(store, group)) as replica:
        for response in copied_mail.list_mail(replica, with_settings=with_settings):
            write(MAIL, response.SerializeToString())
        if replica.damage:
            write(FAILED, replica.damage.encode())
        else:
            write(DONE, b"0")


def find(database: Path, group: GroupId, names: Sequence[str], write: FrameWriter) -> None:
    """Write a FOUND frame with the intact bodies among the first positions that fit in it."""
    positions = [(int(index), int(ordinal)) for index, ordinal in (n.split("-") for n in names)]
    response = repair_pb2.ReadBodiesResponse()
    # A disk that fails reads may work again, so the remaining positions stay unsearched.
    with suppress(ReadFailedError, OSError):
        try:
            _find_in_store(database, group, positions, response)
        except ReadFailedError:
            raise
        except CorruptionError:
            _find_in_blob_files(database, group, positions[response.searched :], response)
    write(FOUND, response.SerializeToString())


def _find_in_store(
    database: Path,
    group: GroupId,
    positions: Sequence[tuple[int, int]],
    response: repair_pb2.ReadBodiesResponse,
) -> None:
    with closing(KeptStore(database)) as store:
        for position in positions:
            if response.ByteSize() < FOUND_BYTES_MAX:
                response.copies.extend(filter(None, [store.find_body(group, *position)]))
                response.searched += 1


def _find_in_blob_files(
    database: Path,
    group: GroupId,
    positions: Sequence[tuple[int, int]],
    response: repair_pb2.ReadBodiesResponse,
) -> None:
    for found in search_blob_files(database, group, set(positions), BLOB_SEARCH_S_MAX):
        response.copies.append(found)
        if response.ByteSize() >= FOUND_BYTES_MAX:
            return
    response.searched += len(positions)


def run(database: Path, arguments: Sequence[str], write: FrameWriter) -> None:
    """Write the frames that the arguments after the database select."""
    try:
        if BODIES_ARGUMENT in arguments:
            find(database, int(arguments[0]), arguments[2:], write)
            return
        with closing(KeptStore(database)) as store:
            if MAIL_ARGUMENT in arguments:
                with_settings = SETTINGS_ARGUMENT in arguments
                list_mail(store, int(arguments[0]), write, with_settings=with_settings)
            elif arguments:
                group, last_index = map(int, arguments)
                send(store, group, last_index, write)
            else:
                survey(store, write)
    except (EngineError, LogCorruptError) as error:
        write(FAILED, str(error).encode())


def main(arguments: Sequence[str]) -> None:
    out = sys.stdout.buffer

    def write(kind: int, data: bytes) -> None:
        out.write(HEAD.pack(kind, len(data)) + data)

    run(Path(arguments[0]), arguments[1:], write)
    out.flush()


if __name__ == "__main__":
    main(sys.argv[1:])
