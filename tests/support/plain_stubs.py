"""Access a cluster through the generated gRPC stubs only, without mailraft's client.

Shard leadership can change at any time. A call that must reach the leader is therefore given as a
function of one process's stubs, so that it can be retried on another node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Literal, Self

import grpc
from google.protobuf import any_pb2
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2

from mailraft.cluster.local.cluster import LocalCluster
from mailraft.v1 import (
    account_pb2_grpc,
    batch_pb2_grpc,
    blob_pb2_grpc,
    mailbox_pb2_grpc,
    message_service_pb2_grpc,
)
from mailraft.wire.credentials import open_channel

Via = Literal["router", "leader"]
CALL_DEADLINE_S = 20.0
STATUS_KEY = "grpc-status-details-bin"
# The number of attempts for a call that must reach the leader, and the pause between them.
ATTEMPTS_MAX = 40
RETRY_PAUSE_S = 0.25
_NOT_LEADER_REASONS = ("NOT_LEADER", "NO_LEADER")


class ProcessStubs:
    """The gRPC service stubs for one process of the cluster."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        self.accounts = account_pb2_grpc.AccountServiceStub(channel)
        self.mailboxes = mailbox_pb2_grpc.MailboxServiceStub(channel)
        self.messages = message_service_pb2_grpc.MessageServiceStub(channel)
        self.blobs = blob_pb2_grpc.BlobServiceStub(channel)
        self.batches = batch_pb2_grpc.BatchServiceStub(channel)


@dataclass(frozen=True, slots=True)
class RpcRejection:
    """The decoded error status of a rejected call."""

    code: str  # the gRPC status code name, such as NOT_FOUND
    domain: str  # from ErrorInfo; empty, like `reason`, if the status has none
    reason: str
    message: str
    details: Sequence[any_pb2.Any]

    def detail[Detail: Message](self, kind: type[Detail]) -> Detail:
        """Return the only error detail of the given type."""
        (found,) = [each for each in self.details if each.TypeName() == kind.DESCRIPTOR.full_name]
        return kind.FromString(found.value)

    @property
    def fields(self) -> list[str]:
        """The paths of the invalid fields of a BAD_FIELD error."""
        bad = self.detail(error_details_pb2.BadRequest)
        return [violation.field for violation in bad.field_violations]


def decode_status(status: status_pb2.Status) -> RpcRejection:
    """Decode a google.rpc.Status."""
    code = next(each for each in grpc.StatusCode if each.value[0] == status.code)
    infos = [
        error_details_pb2.ErrorInfo.FromString(each.value)
        for each in status.details
        if each.TypeName() == error_details_pb2.ErrorInfo.DESCRIPTOR.full_name
    ]
    assert len(infos) <= 1
    info = infos[0] if infos else error_details_pb2.ErrorInfo()
    return RpcRejection(code.name, info.domain, info.reason, status.message, status.details)


def decode_rpc_error(error: grpc.aio.AioRpcError) -> RpcRejection:
    """Decode a failed call, checking that its code matches the attached google.rpc.Status."""
    untyped: Any = error  # the type stubs do not declare metadata as iterable
    statuses = [value for key, value in untyped.trailing_metadata() or () if key == STATUS_KEY]
    if not statuses:
        return RpcRejection(error.code().name, "", "", error.details() or "", ())
    (serialized,) = statuses
    refusal = decode_status(status_pb2.Status.FromString(serialized))
    assert refusal.code == error.code().name
    return refusal


class ClusterStubs:
    """An async context manager that holds stubs for the router and every node of a cluster."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self.router = self._open(cluster.router_address)
        self.nodes = {node: self._open(cluster.address_of(node)) for node in cluster.nodes}

    def _open(self, address: str) -> ProcessStubs:
        return ProcessStubs(open_channel(address, self._cluster.credentials("client")))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        all_stubs = (self.router, *self.nodes.values())
        await asyncio.gather(*(stubs.channel.close(None) for stubs in all_stubs))

    async def send[Reply](
        self, via: Via, shard: int, call: Callable[[ProcessStubs], Awaitable[Reply]]
    ) -> Reply:
        """Send a call to the router or to the shard's leader, and return the response.

        Raise AioRpcError if the call fails.
        """
        if via == "router":
            return await call(self.router)
        for _ in range(ATTEMPTS_MAX):
            leader = await self._cluster.leader_of(shard)
            if leader is not None:
                try:
                    return await call(self.nodes[leader])
                except grpc.aio.AioRpcError as error:
                    if decode_rpc_error(error).reason not in _NOT_LEADER_REASONS:
                        raise
            await asyncio.sleep(RETRY_PAUSE_S)
        raise AssertionError(
            f"shard {shard} had no leader for {ATTEMPTS_MAX * RETRY_PAUSE_S:.0f} s"
        )

    async def expect_rejection(
        self, via: Via, shard: int, call: Callable[[ProcessStubs], Awaitable[object]]
    ) -> RpcRejection:
        """Send a call that must be rejected, and return its decoded error."""
        try:
            reply = await self.send(via, shard, call)
        except grpc.aio.AioRpcError as error:
            return decode_rpc_error(error)
        raise AssertionError(f"the call succeeded but should have been rejected: {reply}")
