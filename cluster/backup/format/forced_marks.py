"""The files that record a forced recovery from which the store has no backup yet.

Without one, the abandoned history would pass for the latest state of its shard. Only the name of
such a file matters. Releases up to 1.0.0 ignore it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from mailraft.cluster.backup.format.envelope import BackupFileKind, seal
from mailraft.cluster.backup.format.manifest import BackupManifest
from mailraft.cluster.backup.format.store import BackupStore

_NAME = re.compile(r".*/(\d+)-(\d+)")


def write_forced_marks(store: BackupStore, cluster_id: str, histories: Mapping[int, int]) -> None:
    """Record that each of the shards has continued in the history with the given number."""
    for group, history in histories.items():
        store.put(f"{_format_prefix(cluster_id)}{group}-{history}", seal(BackupFileKind.MARK, b""))


def find_abandoned(store: BackupStore, newest: BackupManifest) -> set[int]:
    """Return the shards that had a forced recovery after the newest backup of a cluster."""
    marks = _iter_marks(store, newest.cluster_id)
    return {group for _, group, history in marks if history > newest.history(group)}


def delete_forced_marks(store: BackupStore, manifest: BackupManifest) -> None:
    """Delete the marks of the histories that a stored backup has reached."""
    marks = _iter_marks(store, manifest.cluster_id)
    if names := [name for name, group, history in marks if history <= manifest.history(group)]:
        store.delete(*names)


def describe_abandoned(group: int) -> str:
    return (
        f"the newest state of shard {group} in the store was abandoned in a forced recovery, and "
        "the mail that has arrived since then is in no backup"
    )


def _iter_marks(store: BackupStore, cluster_id: str) -> Iterator[tuple[str, int, int]]:
    for name, _ in store.list(_format_prefix(cluster_id)):
        if match := _NAME.fullmatch(name):
            yield name, int(match[1]), int(match[2])


def _format_prefix(cluster_id: str) -> str:
    return f"clusters/{cluster_id}/forced/"
