"""Restores a whole cluster: installs the shards of its backup, or else copies its accounts.

An installation keeps all IDs, but needs an empty cluster. Either way, the cluster map shows the
restore until it has finished, so that gateways defer mail (docs/design/recovery.md). A copy also
marks the table of domains, because the map cannot show it below feature level 10.
"""

from __future__ import annotations

from mailraft.accounts.domains.store import DomainStore
from mailraft.cluster.backup.concurrency import call_in_thread
from mailraft.cluster.backup.install_client import InstallClient
from mailraft.cluster.backup.restoring import restore
from mailraft.cluster.backup.restoring.account_writer import RestoreTarget
from mailraft.cluster.backup.restoring.cluster_options import (
    ClusterRestoreOptions,
    describe_goal,
)
from mailraft.cluster.backup.restoring.install_plan import CannotInstallError
from mailraft.cluster.backup.restoring.installation import BackupInstallation
from mailraft.cluster.backup.restoring.restore import ClusterRestoreResult
from mailraft.cluster.backup.restoring.shard_survey import (
    BackupReader,
)
from mailraft.cluster.control.restore_command import format_restore_command
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import restore_service_pb2
from mailraft.wire import feature_levels

_NEW_IDS = "the accounts are copied, so their messages and folders get new IDs, because"


class ClusterRestore:
    """One run of `mailraft restore cluster`. Running it again resumes the restore."""

    def __init__(
        self, reader: BackupReader, target: RestoreTarget, options: ClusterRestoreOptions
    ) -> None:
        self._reader = reader
        self._target = target
        self._options = options
        self._client = InstallClient(target.nodes)

    async def run(self) -> ClusterRestoreResult:
        """Restore the cluster. Raises ShardInstallError, or an error of `restore_cluster`."""
        reader = self._reader
        restore.check_different_cluster(self._target, reader.cluster_id)
        await call_in_thread(restore.check_has_backup, reader.store, reader.cluster_id)
        progress = await self._client.fetch_progress()
        if progress is None:
            level = feature_levels.CLUSTER_RESTORE
            return await self._copy(None, f"this cluster does not have feature level {level}")
        try:
            return await BackupInstallation(reader, self._target, self._options).run(progress)
        except CannotInstallError as error:
            return await self._copy(progress, str(error))

    async def _copy(
        self, progress: restore_service_pb2.GetRestoreResponse | None, reason: str
    ) -> ClusterRestoreResult:
        reader, options = self._reader, self._options
        note = f"{_NEW_IDS} {reason}"
        if progress is not None and progress.installed_fingerprint:
            note = f"the missing mail is copied, and gets new IDs, because {reason}"
        options.announce(note)
        is_recorded = progress is not None and not options.dry_run

        async def before_writing() -> None:
            if is_recorded:
                await self._client.begin(describe_goal(reader))
            if not options.dry_run:
                await DomainStore(self._target.client).mark_restore()
            await options.prepare_cluster()

        manifest = await call_in_thread(reader.find_manifest)
        # The backup is checked, read again, and written.
        with options.show_progress("restoring", 3 * manifest.size_bytes) as bar:
            result = await restore.restore_cluster(
                reader.store,
                reader.cluster_id,
                self._target,
                at_ms=reader.at_ms,
                backup=reader.backup,
                requeue=options.requeue,
                cold_pack_bytes=options.cold_pack_bytes,
                accept_partial=reader.accept_partial,
                before_writing=before_writing,
                follows_install=progress is not None and bool(progress.installed_fingerprint),
                dry_run=options.dry_run,
                scratch_directory=reader.scratch_directory,
                on_progress=bar.advance,
            )
        if not options.dry_run:
            await DomainStore(self._target.client).unmark_restore()
        if is_recorded:
            await self._client.finish()
        result.copy_reason = reason
        return result


async def abandon_restore(target: RestoreTarget, *, dry_run: bool) -> bool:
    """End an unfinished restore, and return whether there was one. Raises ClusterError."""
    client = InstallClient(target.nodes)
    progress = await client.fetch_progress()
    domains = DomainStore(target.client)
    if progress is None or not progress.map.HasField("restore"):
        is_marked = await domains.has_restore_mark()
        if is_marked and not dry_run:
            await domains.unmark_restore()
        return is_marked
    unfinished = progress.map.restore
    if unfinished.pending_shards:
        command = format_restore_command(unfinished)
        raise ClusterError(
            f"{len(unfinished.pending_shards)} shards are not installed, and cannot run",
            f"install what remains of them with `{command} --accept-partial`",
        )
    if not dry_run:
        await domains.unmark_restore()
        client.attempt = unfinished.attempt
        await client.finish()
    return True
