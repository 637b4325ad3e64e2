"""Repairs the lost bodies of those messages that a restore finds already in its target.

Messages are matched by their recorded hashes, which remain when a body is lost. Each replica
checks its own local bodies. Cold bodies are downloaded, and repaired through the shard's leader.
"""

from __future__ import annotations

from collections.abc import Sequence

import grpc

from mailraft.accounts.copy.policy import CopyResult
from mailraft.client import AsyncClient
from mailraft.cluster.backup.node_client import CONTENTS_S_MAX, BackupNodeClient
from mailraft.cluster.backup.pack_client import PackClient
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.cluster.backup.shard_map import find_shard
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.v1.message_pb2 import Message
from mailraft.wire import errors, tokens

# An empty request comes first, so that a hung node delays a restore only for this long.
PROBE_S_MAX = 15.0


class LostBodyRepair:
    """Checks and repairs the bodies of one account, and adds the failures to a result."""

    def __init__(
        self,
        client: AsyncClient,
        nodes: BackupNodeClient,
        source: BackupSnapshotSource,
        result: CopyResult,
    ) -> None:
        self._client = client
        self._nodes = nodes
        self._source = source
        self._result = result
        self._is_responding: dict[int, bool] = {}  # By node.
        self._has_bucket = True
        self._lost: set[int] = set()  # These are message numbers in the target.
        self._failed: set[int] = set()

    @property
    def repaired(self) -> int:
        """The number of messages whose bodies have been repaired."""
        return len(self._lost - self._failed)

    @property
    def _group(self) -> int:
        return find_shard(self._nodes.map, self._result.account_id)

    async def check(self, pairs: Sequence[tuple[Message, str]]) -> None:
        """Check the existing copies of messages, and repair them from their originals."""
        if not pairs:
            return
        originals = {tokens.parse_message_id(copy_id): each for each, copy_id in pairs}
        cold: dict[int, dict[int, pb.StoredPart]] = {}
        for node in self._nodes.list_replica_nodes(self._group, leader_first=True):
            if node not in self._is_responding:
                self._is_responding[node] = True
                await self._call(node, [])
            found = await self._call(node, list(originals)) or pb.RepairBodiesResponse()
            for part in found.lost:
                await self._repair_local(node, part, originals[part.message])
            for part in found.cold:
                cold.setdefault(part.message, {})[part.part] = part
        for number, parts in cold.items():
            if await self._is_cold_body_lost(number):
                await self._repair_cold(list(parts.values()), originals[number])

    async def _repair_local(self, node: int, part: pb.StoredPart, original: Message) -> None:
        self._lost.add(part.message)
        part.stored = self._read_part(original, part.part)
        response = await self._call(node, [part.message], [part])
        if response is None or any(each.part == part.part for each in response.lost):
            self._report_failure(part.message)

    async def _is_cold_body_lost(self, number: int) -> bool:
        if not self._has_bucket:
            return False
        try:
            await self._client.fetch_body(self._result.account_id, tokens.format_message_id(number))
        except errors.DataLossError:
            return True
        except errors.ColdStorageUnavailableError as error:
            self._has_bucket = False
            self._result.add_note(f"the cold bodies of existing messages were not checked: {error}")
        except errors.MessageNotFoundError:
            pass  # Its user has just expunged it.
        return False

    async def _repair_cold(self, parts: Sequence[pb.StoredPart], original: Message) -> None:
        for part in parts:
            self._lost.add(part.message)
            copies = {(part.index, part.ordinal): self._read_part(original, part.part)}
            if await PackClient(self._nodes).restore_bodies(self._group, copies):
                self._report_failure(part.message)

    def _read_part(self, original: Message, part: int) -> bytes:
        """Return a stored part of a message whose hash is correct, or else b""."""
        record = self._source.read_record(original)
        positions = self._source.snapshot.locate_parts(record)
        if part >= len(positions) or self._source.describe_damage(record):
            return b""
        return self._source.snapshot.shard.body(*positions[part]) or b""

    def _report_failure(self, number: int) -> None:
        if number not in self._failed:
            self._failed.add(number)
            self._result.damaged.append(
                f"{self._result.account_id}, message {tokens.format_message_id(number)}: its body "
                "is lost, and could not be repaired from this backup; try an earlier one with "
                "--backup and --keep-new"
            )

    async def _call(
        self, node: int, messages: Sequence[int], copies: Sequence[pb.StoredPart] = ()
    ) -> pb.RepairBodiesResponse | None:
        """Call RepairBodies on one node. After a failure, the node is noted and left out."""
        if not self._is_responding[node]:
            return None
        request = pb.RepairBodiesRequest(
            group=self._group, account_id=self._result.account_id, messages=messages, copies=copies
        )
        timeout_s = CONTENTS_S_MAX if messages else PROBE_S_MAX
        try:
            return await self._nodes.repair_bodies(node, request, timeout_s)
        except grpc.aio.AioRpcError as error:
            is_old = error.code() == grpc.StatusCode.UNIMPLEMENTED
            reason = "it needs an upgrade" if is_old else str(errors.from_rpc_error(error))
        self._is_responding[node] = False
        self._result.add_note(
            f"node {node} did not check the bodies of existing messages: {reason}"
        )
        return None
