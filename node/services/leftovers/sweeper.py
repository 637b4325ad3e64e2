"""Examines each shard that this node leads once a day, and removes its leftovers.

A deletion cannot do this itself: the leftovers are in other shards, which may be down, and any
client can delete. A pass reads only what exists, and its progress is not stored, so a new leader
starts again.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Final
from weakref import WeakKeyDictionary

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.shard import Replica
from mailraft.node.replica.worklist import Dismiss
from mailraft.node.services.base import NodeBackend
from mailraft.node.services.leftovers import names, shares, spellings
from mailraft.node.services.leftovers.cleanup import ShardCleanup
from mailraft.node.services.names.service import is_rename_copy
from mailraft.node.services.names.shard_calls import PointerClient
from mailraft.wire import errors, feature_levels

log = logging.getLogger(__name__)

POLL_S: Final = 5.0
PASS_INTERVAL_MS: Final = 86_400_000
RETRY_INTERVAL_MS: Final = 3_600_000
NOT_READY_INTERVAL_MS: Final = 60_000
STEP_ACCOUNTS: Final = 16
ROWS_PER_ACCOUNT: Final = 5  # The number of reads that an account without leftovers takes.


class LeftoverSweeper:
    """Removes the leftovers of the shards that one node leads.

    `is_ready` returns whether a shard has all its pointers, and no restore of the cluster runs.
    """

    def __init__(
        self,
        node: NodeBackend,
        client: PointerClient,
        throttle: Throttle,
        *,
        replicas: Callable[[], Iterable[Replica]],
        dismiss: Dismiss,
        is_ready: Callable[[Replica], bool],
    ) -> None:
        self._node = node
        self._client = client
        self._throttle = throttle
        self._replicas = replicas
        self._dismiss = dismiss
        self._is_ready = is_ready
        self._next_pass_ms: WeakKeyDictionary[Replica, int] = WeakKeyDictionary()

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "leftovers", self.run_round, interval_s=POLL_S, on_failure=OnFailure.RETRY
        )

    async def run_round(self) -> None:
        """Make a pass over each shard in which one is due."""
        if self._node.cluster.feature_level < feature_levels.LEFTOVERS:
            return
        now_ms = self._node.wall_ms()
        due: dict[Replica, ShardCleanup] = {}
        for replica in self._replicas():
            next_ms = self._next_pass_ms.get(replica, 0)
            if now_ms < next_ms <= now_ms + PASS_INTERVAL_MS:
                self._dismiss(replica, next_ms)
            elif self._is_ready(replica):
                due[replica] = ShardCleanup(self._node, replica, self._client, self._throttle)
            else:
                self._dismiss(replica, now_ms + NOT_READY_INTERVAL_MS)
        # Tombstones come first in all shards, because they slow down every other scan.
        for work in (names.archive_tombstones, names.expire_pointers, _sweep_accounts):
            for replica, cleanup in due.items():
                await self._attempt(work, replica, cleanup)
        for replica, cleanup in due.items():
            interval_ms = PASS_INTERVAL_MS if cleanup.is_complete else RETRY_INTERVAL_MS
            self._next_pass_ms[replica] = now_ms + interval_ms

    async def remove_grants(self, replica: Replica, owner_id: str) -> None:
        """Remove the grants of deleted users and groups from one account, without waiting a day."""
        cleanup = ShardCleanup(self._node, replica, self._client, self._throttle)
        await shares.remove_grants(cleanup, account_key_prefix(owner_id))

    async def _attempt(
        self,
        work: Callable[[ShardCleanup], Awaitable[None]],
        replica: Replica,
        cleanup: ShardCleanup,
    ) -> None:
        try:
            await work(cleanup)
        except (errors.MailraftError, CorruptionError) as error:
            log.info("shard %d: removing leftovers is postponed: %s", replica.group, error)
            cleanup.is_complete = False


async def _sweep_accounts(cleanup: ShardCleanup) -> None:
    slots = ownership.read_slots(cleanup.view)
    start = keys.U16.pack(slots.start)
    end = keys.U16.pack(slots.stop)
    while rows := cleanup.view.read_first_rows(start, end, STEP_ACCOUNTS):
        start = keys.skip_account(rows[-1][0])
        for key, _ in rows:
            await _sweep_account(cleanup, key[: keys.ACCOUNT_HEADER_BYTES + key[2]])
        await cleanup.pause(len(rows) * ROWS_PER_ACCOUNT)


async def _sweep_account(cleanup: ShardCleanup, prefix: bytes) -> None:
    account = cleanup.read_account(prefix)
    # A rename must be the only writer of its copy.
    if account is None or is_rename_copy(account):
        return
    await shares.remove_grants(cleanup, prefix)
    await shares.remove_pointers(cleanup, prefix)
    await spellings.remove_unused(cleanup, prefix)


def find_sweeper(node: NodeBackend) -> LeftoverSweeper | None:
    """Return the sweeper of a node. A NodeBackend of an earlier release has none."""
    return getattr(node, "leftover_sweeper", None)
