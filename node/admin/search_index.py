"""SearchIndexService, with which operators and followers reach the search indexes of a node."""

from __future__ import annotations

from typing import Any

import grpc

from mailraft.internal.v1 import search_index_service_pb2 as pb
from mailraft.internal.v1 import search_index_service_pb2_grpc
from mailraft.node.common.interfaces import ClusterView, get_node_number, is_witness
from mailraft.node.peers.identity import check_caller, get_certificate_names
from mailraft.node.search_index.manager import SearchIndex
from mailraft.wire import errors

Context = grpc.aio.ServicerContext[Any, Any]


class SearchIndexService(search_index_service_pb2_grpc.SearchIndexServiceServicer):
    """Implements SearchIndexService of mailraft.internal.v1."""

    def __init__(self, index: SearchIndex, cluster: ClusterView) -> None:
        self._index, self._cluster = index, cluster

    async def ListSearchIndexes(  # noqa: N802  # the name of the RPC
        self, request: pb.ListSearchIndexesRequest, context: Context
    ) -> pb.ListSearchIndexesResponse:
        return pb.ListSearchIndexesResponse(
            indexes=[
                pb.SearchIndexStatus(
                    shard=each.shard,
                    state=each.state,
                    messages=each.messages,
                    indexed_messages=each.indexed_messages,
                    pending_accounts=each.pending_accounts,
                    size_bytes=each.size_bytes,
                    error=each.error,
                )
                for each in await self._index.read_status()
            ]
        )

    async def RebuildSearchIndexes(  # noqa: N802  # the name of the RPC
        self, request: pb.RebuildSearchIndexesRequest, context: Context
    ) -> pb.RebuildSearchIndexesResponse:
        if not request.shards:
            await errors.abort(
                context, errors.BadFieldError(fields={"shards": "must list at least one shard"})
            )
        return pb.RebuildSearchIndexesResponse(shards=await self._index.rebuild(request.shards))

    async def ReadIndexChunks(  # noqa: N802  # the name of the RPC
        self, request: pb.ReadIndexChunksRequest, context: Context
    ) -> pb.ReadIndexChunksResponse:
        if reason := check_caller(self._cluster, request, get_certificate_names(context)):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, reason)
        # The text goes only to a node that stores the same mail. This node's map may not list a new
        # replica yet, so that is no error.
        members = self._cluster.members(request.shard)
        replicas = (*members.voters, *members.learners) if members else ()
        if request.from_node not in {get_node_number(r) for r in replicas if not is_witness(r)}:
            return pb.ReadIndexChunksResponse()
        return pb.ReadIndexChunksResponse(accounts=await self._index.read_chunks(request))
