"""Formats the command that resumes the restore of a cluster, for its alarm and for errors."""

from __future__ import annotations

import datetime as dt

from mailraft.v1 import cluster_pb2


def format_restore_command(unfinished: cluster_pb2.ClusterRestore) -> str:
    """Return the command that resumes a restore. The cluster does not know the store."""
    command = f"mailraft restore cluster --store STORE --of {unfinished.source_cluster_id}"
    if unfinished.at_time_ms:
        moment = dt.datetime.fromtimestamp(unfinished.at_time_ms / 1000, dt.UTC)
        command += f" --at {moment.isoformat(timespec='milliseconds').replace('+00:00', 'Z')}"
    if unfinished.backup_id:
        command += f" --backup {unfinished.backup_id}"
    return command
