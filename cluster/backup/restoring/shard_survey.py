"""Reads all shards of a backup once, before a restore changes anything."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from mailraft.cluster.backup.concurrency import call_in_thread
from mailraft.cluster.backup.format.archive import read_head
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import BackupManifest, SlotOwner
from mailraft.cluster.backup.format.outage_mark import ends_with_outage
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.restoring.account import iter_account_ids
from mailraft.cluster.backup.restoring.account_restore import check_none_lost
from mailraft.cluster.backup.restoring.known_backups import KnownBackups
from mailraft.cluster.backup.restoring.names import has_web_records
from mailraft.cluster.backup.restoring.replay import (
    SCRATCH_OPTION,
    RestoredShard,
    open_empty_shard,
    reconstruct_shard,
)
from mailraft.cluster.backup.restoring.shard_bodies import check_bodies
from mailraft.cluster.backup.restoring.shard_rewrite import is_installed
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.common.concurrency import run_concurrently
from mailraft.common.temporary_files import TemporarySpace
from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries.documents import scan_documents
from mailraft.wire import documents
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.slots import SLOTS

# This many shards are read at once. Each needs a temporary engine with its metadata.
CONCURRENT_SHARDS = 4


@dataclass(slots=True, eq=False)
class SurveyedShard:
    """What one shard of a backup holds at the restored time."""

    slots: set[int]
    position: tuple[int, int, bytes] = (0, 0, b"")
    history: int = 0
    clock_ms: int = 0
    size_bytes: int = 0  # The estimated disk space of a replica.
    accounts: int = 0
    messages: int = 0
    mail_bytes: int = 0
    documents: int = 0
    has_cold_bodies: bool = False
    has_queued_mail: bool = False
    has_web_records: bool = False
    needs_body_search: bool = False  # Bodies are absent, or another backup had to be used.
    failure: str = ""  # Why nothing can be restored of this shard.
    notes: list[str] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)  # The messages whose bodies are lost.


@dataclass(frozen=True, slots=True)
class BackupReader:
    """Reconstructs the shards of one cluster at one time, without their bodies."""

    store: BackupStore
    cluster_id: str
    at_ms: int | None = None
    backup: str = ""
    accept_partial: bool = False
    scratch_directory: Path | None = None

    @asynccontextmanager
    async def open_shard(
        self, slot: int, *, checks_bodies: bool, on_progress: Callable[[int], None]
    ) -> AsyncIterator[RestoredShard]:
        """Reconstruct the owner of a slot in a thread, for the duration of the block."""
        check = partial(check_bodies, self.store, on_progress=on_progress)
        reconstruction = reconstruct_shard(
            self.store,
            self.cluster_id,
            SlotOwner(slot),
            self.at_ms,
            backup=self.backup,
            without_bodies=True,
            accept_partial=self.accept_partial,
            find_unreadable=check if checks_bodies else lambda _: [],
            scratch_directory=self.scratch_directory,
            on_progress=on_progress,
        )
        stack = ExitStack()
        try:
            yield await call_in_thread(stack.enter_context, reconstruction)
        except BaseException as error:
            # The temporary engine reports a failure of its disk in its own words.
            await call_in_thread(stack.__exit__, type(error), error, error.__traceback__)
            raise
        await call_in_thread(stack.close)

    @asynccontextmanager
    async def open_surveyed(self, shard: SurveyedShard, slot: int) -> AsyncIterator[RestoredShard]:
        """Reconstruct a shard as the survey did. One that has failed is empty."""
        if shard.failure:
            with open_empty_shard(self.cluster_id, self.scratch_directory) as empty:
                yield empty
            return
        async with self.open_shard(
            slot, checks_bodies=shard.needs_body_search, on_progress=lambda _: None
        ) as opened:
            yield opened

    def find_manifest(self) -> BackupManifest:
        """Return the backup from which the restore probably starts. Raises DamagedBackupError."""
        known = KnownBackups(self.store, self.cluster_id)
        known.check_usable(self.backup)
        named = [each for each in known.manifests if each.id == self.backup]
        at_ms = self.at_ms
        earlier = [each for each in known.manifests if at_ms is None or each.began_ms <= at_ms]
        return (named or earlier or known.manifests)[-1]

    def require_scratch_space(self, manifest: BackupManifest) -> None:
        """Raise TemporarySpaceError unless the shards that are read together fit."""
        sizes = sorted(sum(each.size_bytes for each in shard.state) for shard in manifest.shards)
        space = TemporarySpace.choose(self.scratch_directory, SCRATCH_OPTION)
        space.require(sum(sizes[-CONCURRENT_SHARDS:]), "the metadata of the shards")

    def has_complete_log(self) -> bool:
        """Return whether the backup service archived the log until the cluster was lost."""
        if not ends_with_outage(self.store, self.cluster_id):
            return False
        return self.find_archive_end_ms() >= self.find_manifest().began_ms

    def find_archive_end_ms(self) -> int:
        """Return the time until which the log of all shards is archived, or 0 if it is unknown."""
        try:
            head = read_head(self.store, self.cluster_id)
        except DamagedBackupError:
            return 0
        return min((each.time_ms for each in head.values()), default=0)


async def survey_shards(
    reader: BackupReader, manifest: BackupManifest, on_progress: Callable[[int], None]
) -> list[SurveyedShard]:
    """Read every shard, and return them in the order of their slots.

    Raises the error that would interrupt a restore, unless `accept_partial` is set.
    """
    remaining = set(range(SLOTS))
    surveyed: list[SurveyedShard] = []
    results: dict[int, SurveyedShard] = {}

    async def survey(slot: int) -> None:
        results[slot] = await _survey_shard(reader, manifest, slot, on_progress)

    # Only the replay shows which shards were split off after the base backup.
    while remaining:
        unread = (manifest.collect_slots(each.group) & remaining for each in manifest.shards)
        slots = sorted(min(each) for each in unread if each)
        await run_concurrently((partial(survey, each) for each in slots), CONCURRENT_SHARDS)
        for slot in slots:
            if slot in remaining:
                shard = results[slot]
                shard.slots &= remaining
                remaining -= shard.slots
                surveyed.append(shard)
    return sorted(surveyed, key=lambda each: min(each.slots))


def compute_fingerprint(cluster_id: str, shards: Sequence[SurveyedShard]) -> bytes:
    """Return a hash that changes whenever the restore would install something else."""
    states = [(min(each.slots), each.position, len(each.damaged)) for each in shards]
    return hashlib.sha256(repr((cluster_id, states)).encode()).digest()


async def _survey_shard(
    reader: BackupReader, manifest: BackupManifest, slot: int, on_progress: Callable[[int], None]
) -> SurveyedShard:
    try:
        async with reader.open_shard(slot, checks_bodies=True, on_progress=on_progress) as shard:
            if not reader.accept_partial:
                check_none_lost(shard.unreadable)
            return await call_in_thread(_describe_shard, shard)
    except (DamagedBackupError, NotStoredError) as error:
        if not reader.accept_partial:
            raise
        saved = manifest.shard(SlotOwner(slot))
        assert saved is not None, "a backup assigns every slot"
        slots = manifest.collect_slots(saved.group)
        return SurveyedShard(slots, failure=f"shard {saved.group}: {error}")


def _describe_shard(shard: RestoredShard) -> SurveyedShard:
    result = SurveyedShard(
        slots=shard.collect_slots(),
        position=shard.position,
        history=shard.history,
        clock_ms=shard.clock_ms,
        has_cold_bodies=_has_rows(shard, *keys.COLD_BODIES),
        has_web_records=has_web_records(shard),
        needs_body_search=bool(shard.omitted or shard.lost_bodies or shard.notes),
        notes=shard.notes,
        damaged=shard.unreadable,
    )
    for account_id in iter_account_ids(shard):
        prefix = account_key_prefix(account_id)
        record = record_pb2.AccountRecord.FromString(
            shard.view.get(keys.account_record(prefix)) or b""
        )
        result.accounts += account_id != WEB_ACCOUNT
        result.messages += record.used_messages
        result.mail_bytes += record.used_bytes
        names = (name for name, _ in scan_documents(shard.view, account_id, shard.clock_ms))
        result.documents += sum(
            is_installed(documents.get_kind(each, account_id)) for each in names
        )
        result.has_queued_mail |= bool(list_queue_documents(shard, account_id))
    result.size_bytes = shard.estimate_bytes()
    return result


def list_queue_documents(shard: ShardState, account_id: str) -> Collection[str]:
    """Return the names of the entries and chunks of an account's queued mail."""
    prefix = account_key_prefix(account_id)
    first = keys.document(prefix, documents.QUEUE.prefix)
    rows = shard.view.scan(first, keys.prefix_end(first))
    names = (key.removeprefix(keys.document(prefix)).decode() for key, _ in rows)
    return [each for each in names if documents.is_queued_mail("/".join(each.split("/")[:3]))]


def _has_rows(shard: RestoredShard, start: bytes, end: bytes) -> bool:
    return next(iter(shard.view.scan(start, end)), None) is not None
