"""The file which shows that the archive was complete when the whole cluster stopped responding.

An archive looks the same whether the cluster or the backup service has ended first. Only in the
first case does it have all the mail that clients have seen. Releases up to 1.0.0 ignore the file.
"""

from __future__ import annotations

from collections.abc import Mapping

from mailraft.cluster.backup.format.archive import (
    ArchivePosition,
    encode_head,
    read_head,
    read_head_file,
)
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError


def write_outage_mark(
    store: BackupStore, cluster_id: str, positions: Mapping[int, ArchivePosition]
) -> None:
    """Record that no shard responds, and that the log of each was archived to its end."""
    store.put(_format_name(cluster_id), encode_head(positions))


def delete_outage_mark(store: BackupStore, cluster_id: str) -> None:
    """Delete the mark, if there is one, because a shard responds again."""
    name = _format_name(cluster_id)
    if store.has(name):
        store.delete(name)


def ends_with_outage(store: BackupStore, cluster_id: str) -> bool:
    """Return whether the archive is known to end where the cluster stopped responding."""
    try:
        marked = read_head_file(store, _format_name(cluster_id))
        # An earlier release continues the archive without deleting the mark.
        return marked == read_head(store, cluster_id)
    except DamagedBackupError, NotStoredError:
        return False


def _format_name(cluster_id: str) -> str:
    return f"clusters/{cluster_id}/outage"
