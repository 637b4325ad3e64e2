"""RestoreService, through which `mailraft restore cluster` records its progress."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc

from mailraft.cluster.control.meta import state
from mailraft.cluster.control.metagroup import MetaGroup
from mailraft.internal.v1 import meta_pb2, restore_service_pb2_grpc
from mailraft.internal.v1 import restore_service_pb2 as pb
from mailraft.wire import errors

DEADLINE_S = 5.0

Context = grpc.aio.ServicerContext[Any, Any]


class RestoreService(restore_service_pb2_grpc.RestoreServiceServicer):
    """Reads and changes the record of a restore in the meta group (see meta/restores.py)."""

    def __init__(self, meta: MetaGroup, *, now_s: Callable[[], float]) -> None:
        self._meta = meta
        self._now_s = now_s

    def add_to_server(self, server: grpc.aio.Server) -> None:
        restore_service_pb2_grpc.add_RestoreServiceServicer_to_server(self, server)

    async def GetRestore(
        self, request: pb.GetRestoreRequest, context: Context
    ) -> pb.GetRestoreResponse:
        view = await self._meta.read(deadline_s=self._now_s() + DEADLINE_S)
        head = state.read_head(view)
        if head is None:
            raise errors.NoLeaderError("the cluster is not bootstrapped yet")
        return pb.GetRestoreResponse(
            map=state.build_cluster_map(view),
            installed_fingerprint=head.installed_fingerprint,
            web_documents=head.web_documents,
        )

    async def ChangeRestore(
        self, request: pb.ChangeRestoreRequest, context: Context
    ) -> pb.ChangeRestoreResponse:
        # A command without a known step would stop every replica of the meta group.
        if request.step.WhichOneof("step") is None:
            raise errors.BadFieldError(fields={"step": "is required"})
        command = meta_pb2.MetaCommand(change_restore=request.step, if_epoch=request.if_epoch)
        reply = await self._meta.propose(command, deadline_s=self._now_s() + DEADLINE_S)
        return pb.ChangeRestoreResponse(epoch=reply.epoch)
