"""The options of a cluster restore, and their record in the cluster map."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from mailraft.cluster.backup.restoring.shard_survey import (
    BackupReader,
)
from mailraft.common.progress import ProgressBar, SilentProgress
from mailraft.internal.v1 import meta_pb2

ProgressFactory = Callable[[str, int], AbstractContextManager[ProgressBar]]


@dataclass(frozen=True, slots=True)
class ClusterRestoreOptions:
    """How a cluster is restored. See `restore.restore_cluster` for the shared options."""

    requeue: bool = False
    cold_pack_bytes: int = 0
    dry_run: bool = False
    copy: bool = False  # Copy the accounts even if the shards could be installed.
    # By default, UIDVALIDITY values are kept only if the archived log is complete.
    renew_uid_validity: bool | None = None
    before_writing: Callable[[], Awaitable[object]] | None = None
    # This shows the progress of one stage, given its description and its size in bytes.
    show_progress: ProgressFactory = lambda *_: nullcontext(SilentProgress())
    announce: Callable[[str], None] = lambda _: None  # This learns early that IDs will change.

    async def prepare_cluster(self) -> None:
        if self.before_writing is not None:
            await self.before_writing()


def describe_goal(reader: BackupReader) -> meta_pb2.BeginRestore:
    """Return the first step of a restore, with what a later attempt must have in common with it."""
    return meta_pb2.BeginRestore(
        source_cluster_id=reader.cluster_id, at_time_ms=reader.at_ms or 0, backup_id=reader.backup
    )
