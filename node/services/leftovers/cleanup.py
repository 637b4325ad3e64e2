"""The reads and writes with which a leader removes the leftovers of its shard."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.internal.v1.name_pointer_service_pb2 import NameStatus
from mailraft.node.common.interfaces import GroupId, LiveView
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine import keys
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import HandlerCall, NodeBackend
from mailraft.node.services.names.shard_calls import PointerClient
from mailraft.node.services.writing import mutations
from mailraft.wire import errors, limits, tokens
from mailraft.wire.slots import compute_slot

log = logging.getLogger(__name__)

STEP_ROWS = 100
ROWS_PER_S: Final = 5_000
LOOKUP_TIMEOUT_S = 3.0
COMMIT_TIMEOUT_S: Final = 10.0
CONCURRENT_LOOKUPS_MAX: Final = 8


class ShardCleanup:
    """One attempt to remove leftovers from a shard, which ends when the node no longer leads it.

    Nothing is removed because of a name whose shard did not answer. `is_complete` is then false.
    """

    def __init__(
        self, node: NodeBackend, replica: Replica, client: PointerClient, throttle: Throttle
    ) -> None:
        self.node = node
        self.is_complete = True
        self._replica = replica
        self._client = client
        self._throttle = throttle
        self._failed_shards: set[GroupId] = set()

    @property
    def view(self) -> LiveView:
        """The current state of the shard. Raises NotLeaderError."""
        if self._replica.stopped or not self._replica.leadership.leading:
            raise self._replica.not_leader_error()
        return self._replica.view

    async def pause(self, rows: int) -> None:
        """Leave the event loop to other work after a step that has read some rows."""
        await self._throttle.pace(0, rows, ROWS_PER_S)

    async def read_page(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Return the first rows of a range, as many as belong in one step."""
        rows = list(islice(self.view.scan(start, end), STEP_ROWS))
        if rows:
            await self.pause(len(rows))
        return rows

    def read_account(self, prefix: bytes) -> record_pb2.AccountRecord | None:
        """Return the record of an account of this shard, or None if it has been deleted."""
        # Unlike get(), this does not evict the rows that deliveries need from the view's cache.
        [stored] = self.view.get_many([keys.account_record(prefix)])
        return None if stored is None else record_pb2.AccountRecord.FromString(stored)

    async def commit(self, command: command_pb2.Command) -> None:
        """Commit a command. If its account has changed meanwhile, a later attempt must retry."""
        call = HandlerCall(self.node, self.node.now_s() + COMMIT_TIMEOUT_S)
        result = await mutations.propose(self._replica, command, call)
        try:
            mutations.unwrap_reply(result)
        except errors.MailraftError as error:
            log.info("shard %d: a leftover is kept for now: %s", self._replica.group, error)
            self.is_complete = False

    async def describe(self, names: Iterable[str]) -> dict[str, NameStatus]:
        """Return the status of the names of one step, except those whose shards do not answer."""
        by_shard: defaultdict[GroupId, list[str]] = defaultdict(list)
        for name in sorted(set(names)):
            if 0 < len(name.encode()) <= limits.ACCOUNT_ID_MAX_BYTES:
                by_shard[self.node.cluster.shard_of_slot(compute_slot(name))].append(name)
        statuses: dict[str, NameStatus] = {}

        async def ask(shard: GroupId) -> None:
            answers = await self._describe_in_shard(shard, by_shard[shard])
            statuses.update(zip(by_shard[shard], answers, strict=False))

        if by_shard:
            calls = [partial(ask, shard) for shard in by_shard]
            await run_concurrently(calls, min(len(calls), CONCURRENT_LOOKUPS_MAX))
        return statuses

    async def find_deleted(self, accounts: Collection[tuple[str, str]]) -> set[tuple[str, str]]:
        """Return those pairs of an account ID and an incarnation that nothing needs any longer.

        Only a tombstone proves a deletion, because a restore may have yet to create an account. An
        unfinished rename still needs the grants and pointers of the old name.
        """
        statuses = await self.describe(name for name, _ in accounts)
        deleted = [
            (name, incarnation)
            for name, incarnation in accounts
            if name in statuses and _is_deleted(statuses[name], incarnation)
        ]
        new_names = {
            name: status.targets[0]
            for name, _ in deleted
            if (status := statuses[name]).is_alias and len(status.targets) == 1
        }
        successors = await self.describe(new_names.values())
        unfinished = {
            name
            for name, new_name in new_names.items()
            if new_name not in successors or successors[new_name].is_rename_copy
        }
        return {each for each in deleted if each[0] not in unfinished}

    async def _describe_in_shard(self, shard: GroupId, names: list[str]) -> Sequence[NameStatus]:
        if shard in self._failed_shards:
            return ()
        try:
            return await self._client.describe(shard, names, self.node.now_s() + LOOKUP_TIMEOUT_S)
        except errors.MailraftError as error:
            log.info("shard %d: some leftovers are kept for now: %s", self._replica.group, error)
            self._failed_shards.add(shard)
            self.is_complete = False
            return ()


def _is_deleted(status: NameStatus, incarnation: str) -> bool:
    if status.incarnation == incarnation or not status.deleted_incarnation:
        return False
    with suppress(ValueError):  # Any caller can write the content of a pointer.
        last_deleted = tokens.decode_incarnation(status.deleted_incarnation)
        return tokens.decode_incarnation(incarnation) <= last_deleted
    return False
