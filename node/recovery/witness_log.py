"""Continues the log of a recovered replica with the entries that only a witness still has.

A leader and a witness form a majority, so the witness may hold acknowledged writes that the
surviving full replica never received. Two logs that have the same term at an index are equal up to
that index (Raft section 5.3), which makes it safe to join them there.

If the logs cannot be joined, a forced recovery stops until the operator accepts the loss. It also
stops if the witness's log is damaged, wherever its readable part ends, because the entries after
the damage may have been acknowledged.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

import grpc

from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1 import recovery_service_pb2_grpc
from mailraft.node.common.interfaces import ClusterView, Entry, GroupId, get_node_number, is_witness
from mailraft.node.consensus.messages import entries_from_wire, entry_to_wire
from mailraft.node.engine.store import NodeStore
from mailraft.wire import errors
from mailraft.wire.credentials import AnyCredentials, open_channel

STEP_BYTES = 256 * 1024
# The entries are held in memory, because the recovery is one atomic write.
TAIL_BYTES_MAX = 2 * 1024**3
READ_S_MAX = 600.0

WitnessLogSource = Callable[[pb.ReadWitnessLogRequest], AsyncIterator[pb.ReadWitnessLogResponse]]


@dataclass(frozen=True, slots=True)
class WitnessTail:
    """The entries of a witness after `after_index`, whose entry has the term `after_term`."""

    after_index: int
    after_term: int
    entries: tuple[Entry, ...]

    def check_continues(self, group: GroupId, own_term: int | None) -> None:
        """Raise DataLossError unless `own_term`, the full replica's term at that index, matches."""
        if own_term != self.after_term:
            raise errors.DataLossError(
                f"the witness's log of shard {group} does not continue this copy at index "
                f"{self.after_index}, and nothing has changed"
            )


def get_term(store: NodeStore, group: GroupId, index: int) -> int | None:
    """Return the term at an index of a stored log or at its base, or None if it is outside."""
    base = store.load(group).base
    return base.term if index == base.index else store.log(group).term(index)


async def read_local_log(
    store: NodeStore, request: pb.ReadWitnessLogRequest
) -> AsyncIterator[pb.ReadWitnessLogResponse]:
    """Yield the responses to ReadWitnessLog. Raises MailraftError or LogCorruptError."""
    group, span = request.group, request.span
    if not is_witness(span.replica_id) or (group, span.replica_id) not in store.groups():
        raise errors.ReplicaNotFoundError(f"this node has no such witness of shard {group}")
    index, after_term = span.after_index, get_term(store, group, span.after_index)
    while index < span.last_index:
        # No leader should exist, but the log must be the same in every step if one does.
        is_unchanged = (group, span.replica_id) in store.groups() and (
            store.log_range(group)[1] == span.last_index
            and store.log(group).term(span.last_index) == span.last_term
        )
        if after_term is None or not is_unchanged or store.log_range(group)[0] > index:
            raise errors.JobConflictError(f"the witness's log of shard {group} has changed")
        entries = store.log(group).entries(index + 1, span.last_index, STEP_BYTES)
        index = entries[-1].index
        yield pb.ReadWitnessLogResponse(after_term=after_term, entries=map(entry_to_wire, entries))
        await asyncio.sleep(0)


def connect_to_witnesses(view: ClusterView, credentials: AnyCredentials) -> WitnessLogSource:
    """Return a function that calls ReadWitnessLog on the node of the requested witness."""

    async def read(request: pb.ReadWitnessLogRequest) -> AsyncIterator[pb.ReadWitnessLogResponse]:
        node = get_node_number(request.span.replica_id)
        peer = next((each for each in view.peers() if each.node == node), None)
        if peer is None:
            raise errors.NodeNotFoundError(f"there is no node {node}")
        async with open_channel(peer.address, credentials) as channel:
            stub = recovery_service_pb2_grpc.RecoveryServiceStub(channel)
            try:
                async for response in stub.ReadWitnessLog(request, timeout=READ_S_MAX):
                    yield response
            except grpc.aio.AioRpcError as error:
                raise errors.DataLossError(
                    f"the log of shard {request.group} cannot be read from the witness on "
                    f"{peer.name}, and nothing has changed: {error.details()}"
                ) from None

    return read


async def fetch_tail(source: WitnessLogSource, request: pb.ReadWitnessLogRequest) -> WitnessTail:
    """Fetch the whole span of a witness's log. Raises MailraftError or DamagedEntryError."""
    span, after_term, size_bytes = request.span, 0, 0
    entries: list[Entry] = []
    async for response in source(request):
        after_term, size_bytes = response.after_term, size_bytes + response.ByteSize()
        entries += entries_from_wire(response.entries)
        if size_bytes > TAIL_BYTES_MAX:
            raise errors.DataLossError(
                f"the witness has more than {TAIL_BYTES_MAX >> 20} MiB of entries of shard "
                f"{request.group} that this copy lacks, and nothing has changed"
            )
    indexes = [each.index for each in entries]
    if not entries or indexes != list(range(span.after_index + 1, span.last_index + 1)):
        raise errors.DataLossError(
            f"the witness sent an incomplete log of shard {request.group}, and nothing has changed"
        )
    return WitnessTail(span.after_index, after_term, tuple(entries))
