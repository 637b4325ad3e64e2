"""Opens a node's store, and gives up no more of a damaged one than is necessary.

In order of preference, damaged files are restored, a store that has lost writes rejoins with its
data, the replicas in a lost table are emptied, or the whole store is replaced. In the last two
cases, the old data stays in quarantine until the replicas have been rebuilt (see repairs.py).
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from mailraft.common import file_status
from mailraft.node.common.interfaces import ClusterView, Configuration
from mailraft.node.engine.errors import (
    CorruptionError,
    DiskError,
    EngineError,
    FileDamagedError,
    LostWritesError,
    ReadFailedError,
)
from mailraft.node.engine.files import lost_files, manifest, parity, quarantine, restoration
from mailraft.node.engine.files.data_directory import check_not_in_use
from mailraft.node.engine.files.lost_files import LostFile
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.node.engine.files.watermark import sync_path
from mailraft.node.engine.options import StoreOptions
from mailraft.node.engine.store import (
    COPY_DIRECTORY,
    DATABASE_DIRECTORY,
    WATERMARK_FILE,
    NodeStore,
)

log = logging.getLogger(__name__)

SCRUB_FILE = "scrub.json"
_STORE_ENTRIES = (WATERMARK_FILE, SCRUB_FILE, DATABASE_DIRECTORY)


class _ShortManifestError(CorruptionError):
    """The store has lost writes, and its manifest does not list all of its tables."""


def open_store(directory: Path, view: ClusterView, options: StoreOptions) -> NodeStore:
    """Open a node's store, after repairing or giving up what keeps it from opening.

    Raises the same errors as `NodeStore.open`. The error of a damaged store is raised if no peers
    have its data, if another store is already in quarantine, or if the disk has only failed a read.
    """
    # The repairs that precede the opening must not change the files of a running node.
    check_not_in_use(directory / DATABASE_DIRECTORY)
    quarantine.clean_up(directory)
    reason = quarantine.read_damage_marker(directory)
    if reason is not None and not has_peers(view) and not _list_lost(directory):
        raise CorruptionError(f"{directory} is damaged, and no other node has its data: {reason}")
    if reason is None:
        try:
            return _open_restored(directory, view, options)
        except CorruptionError as error:
            if isinstance(error, ReadFailedError) or not has_peers(view):
                raise
            # A store that does not open cannot vote, so its shards have nothing to spare.
            reason = str(error)
            _require_no_quarantine(directory, reason)
            _record_lost_tables(directory / DATABASE_DIRECTORY, error)
            quarantine.mark_damaged(directory, reason)
    lost = _list_lost(directory)
    if lost and not any(each.affects_store for each in lost):
        _give_up_tables(directory, view, options, lost, reason)
        return open_store(directory, view, options)
    quarantine.move_to_quarantine(directory, _STORE_ENTRIES)
    count_repair(directory, RepairKind.REPLICA)
    log.critical(
        "the store of this node is damaged (%s): it is quarantined in %s, and all replicas "
        "will be rebuilt from their peers",
        reason,
        directory / quarantine.QUARANTINE_DIRECTORY,
    )
    return _open(directory, view, options)


def has_peers(view: ClusterView) -> bool:
    """Return whether every local group has a majority of its voters on other nodes.

    If so, the other nodes have every committed entry.
    """
    return all(has_majority_without_one(configuration) for _, configuration in view.groups())


def has_majority_without_one(configuration: Configuration) -> bool:
    """Return whether a group's voters still form a majority when one of them is missing."""
    voters = len(configuration.voters)
    return voters - 1 > voters // 2


def _require_no_quarantine(directory: Path, reason: str) -> None:
    """Raise CorruptionError if a copy is in quarantine, because it may be the last of some data."""
    earlier_reason = quarantine.read_reason(directory)
    if earlier_reason is not None:
        raise quarantine.build_repeated_damage_error(directory, reason, earlier_reason)


def _list_lost(directory: Path) -> list[LostFile]:
    return lost_files.load(directory / DATABASE_DIRECTORY)


def _open(directory: Path, view: ClusterView, options: StoreOptions) -> NodeStore:
    """Open the store, and read what the node needs to host its replicas."""
    store = NodeStore.open(directory, cluster_id=view.cluster_id, node=view.node, options=options)
    try:
        for group, _ in store.groups():
            store.applied(group)
    except BaseException:
        with suppress(DiskError):
            store.close()
        raise
    return store


def _open_restored(directory: Path, view: ClusterView, options: StoreOptions) -> NodeStore:
    database = directory / DATABASE_DIRECTORY
    has_damaged_log = restoration.restore_before_open(database, directory / WATERMARK_FILE)
    # Opening deletes the log records after a damaged one, and the tables that the manifest lacks.
    # They may exist nowhere else, unless they were never durable.
    is_doubtful = has_damaged_log or restoration.may_lack_tables(database)
    has_quarantine = quarantine.read_reason(directory) is not None
    unreadable = restoration.list_unreadable_logs(database) if has_damaged_log else []
    if unreadable and (has_quarantine or not has_peers(view)):
        raise ReadFailedError(f"{unreadable[0]} cannot be read, because its disk fails")
    if not is_doubtful or has_quarantine:
        return _open_verified(directory, view, options)
    copy = partial(_link_database, database)
    quarantine.copy_to_quarantine(directory, quarantine.LOST_WRITES_REASON, copy)
    try:
        _give_up_unreadable_writes(directory, unreadable)
        store = _open_verified(directory, view, options)
    except (EngineError, OSError) as error:
        if isinstance(error, _ShortManifestError):
            shutil.rmtree(database)
            (directory / quarantine.QUARANTINE_DIRECTORY / COPY_DIRECTORY).replace(database)
        quarantine.drop(directory)
        raise
    if not any(store.is_lost(group) for group, _ in store.groups()):
        quarantine.drop(directory)
    return store


def _give_up_unreadable_writes(directory: Path, logs: Sequence[Path]) -> None:
    """Let a store open whose write-ahead log has a bad sector, with all replicas rejoining."""
    for path in logs:
        # The watermark lags, so only its absence makes sure that the loss is noticed.
        (directory / WATERMARK_FILE).unlink(missing_ok=True)
        sync_path(directory)
        restoration.replace_unreadable_log(path)


def _open_verified(directory: Path, view: ClusterView, options: StoreOptions) -> NodeStore:
    """Open the store. If a file is damaged, verify and restore all tables, and try again."""
    database = directory / DATABASE_DIRECTORY
    is_verified = False
    while True:
        lost = _list_lost(directory)
        suspended = frozenset(each.family for each in lost)
        try:
            return _open_rejoining(directory, view, replace(options, suspended_families=suspended))
        except FileDamagedError as error:
            tables = lost_files.describe_tables(database)
            if not is_verified:
                log.error("%s. All tables are verified now", error)  # noqa: TRY400  # not a bug
                irreparable = restoration.restore_tables(database / name for name in tables)
                lost_files.save(database, {*lost, *(tables[each.name] for each in irreparable)})
                is_verified = True
                continue
            # The store may open if no compaction reads the table.
            table = tables.get(error.file_name)
            if isinstance(error, ReadFailedError) or table is None or table in lost:
                raise
            lost_files.save(database, [*lost, table])


def _open_rejoining(directory: Path, view: ClusterView, options: StoreOptions) -> NodeStore:
    """Open the store. If it has lost writes, its replicas rejoin with the data that they have."""
    database = directory / DATABASE_DIRECTORY
    path = manifest.find_current(database)
    # Opening the store replaces its manifest, and deletes the tables that it does not list.
    is_listed = path is not None and file_status.exists(path)
    listing = path.read_bytes() if path is not None and is_listed else b""
    tables = restoration.list_tables(database) if is_listed else []
    try:
        return _open(directory, view, options)
    except LostWritesError as error:
        # Unlike a shortened log, a shortened manifest does not leave a consistent store.
        if not is_listed or restoration.has_unlisted(listing, tables):
            raise _ShortManifestError(str(error)) from error
        log.critical("%s", error)
    except DiskError as error:
        if "Corruption" in str(error):  # A compaction has begun at once, and has met damage.
            raise FileDamagedError(str(error)) from error
        raise
    NodeStore.accept_lost_writes(
        directory, cluster_id=view.cluster_id, node=view.node, options=options
    )
    count_repair(directory, RepairKind.WAL)
    return _open(directory, view, options)


def _record_lost_tables(database: Path, error: CorruptionError) -> None:
    """Record the tables that keep a store from opening, or none if the cause is another file."""
    lost: list[LostFile] = []
    if isinstance(error, FileDamagedError) and error.file_name.endswith(".sst"):
        with suppress(FileDamagedError):
            tables = lost_files.describe_tables(database)
            names = {each.name for each in lost_files.load(database)} | {error.file_name}
            irreparable = restoration.restore_tables(database / name for name in tables)
            names |= {each.name for each in irreparable}
            if error.file_name in tables:
                lost = [tables[name] for name in sorted(names & tables.keys())]
    lost_files.save(database, lost)


def _give_up_tables(
    directory: Path, view: ClusterView, options: StoreOptions, lost: Sequence[LostFile], reason: str
) -> None:
    """Remove lost tables, and empty the replicas in them. An interrupted call can be repeated."""
    database = directory / DATABASE_DIRECTORY
    if quarantine.read_reason(directory) is None:
        quarantine.copy_to_quarantine(directory, reason, partial(_link_database, database))
    path = manifest.find_current(database)
    try:
        if path is None:
            raise FileDamagedError(f"{database / 'CURRENT'} names no manifest")
        numbers = {int(Path(each.name).stem) for each in lost}
        listed = manifest.parse_manifest(path.read_bytes()).tables
        manifest.remove_tables(path, [listed[each] for each in sorted(numbers & listed.keys())])
        sync_path(database)
        with closing(_open_rejoining(directory, view, options)) as store:
            for each in lost:
                store.empty_groups(each.first_group, each.last_group)
    except CorruptionError as error:
        if isinstance(error, ReadFailedError):
            raise
        _add_lost_table(database, lost, error)
        return
    log.critical(
        "this node has given up its replicas in the damaged tables (%s). They will be rebuilt "
        "from their peers, and their old data stays in %s until then",
        reason,
        directory / quarantine.QUARANTINE_DIRECTORY,
    )
    count_repair(directory, RepairKind.REPLICA)
    quarantine.remove_damage_marker(directory)
    lost_files.save(database, [])


def _add_lost_table(database: Path, lost: Sequence[LostFile], error: CorruptionError) -> None:
    """Add the table that an error names to the lost ones, or raise the error."""
    name = error.file_name if isinstance(error, FileDamagedError) else ""
    further = lost_files.describe_tables(database).get(name)
    if further is None or further in lost or further.affects_store:
        raise error
    lost_files.save(database, [*lost, further])


def _link_database(database: Path, target: Path) -> None:
    """Copy a closed database, sharing the files that never change."""
    copy = target / COPY_DIRECTORY
    copy.mkdir()
    for path in filter(Path.is_file, database.iterdir()):
        if path.suffix in (".sst", ".blob", ".log") or path.name.startswith(parity.PREFIX):
            os.link(path, copy / path.name)
        elif path.name.startswith(("MANIFEST-", "CURRENT", "rocksdict-config")):
            shutil.copyfile(path, copy / path.name)
            sync_path(copy / path.name)
    sync_path(copy)
