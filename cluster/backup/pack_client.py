"""The client for the PackService of a cluster's shard leaders."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import grpc

from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.internal.v1 import pack_service_pb2 as pb
from mailraft.internal.v1.audit_service_pb2 import LostReference
from mailraft.internal.v1.pack_service_pb2_grpc import PackServiceStub
from mailraft.node.mailstore.cold.rows import Position
from mailraft.wire import errors

if TYPE_CHECKING:  # This class exists only in the type stubs.
    from mailraft.internal.v1.pack_service_pb2_grpc import PackServiceAsyncStub

# A check or a repair may read all packs of a shard.
SHARD_S_MAX = 12 * 3600.0
# A write may wait for the leader's other work in cold storage, and then for a slow bucket.
WRITE_S_MAX = 900.0


@dataclass(slots=True)
class ShardPacks:
    """The result of checking the packs of one shard."""

    packs: int = 0
    read_packs: int = 0
    lost: list[pb.LostPack] = field(default_factory=list)
    # The first messages in those packs, if they were asked for.
    references: list[LostReference] = field(default_factory=list)


class PackClient:
    """Calls the current leader of a shard. Every method may raise MailraftError."""

    def __init__(self, nodes: BackupNodeClient) -> None:
        self.nodes = nodes

    async def check(
        self, group: int, *, read: bool = False, list_messages: bool = False
    ) -> ShardPacks:
        """Find the lost packs of a shard. With `read`, every cold body is verified."""
        request = pb.CheckPacksRequest(group=group, read=read, list_messages=list_messages)

        async def send(node: int) -> ShardPacks:
            result = ShardPacks()
            try:
                async for response in self._get_stub(node).CheckPacks(request, timeout=SHARD_S_MAX):
                    if response.HasField("totals"):
                        result.packs = response.totals.packs
                        result.read_packs = response.totals.read_packs
                        return result
                    if response.HasField("reference"):
                        result.references.append(response.reference)
                    else:
                        result.lost.append(response.lost)
            except grpc.aio.AioRpcError as error:
                if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                    return ShardPacks()  # A node before 0.5.0 has no cold bodies.
                raise
            raise errors.UnavailableError(f"node {node} ended the check of shard {group} early")

        return await self.nodes.call_with_retries(group, send)

    async def salvage(self, group: int) -> int:
        """Recall what the bucket still has of the lost packs that `check` has just found."""
        request = pb.SalvagePacksRequest(group=group)
        response: pb.SalvagePacksResponse = await self.nodes.call_with_retries(
            group, lambda node: self._get_stub(node).SalvagePacks(request, timeout=SHARD_S_MAX)
        )
        return response.bodies

    async def restore_bodies(self, group: int, copies: Mapping[Position, bytes]) -> set[Position]:
        """Store copies of cold bodies on all replicas, and return those that were rejected."""
        request = pb.RestoreBodiesRequest(group=group)
        for (index, ordinal), stored in copies.items():
            request.bodies.add(index=index, ordinal=ordinal, stored=stored)
        response: pb.RestoreBodiesResponse = await self.nodes.call_with_retries(
            group, lambda node: self._get_stub(node).RestoreBodies(request, timeout=WRITE_S_MAX)
        )
        return {(each.index, each.ordinal) for each in response.rejected}

    async def move_messages(self, group: int, messages: Mapping[str, Sequence[int]]) -> int:
        """Move the bodies of messages, by account and number, and return how many were local."""
        request = pb.MoveMessagesRequest(group=group)
        for account_id, numbers in messages.items():
            request.accounts.add(account_id=account_id, messages=numbers)
        response: pb.MoveMessagesResponse = await self.nodes.call_with_retries(
            group, lambda node: self._get_stub(node).MoveMessages(request, timeout=WRITE_S_MAX)
        )
        return response.bodies

    async def drop_unknown(self, group: int, *, dry_run: bool) -> int:
        """Delete the packs of which a shard has no record, and return their number."""
        request = pb.DropUnknownPacksRequest(group=group, validate_only=dry_run)
        response: pb.DropUnknownPacksResponse = await self.nodes.call_with_retries(
            group, lambda node: self._get_stub(node).DropUnknownPacks(request, timeout=SHARD_S_MAX)
        )
        return response.packs

    async def detach(self, group: int, *, dry_run: bool) -> None:
        """Make a shard recall its bodies, and then forget its packs without deleting them."""
        request = pb.DetachPacksRequest(group=group, validate_only=dry_run)
        await self.nodes.call_with_retries(
            group, lambda node: self._get_stub(node).DetachPacks(request, timeout=WRITE_S_MAX)
        )

    async def claim(self, group: int, *, dry_run: bool) -> int:
        """Remove the claims of other clusters on a shard's packs, and return their number."""
        request = pb.ClaimPacksRequest(group=group, validate_only=dry_run)
        response: pb.ClaimPacksResponse = await self.nodes.call_with_retries(
            group, lambda node: self._get_stub(node).ClaimPacks(request, timeout=WRITE_S_MAX)
        )
        return response.other_claims

    def _get_stub(self, node: int) -> PackServiceAsyncStub:
        return PackServiceStub(self.nodes.get_channel(node))
