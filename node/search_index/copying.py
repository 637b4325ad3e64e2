"""Lets a follower copy the texts that its leader has indexed, instead of parsing the same mail.

A copied text is used only for a message that has the same number and hash on the follower. The
follower parses whatever the leader cannot supply, so copying affects only the cost of its index.

Copying costs about a sixth as much as parsing. A follower does not wait for a leader that is
unreachable, older, further behind or not indexing, or while the account is being searched.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence

import grpc
import zstandard

from mailraft.internal.v1 import record_pb2, search_index_service_pb2_grpc
from mailraft.internal.v1 import search_index_service_pb2 as pb
from mailraft.node.common.interfaces import ClusterView, GroupId, Peer, get_node_number
from mailraft.node.replica.shard import Replica
from mailraft.node.search_index import database
from mailraft.node.search_index.chunks import Chunk, StoredText, compute_fingerprint
from mailraft.node.search_index.database import IndexReader
from mailraft.node.search_index.indexer import BodiesPendingError, TextReader
from mailraft.wire.channels import ChannelCache

log = logging.getLogger(__name__)

# One response holds about this many full chunks for one account, and for all of them.
ACCOUNT_CHUNKS, RESPONSE_CHUNKS = 12, 32
# A response ends when it reaches this size, and a chunk of this size is not sent.
RESPONSE_BYTES = 1024 * 1024
TIMEOUT_S = 3.0
RETRY_S = 30.0  # A node that did not respond is not asked again for this long.
_FILL_MIN = 0.05  # Even an empty chunk counts as this much of a full one.


def read_chunks(
    positions: Sequence[pb.IndexPosition], queued: Collection[bytes], db: IndexReader
) -> list[pb.AccountChunks]:
    """Return the leader's results for the first positions. It will update the accounts `queued`."""
    results: list[pb.AccountChunks] = []
    fill, size_bytes = 0.0, 0
    for position in positions:
        if fill >= RESPONSE_CHUNKS or size_bytes >= RESPONSE_BYTES:
            break
        indexed, number = db.read_account(position.prefix), position.number
        row, end = (indexed.row, indexed.indexed_end) if indexed else (0, 0)
        # A leader that is behind the follower may be rebuilding its index, which can take hours.
        result = pb.AccountChunks(row=row, is_queued=number == end and position.prefix in queued)
        results.append(result)
        fill_max = fill + ACCOUNT_CHUNKS
        while number < end and fill < fill_max and size_bytes < RESPONSE_BYTES:
            chunk = db.read_chunk(row, number)
            _, directory, frames = chunk.to_row()
            chunk_bytes = len(directory) + sum(map(len, frames))
            number, size_bytes = chunk.end, size_bytes + chunk_bytes
            fill += max(_FILL_MIN, chunk.measure_fill())
            if chunk_bytes < RESPONSE_BYTES:
                result.chunks.add(directory=directory, frames=frames)
    return results


class LeaderIndexClient:
    """Requests chunks from the leaders of this node's replicas."""

    def __init__(self, cluster: ClusterView, channels: ChannelCache) -> None:
        self._cluster, self._channels = cluster, channels
        self._retry_at_s: dict[int, float] = {}

    def find_leader(self, replica: Replica) -> Peer | None:
        """Return the node from which a replica can copy, if there is one."""
        node = get_node_number(replica.leadership.leader)
        if node == self._cluster.node or time.monotonic() < self._retry_at_s.get(node, 0.0):
            return None
        return next((each for each in self._cluster.peers() if each.node == node), None)

    async def request(
        self, leader: Peer, group: GroupId, positions: Sequence[pb.IndexPosition]
    ) -> Sequence[pb.AccountChunks]:
        """Return the results for the first positions, or none if the leader cannot supply any."""
        request = pb.ReadIndexChunksRequest(
            cluster_id=self._cluster.cluster_id,
            from_node=self._cluster.node,
            to_node=leader.node,
            shard=group,
            version=database.compute_version(),
            accounts=positions,
        )
        channel = self._channels.connect(leader.address, leader.node)
        stub = search_index_service_pb2_grpc.SearchIndexServiceStub(channel)
        try:
            response = await stub.ReadIndexChunks(request, timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            log.debug("cannot copy from the index of node %d: %s", leader.node, error.details())
            self._retry_at_s[leader.node] = time.monotonic() + RETRY_S
            return ()
        return list(response.accounts)


class CopiedTexts:
    """Supplies one update of an account with the leader's texts, and uses `extract` for gaps."""

    def __init__(
        self,
        copy: pb.AccountChunks,
        extract: TextReader,
        decompressor: zstandard.ZstdDecompressor,
    ) -> None:
        self._chunks = (
            Chunk(copy.row, each.directory, each.frames, decompressor) for each in copy.chunks
        )
        self._extract, self._end = extract, 0
        self._texts: dict[int, StoredText] = {}

    def read_text(self, record: record_pb2.MessageRecord) -> StoredText | None:
        """Implement indexer.TextReader for messages in ascending order."""
        number = record.message
        while number >= self._end:
            chunk = next(self._chunks, None)
            if chunk is None:
                raise BodiesPendingError
            self._texts = dict(zip(chunk.numbers, chunk.read_texts(), strict=True))
            self._end = chunk.end
        text = self._texts.get(number)
        if text is not None and text.fingerprint == compute_fingerprint(record.sha256):
            return text
        return self._extract(record)
