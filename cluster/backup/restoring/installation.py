"""Installs all shards of a backup in an empty cluster, or resumes that."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from contextlib import closing
from dataclasses import replace
from functools import partial

from mailraft.accounts.domains.store import DomainStore
from mailraft.cluster.backup.concurrency import call_in_thread
from mailraft.cluster.backup.install_client import InstallClient
from mailraft.cluster.backup.pack_client import PackClient
from mailraft.cluster.backup.restoring import install_plan, shard_install
from mailraft.cluster.backup.restoring.account import iter_account_ids, read_account
from mailraft.cluster.backup.restoring.account_writer import RestoreTarget
from mailraft.cluster.backup.restoring.cluster_options import (
    ClusterRestoreOptions,
    describe_goal,
)
from mailraft.cluster.backup.restoring.cold_messages import ColdMessageMover
from mailraft.cluster.backup.restoring.install_plan import CannotInstallError, ShardPart
from mailraft.cluster.backup.restoring.names import WEB_RECORDS_NOTE
from mailraft.cluster.backup.restoring.restore import ClusterRestoreResult
from mailraft.cluster.backup.restoring.shard_rewrite import NewHistory
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.backup.restoring.shard_survey import (
    CONCURRENT_SHARDS,
    BackupReader,
    SurveyedShard,
    compute_fingerprint,
    survey_shards,
)
from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.control.restore_command import format_restore_command
from mailraft.cluster.errors import ClusterError
from mailraft.common.concurrency import run_concurrently
from mailraft.common.progress import ProgressBar
from mailraft.common.sizes import format_size
from mailraft.internal.v1 import meta_pb2, restore_service_pb2
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors

_BEGIN_ATTEMPTS_MAX, _BEGIN_PAUSE_S = 60, 1.0
_OTHER_STATE = "this cluster was restored to another state before"


class BackupInstallation:
    """One attempt to install a backup (docs/design/recovery.md)."""

    def __init__(
        self, reader: BackupReader, target: RestoreTarget, options: ClusterRestoreOptions
    ) -> None:
        self._reader = reader
        self._target = target
        self._options = options
        self._client = InstallClient(target.nodes)
        self._result = ClusterRestoreResult(is_installed=True)

    async def run(self, progress: restore_service_pb2.GetRestoreResponse) -> ClusterRestoreResult:
        """Install the shards. Raises CannotInstallError before it has changed anything."""
        await self._check_target(progress)
        sources = await self._survey()
        await self._begin(progress, sources)
        await self._options.prepare_cluster()
        current = await self._fetch_progress()
        pending = _list_pending(current.map, sources)
        history = NewHistory(
            cluster_id=current.map.cluster_id,
            time_ms=time.time_ns() // 1_000_000,
            renews_uid_validity=await self._renews_uid_validity(sources),
            web_documents=current.web_documents,
        )
        # Only a dry run leaves a new cluster without pending shards.
        written = [each.source for each, _ in pending] if current.installed_fingerprint else sources
        self._add_totals(sources, written)
        if written:
            self._result.notes.append(await self._describe_uid_validity(history))
        if not self._client.attempt:  # This is a dry run, or the restore has finished before.
            await self._restore_shards(sources, [], history)
            return self._result
        # An earlier run may have been killed just after it had installed one of these.
        for shard in current.map.shards:
            if shard.id not in current.map.restore.pending_shards:
                await self._client.wait_until_running(shard.id)
        await self._restore_shards(sources, pending, history)
        # The backup or an earlier attempt to copy may have supplied the mark.
        await DomainStore(self._target.client).unmark_restore()
        await self._client.finish()
        return self._result

    async def _begin(
        self, progress: restore_service_pb2.GetRestoreResponse, sources: list[SurveyedShard]
    ) -> None:
        """Begin or resume the installation, unless it has finished or this is a dry run."""
        begin = describe_goal(self._reader)
        begin.fingerprint = compute_fingerprint(self._reader.cluster_id, sources)
        if not progress.installed_fingerprint:
            await self._begin_with_new_shards(begin, sources)
        elif progress.map.restore.installs_shards:
            if not self._options.dry_run:
                await self._client.begin(begin)
        elif progress.installed_fingerprint != begin.fingerprint or progress.map.restore.attempt:
            raise CannotInstallError(_OTHER_STATE)
        else:
            self._result.notes.append("this cluster was restored to that state before")

    async def _check_target(self, progress: restore_service_pb2.GetRestoreResponse) -> None:
        """Raise CannotInstallError, or ClusterError if another restore must be finished first."""
        earlier, goal = progress.map.restore, describe_goal(self._reader)
        is_same_goal = (
            earlier.source_cluster_id == goal.source_cluster_id
            and earlier.at_time_ms == goal.at_time_ms
            and earlier.backup_id == goal.backup_id
        )
        if earlier.pending_shards and (self._options.copy or not is_same_goal):
            command = format_restore_command(earlier)
            raise ClusterError(
                f"{len(earlier.pending_shards)} shards still wait for an earlier restore",
                f"finish that with `{command}`, or use another new cluster",
            )
        if self._options.copy:
            raise CannotInstallError("--copy was given")
        if earlier.installs_shards and not is_same_goal:
            raise CannotInstallError(_OTHER_STATE)
        if not progress.installed_fingerprint:
            await install_plan.read_empty_cluster(self._target.client)

    async def _fetch_progress(self) -> restore_service_pb2.GetRestoreResponse:
        progress = await self._client.fetch_progress()
        assert progress is not None, "a feature level never decreases"
        return progress

    async def _survey(self) -> list[SurveyedShard]:
        manifest = await call_in_thread(self._reader.find_manifest)
        self._reader.require_scratch_space(manifest)
        with self._options.show_progress("checking the backup", manifest.size_bytes) as bar:
            return await survey_shards(self._reader, manifest, bar.advance)

    async def _renews_uid_validity(self, sources: list[SurveyedShard]) -> bool:
        """Return whether clients may have mail that the restored state lacks."""
        reader = self._reader
        if self._options.renew_uid_validity is not None:
            return self._options.renew_uid_validity
        if reader.at_ms is not None or reader.backup:
            return True
        has_loss = any(each.notes or each.failure for each in sources)
        return has_loss or not await call_in_thread(reader.has_complete_log)

    async def _describe_uid_validity(self, history: NewHistory) -> str:
        if history.renews_uid_validity:
            return (
                "folders keep their UIDs but get a new UIDVALIDITY, because clients may have later "
                "mail than the backup; if they cannot, --keep-uidvalidity spares them a download"
            )
        if self._options.renew_uid_validity is not None:
            return (
                "folders keep their UIDVALIDITY, so clients delete any mail that the backup lacks"
            )
        end = format_time(await call_in_thread(self._reader.find_archive_end_ms))
        return (
            "folders keep their UIDVALIDITY, because the backup service had the whole log when the "
            f"cluster stopped responding at {end}; if the cluster received mail after that, "
            "restore with --new-uidvalidity"
        )

    async def _begin_with_new_shards(
        self, begin: meta_pb2.BeginRestore, sources: list[SurveyedShard]
    ) -> None:
        """Replace the empty shards with pending ones. A dry run only checks that it could."""
        if not all(map(install_plan.is_contiguous, sources)):
            raise CannotInstallError("a shard of the backup has several ranges of slots")
        for remaining in reversed(range(_BEGIN_ATTEMPTS_MAX)):
            progress = await self._fetch_progress()
            if progress.installed_fingerprint:  # The response to the last attempt was lost.
                await self._client.begin(begin)
                return
            # The survey can take hours, so the cluster is checked again.
            carried = await install_plan.read_empty_cluster(self._target.client)
            parts = install_plan.divide_shards(sources, len(progress.map.shards))
            planned = install_plan.place_parts(progress.map, parts)
            await self._check_space(progress.map, parts, planned)
            if self._options.dry_run:
                return
            first = meta_pb2.BeginRestore(shards=planned, web_documents=carried)
            first.history = install_plan.choose_history(progress.map, sources)
            first.MergeFrom(begin)
            try:
                await self._client.begin(first, if_epoch=progress.map.epoch)
            # The nodes of a new cluster may still be registering, or moving their empty replicas.
            except errors.EpochMismatchError, errors.JobConflictError:
                if not remaining:
                    raise
                await asyncio.sleep(_BEGIN_PAUSE_S)
            else:
                return

    async def _check_space(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        parts: list[ShardPart],
        planned: list[meta_pb2.PlannedShard],
    ) -> None:
        for node, needed in install_plan.sum_bytes_by_node(cluster_map, parts, planned).items():
            available = max(0, await self._client.measure_space(node))
            if needed <= available:
                continue
            problem = (
                f"{self._client.describe_node(node)} needs about {format_size(needed)} for the "
                f"shards, but has only {format_size(available)}"
            )
            if self._options.cold_pack_bytes and any(each.source.has_cold_bodies for each in parts):
                raise CannotInstallError(f"{problem}, and only a copy moves cold bodies at once")
            raise ClusterError(problem, "add nodes or disk space, and run the command again")

    def _add_totals(self, sources: list[SurveyedShard], written: list[SurveyedShard]) -> None:
        result = self._result
        result.shards = len(sources)
        for source in sources:
            result.accounts += source.accounts
            result.messages += source.messages
            result.clock_ms = max(result.clock_ms, source.clock_ms)
            result.notes += [each for each in source.notes if each not in result.notes]
            result.damaged += source.damaged
            if source.failure:
                result.failed.append(source.failure)
            if source in written:
                if source.has_web_records:
                    result.notes.append(WEB_RECORDS_NOTE)
                result.appended += source.messages - len(source.damaged)
                result.new_bytes += source.mail_bytes
                result.documents += source.documents

    async def _restore_shards(
        self,
        sources: list[SurveyedShard],
        pending: list[tuple[ShardPart, cluster_pb2.Shard]],
        history: NewHistory,
    ) -> None:
        pending_slots = {slot for part, _ in pending for slot in part.slots}
        total_bytes = sum(part.size_bytes for part, _ in pending)
        with self._options.show_progress("installing the shards", total_bytes) as bar:
            work = [partial(self._install_part, *each, history, bar) for each in pending]
            work += [
                partial(self._complete_installed, source, slots)
                for source in sources
                if (slots := source.slots - pending_slots) and self._needs_completion(source)
            ]
            await run_concurrently(work, CONCURRENT_SHARDS)

    async def _install_part(
        self, part: ShardPart, pending: cluster_pb2.Shard, history: NewHistory, bar: ProgressBar
    ) -> None:
        async with self._reader.open_surveyed(part.source, part.slots[0]) as shard:
            with closing(shard_install.PinnedShard(shard, part.slots)) as original:
                await shard_install.install_shard(
                    self._client,
                    self._reader.store,
                    shard,
                    part,
                    pending=pending,
                    history=history,
                    on_progress=bar.advance,
                )
                if self._needs_completion(part.source):
                    await self._complete(original)

    def _needs_completion(self, source: SurveyedShard) -> bool:
        moves_bodies = self._options.cold_pack_bytes and not self._options.dry_run
        return source.has_queued_mail or bool(source.has_cold_bodies and moves_bodies)

    async def _complete_installed(self, source: SurveyedShard, slots: Collection[int]) -> None:
        """Complete slots that an earlier run has installed, or that a dry run would install."""
        async with self._reader.open_surveyed(source, min(slots)) as shard:
            shard.assigned = slots
            await self._complete(shard)

    async def _complete(self, original: ShardState) -> None:
        """Deal with the queued mail and the cold bodies of an installed shard."""
        options, result, target = self._options, self._result, self._target
        if options.cold_pack_bytes and not options.dry_run:
            mover = ColdMessageMover(PackClient(target.nodes), options.cold_pack_bytes)
            target = replace(target, cold=mover)
        for account_id in iter_account_ids(original):
            snapshot = read_account(original, account_id)
            assert snapshot is not None, "the account was just listed"
            try:
                queue = await shard_install.restore_queue(
                    target, snapshot, requeue=options.requeue, dry_run=options.dry_run
                )
            except (errors.LimitReachedError, errors.AccountNotFoundError) as error:
                result.failed.append(f"{account_id}: {error}")
            else:
                result.notes += [f"{account_id}: {each}" for each in queue.notes]
                result.requeued += queue.requeued
            await shard_install.move_cold_bodies(target, snapshot)
        if target.cold is not None:
            await target.cold.flush()
            result.cold += target.cold.moved


def _list_pending(
    cluster_map: cluster_pb2.ClusterMap, sources: list[SurveyedShard]
) -> list[tuple[ShardPart, cluster_pb2.Shard]]:
    """Return the pending shards with their parts of the backup, the largest first."""
    shards = {each.id: each for each in cluster_map.shards}
    pending = []
    for each in cluster_map.slots:
        if each.shard in cluster_map.restore.pending_shards:
            source = next(source for source in sources if each.first_slot in source.slots)
            part = ShardPart(source, range(each.first_slot, each.last_slot + 1))
            pending.append((part, shards[each.shard]))
    return sorted(pending, key=lambda pair: pair[0].size_bytes, reverse=True)
