"""Names the lost changes of aliases, and the accounts whose deletion was lost.

An alias has no MODSEQ, only the time of the shard's clock at which it was set. It has survived if
that precedes a change that is known to have survived, and was set since if it follows the recovery.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final

from mailraft.client import AsyncClient
from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.comparison import find_account
from mailraft.cluster.backup.restoring.lost_changes import (
    ChangeStatus,
    Evidence,
    LostChange,
    describe_change,
)
from mailraft.cluster.backup.restoring.renamed import find_new_name
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.backup.shard_map import count_recoveries_of
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1.record_pb2 import AliasRecord
from mailraft.internal.v1.recovery_service_pb2 import CopiedDeletion, CopiedNames
from mailraft.node.repair import copied_settings
from mailraft.v1.login_pb2 import Alias
from mailraft.wire import feature_levels, tokens
from mailraft.wire.slots import compute_slot

CONCURRENT_READS: Final = 16


class SurvivalBounds:
    """Collects what the accounts of an old shard reveal about the time of its divergence."""

    def __init__(self) -> None:
        self.survived_ms = 0  # All changes before this time have survived.
        self.account_ids: list[str] = []  # Some accounts that existed at the recovery.

    def add(self, account_id: str, time_ms: int) -> None:
        """Take note of a change of an account that has survived."""
        self.survived_ms = max(self.survived_ms, time_ms)
        if len(self.account_ids) < CONCURRENT_READS:
            self.account_ids.append(account_id)


class NameComparison:
    """Compares the names of old shards with the cluster, whose aliases it lists only once."""

    def __init__(self, client: AsyncClient, nodes: BackupNodeClient) -> None:
        self._client = client
        self._nodes = nodes
        self._aliases: list[Alias] | None = None

    async def compare_shard(
        self, shard: ShardState, slots: Collection[int], bounds: SurvivalBounds
    ) -> list[LostChange]:
        """Return the lost changes of the names that a shard has in some slots."""
        saved = CopiedNames()
        for part in copied_settings.iter_names(shard.view):
            saved.MergeFrom(part)
        return await self.compare(saved, shard.history, shard.collect_slots() & {*slots}, bounds)

    async def compare_accounts(
        self, store: BackupStore | None, shard: ShardState, account_ids: Iterable[str]
    ) -> list[LostChange]:
        """Return the lost deletions of some accounts that a shard owns."""
        read = partial(call_store, store, copied_settings.read_deletion, shard.view)
        deletions = [await read(each) for each in account_ids]
        return await self._compare_deletions([each for each in deletions if each is not None])

    async def compare(
        self, saved: CopiedNames, history: int, slots: Collection[int], bounds: SurvivalBounds
    ) -> list[LostChange]:
        """Return the lost changes of the names in some slots. Raises MailraftError."""

        def is_compared(name: str) -> bool:
            slot = compute_slot(name)
            is_owned = slot in slots and saved.first_slot <= slot < saved.end_slot
            return is_owned and history < count_recoveries_of(self._nodes.map, name)

        deletions = [each for each in saved.deletions if is_compared(each.account_id)]
        changes = await self._compare_deletions(deletions)
        old = {each.name: each.record for each in saved.aliases if is_compared(each.name)}
        live = {each.name: each for each in await self._list_aliases() if is_compared(each.name)}
        recovered_ms = await self._find_recovery_time_ms(bounds) if live else 0
        times = _ShardTimes(bounds.survived_ms, saved.clock_ms, recovered_ms)
        for name in sorted(old.keys() | live.keys()):
            changes += times.compare_alias(name, old.get(name), live.get(name))
        return changes

    async def _compare_deletions(self, deletions: Sequence[CopiedDeletion]) -> list[LostChange]:
        calls = (partial(self._compare_deletion, each) for each in deletions)
        found = await run_concurrently(calls, CONCURRENT_READS)
        return sorted((each for changes in found for each in changes), key=lambda each: each.name)

    async def _compare_deletion(self, deletion: CopiedDeletion) -> list[LostChange]:
        live = await find_account(self._client, deletion.account_id)
        if live is None:
            return await self._compare_renamed(deletion)
        # The account may have been deleted, created and deleted again in the lost changes.
        last = (deletion.tombstone.restore_epoch, deletion.tombstone.creation_index)
        if tokens.decode_incarnation(live.incarnation) > last:
            return []
        event = "the account exists again, but was deleted or renamed"
        return describe_change(deletion.account_id, event, Evidence.LOST)

    async def _compare_renamed(self, deletion: CopiedDeletion) -> list[LostChange]:
        """Return the deletion of an account that has survived, and has been renamed since."""
        name = deletion.account_id
        new_name = await find_new_name(self._client, name)
        if not new_name:
            return []
        points = await self._nodes.fetch_divergence_points([name])
        if not any(each.created_ms < deletion.tombstone.deleted_ms for each in points[name]):
            return []
        text = f"the account was deleted or renamed in the lost changes, and is now {new_name}"
        return [LostChange(name, ChangeStatus.SETTLED, text)]

    async def _list_aliases(self) -> list[Alias]:
        if self._nodes.map.feature_level < feature_levels.LOGINS:
            return []
        if self._aliases is None:
            async with aclosing(self._client.list_aliases()) as aliases:
                self._aliases = [each async for each in aliases]
        return self._aliases

    async def _find_recovery_time_ms(self, bounds: SurvivalBounds) -> int:
        for name in bounds.account_ids:
            if live := await find_account(self._client, name):
                return live.recovered_time_ms
        return 0


class _ShardTimes:
    """The times that separate the surviving, the lost and the later changes of a shard."""

    def __init__(self, survived_ms: int, source_end_ms: int, recovered_ms: int) -> None:
        self._survived_ms = survived_ms
        self._source_end_ms = source_end_ms
        self._recovered_ms = recovered_ms  # This is 0 if it is not known.

    def compare_alias(
        self, name: str, old: AliasRecord | None, live: Alias | None
    ) -> Iterator[LostChange]:
        is_set_since = live is not None and 0 < self._recovered_ms <= live.created_time_ms
        evidence = Evidence.LOST if self._recovered_ms else Evidence.UNCERTAIN
        if old is None:
            # A source that is behind the surviving replica has never had the alias.
            if live is not None and not is_set_since and live.created_time_ms < self._source_end_ms:
                yield from describe_change(name, "the alias was deleted", evidence)
            return
        event = f"the alias was set to {', '.join(old.targets)}"
        has_survived = old.created_ms < self._survived_ms
        if live is None:
            if not has_survived:
                text = f"{event} in the lost changes; repeat that, unless it has been deleted since"
                yield LostChange(name, ChangeStatus.MANUAL, text)
        elif list(live.targets) == list(old.targets):
            return
        elif live.created_time_ms == old.created_ms:
            # A rename or a deletion of a target changes an alias, but not its time.
            yield from describe_change(name, event, Evidence.UNCERTAIN)
        elif is_set_since and not has_survived:
            text = f"{event} in the lost changes, but has been set again since"
            yield LostChange(name, ChangeStatus.SETTLED, text)
        elif not has_survived and live.created_time_ms < old.created_ms:
            yield from describe_change(name, event, evidence)
