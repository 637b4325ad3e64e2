"""Moves the restored messages that were cold in the backup to the new cluster's cold storage.

The new cluster regards all restored mail as new, and would keep it on its disks until it is old
enough. The restore therefore requests each move and waits for it, so that only about one pack per
shard is local at a time. An interrupted restore requests the moves again when it resumes.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from mailraft.cluster.backup.pack_client import PackClient
from mailraft.cluster.backup.restoring.account import AccountSnapshot
from mailraft.cluster.backup.shard_map import collect_origins, find_shard
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.internal.v1.record_pb2 import MessageRecord
from mailraft.node.admin.packs import MOVED_MESSAGES_MAX
from mailraft.node.mailstore.cold import rows
from mailraft.wire import errors, tokens

# The leader splits a request that exceeds its pack size, and the remainder would be a tiny pack.
# It may compress a body differently than the old cluster did, so a request leaves a margin.
_FILL_RATIO = 0.95
# A parent refuses moves until its split has finished, which takes at least a minute. For this long
# after a split, a move is repeated. Each attempt includes the retries of the client.
_SPLIT_S_MAX, _ATTEMPTS_MAX = 600.0, 20


class ColdMoveError(ClusterError):
    """Restored messages could not be moved to cold storage, so the disks might fill up."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "COLD_MOVE_FAILED"


@dataclass(slots=True)
class _PendingPack:
    messages: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    count: int = 0
    size_bytes: int = 0


class ColdMessageMover:
    """Collects formerly cold messages by their new shard, and moves them one pack at a time."""

    def __init__(self, client: PackClient, pack_bytes: int) -> None:
        self._client, self._bytes_max = client, pack_bytes * _FILL_RATIO
        self._pending = defaultdict[int, _PendingPack](_PendingPack)
        self._locks = defaultdict[int, asyncio.Lock](asyncio.Lock)
        self.moved = 0  # The number of bodies.

    async def add(
        self, group: int, snapshot: AccountSnapshot, pairs: Sequence[tuple[MessageRecord, str]]
    ) -> None:
        """Register restored messages, each with its id in the new shard. Raises ColdMoveError."""
        view = snapshot.shard.view
        for record, message_id in pairs:
            if rows.read_body(view, record.body.index, record.body.ordinal) is None:
                continue
            async with self._locks[group]:
                pending = self._pending[group]
                is_full = pending.size_bytes + record.stored_bytes > self._bytes_max
                if is_full or pending.count == MOVED_MESSAGES_MAX:
                    await self._move(group)
                    pending = self._pending[group]
                pending.messages[snapshot.account_id].append(tokens.parse_message_id(message_id))
                pending.count += 1
                pending.size_bytes += record.stored_bytes

    async def flush(self) -> None:
        """Move all registered messages. Raises ColdMoveError."""
        for group in list(self._pending):
            await self._move(group)

    async def _move(self, group: int) -> None:
        pending = self._pending.pop(group)
        if not pending.count:
            return
        for attempt in range(1, _ATTEMPTS_MAX + 1):
            try:
                await self._move_in_current_shards(pending.messages)
                break
            except errors.MailraftError as error:
                if attempt == _ATTEMPTS_MAX or not (error.retryable and self._has_recent_split()):
                    raise ColdMoveError(
                        f"cannot move restored messages to cold storage: {error}",
                        "run `mailraft cold check` and repeat the restore, or add --keep-local",
                    ) from error

    async def _move_in_current_shards(self, messages: Mapping[str, list[int]]) -> None:
        # The new cluster grows quickly, so a shard may have been split since they were registered.
        await self._client.nodes.refresh_map()
        by_shard = defaultdict[int, dict[str, list[int]]](dict)
        for name, numbers in messages.items():
            by_shard[find_shard(self._client.nodes.map, name)][name] = numbers
        for group, accounts in by_shard.items():
            moved = await self._client.move_messages(group, accounts)
            self.moved += moved

    def _has_recent_split(self) -> bool:
        origins = collect_origins(self._client.nodes.map).values()
        return any(abs(time.time() - each.split_time_ms / 1000) < _SPLIT_S_MAX for each in origins)
