"""Finds the grantees through whom a forced recovery has let somebody read mail again.

A recovery also loses the deletion of a user or a group, and the removal of a member. The grants of
the mail's owner show none of these, so the grantee's own account is read from the same source.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Final, Self

from mailraft.accounts.shares import groups, names
from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import SlotOwner
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.restoring.account import AccountSnapshot, read_account
from mailraft.cluster.backup.restoring.account_writer import RestoreTarget
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.comparison import find_account, select_point
from mailraft.cluster.backup.restoring.copy_directory import READ_ERRORS
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.backup.shard_map import count_recoveries_of
from mailraft.node.mailstore.rights.grants import list_grants
from mailraft.node.services.convert import to_account
from mailraft.v1.common_pb2 import Grantee
from mailraft.wire.slots import compute_slot

# Each open shard of a backup has a temporary engine.
OPEN_SHARDS_MAX: Final = 8
_SOURCE_ERRORS: Final = (DamagedBackupError, NotArchivedError, NotStoredError, *READ_ERRORS)

# This opens the old shard of an account, and raises NotArchivedError if the source lacks it.
ShardOpener = Callable[[str], AbstractContextManager[ShardState]]


class OldGrantees:
    """Compares live grantees with their accounts in the source of a restore."""

    def __init__(
        self, target: RestoreTarget, store: BackupStore | None, open_shard: ShardOpener
    ) -> None:
        self._target = target
        self._store = store
        self._open_shard = open_shard
        self._shards: dict[ShardState, ExitStack] = {}
        self._reasons: dict[names.GranteeKey, str] = {}
        # The restore of one account must not close a shard that another one is reading.
        self._lock = asyncio.Lock()

    @classmethod
    def from_backup(
        cls,
        target: RestoreTarget,
        store: BackupStore,
        cluster_id: str,
        scratch_directory: Path | None,
    ) -> Self:
        """Return an instance that downloads only the accounts of the grantees."""

        def open_shard(account_id: str) -> AbstractContextManager[ShardState]:
            return reconstruct_shard(
                store,
                cluster_id,
                SlotOwner(compute_slot(account_id)),
                None,
                before_history=count_recoveries_of(target.map, account_id),
                on_demand=True,
                find_unreadable=lambda _: [],
                scratch_directory=scratch_directory,
            )

        return cls(target, store, open_shard)

    async def aclose(self) -> None:
        """Close the shards that were opened."""
        while self._shards:
            await self._close_oldest()

    async def explain_new_readers(self, grantee: Grantee, known: ShardState) -> str:
        """Return why a grantee may stand for more readers than it did in the source, or "".

        `known` is a shard of the source that is open already.
        """
        async with self._lock:
            return await self._explain(grantee, known)

    async def _explain(self, grantee: Grantee, known: ShardState) -> str:
        # The members of a grantee without an account are not stored in the cluster.
        if not grantee.incarnation:
            return ""
        key = names.get_grantee_key(grantee)
        if key not in self._reasons:
            self._reasons[key] = await self._examine(grantee, known)
        return self._reasons[key]

    async def _examine(self, grantee: Grantee, known: ShardState) -> str:
        name = names.get_holder_id(grantee)
        live = await find_account(self._target.client, name)
        if live is None or live.incarnation != grantee.incarnation:
            return ""
        is_group = names.is_group_account(name)
        members = await groups.list_members(self._target.client, grantee) if is_group else []
        identifier = names.format_identifier(grantee)
        if count_recoveries_of(self._target.map, name):
            try:
                shard = await self._find_shard(name, known)
                snapshot = await call_store(self._store, read_account, shard, name)
                clock_ms = await call_store(self._store, lambda: shard.clock_ms)
                removed: list[str] = []
                # A source that ends before the creation knows of no change to this account. It may
                # still know of changes to the members, who can be in other shards.
                if clock_ms >= live.created_time_ms:
                    if (
                        not snapshot
                        or to_account(name, snapshot.record).incarnation != live.incarnation
                    ):
                        return f"{identifier} was deleted or renamed in the lost changes"
                    members, removed = await self._compare_members(snapshot, members)
            except _SOURCE_ERRORS as error:
                return f"the lost changes of {identifier} cannot be read: {error}"
            if removed:
                return f"the lost changes may have removed {', '.join(removed)} from {identifier}"
        for member in members:
            if reason := await self._explain(member, known):
                return f"{identifier} includes {member.name}, and {reason}"
        return ""

    async def _compare_members(
        self, snapshot: AccountSnapshot, members: list[Grantee]
    ) -> tuple[list[Grantee], list[str]]:
        """Return the members that the old group has too, and the names of any that it removed."""
        if not members:
            return [], []
        name = snapshot.account_id
        grants = await call_store(self._store, list_grants, snapshot.shard.view, name)
        old_keys = {names.get_grantee_key(each.grantee) for each in grants}
        common = [each for each in members if names.get_grantee_key(each) in old_keys]
        points = await self._target.nodes.fetch_divergence_points([name])
        point = select_point(points[name], snapshot.shard.history, snapshot.record.created_ms)
        # Unless the lost changes have modified the group, its other members were added since.
        if snapshot.record.modseq <= point.modseq:
            return common, []
        return common, [e.name for e in members if names.get_grantee_key(e) not in old_keys]

    async def _find_shard(self, account_id: str, known: ShardState) -> ShardState:
        for shard in (known, *self._shards):
            if await call_store(self._store, shard.owns, account_id):
                return shard
        if len(self._shards) == OPEN_SHARDS_MAX:
            await self._close_oldest()
        with ExitStack() as stack:
            shard = await call_store(self._store, stack.enter_context, self._open_shard(account_id))
            if not await call_store(self._store, shard.owns, account_id):
                raise NotArchivedError("its shard was being split")
            self._shards[shard] = stack.pop_all()
        return shard

    async def _close_oldest(self) -> None:
        oldest = next(iter(self._shards))
        await call_store(self._store, self._shards.pop(oldest).close)
