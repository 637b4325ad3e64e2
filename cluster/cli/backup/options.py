"""The options that select a backup store and its keys."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from mailraft.cluster.backup.format.store import BackupStore

StoreOption = Annotated[
    str,
    typer.Option(
        "--store",
        envvar="MAILRAFT_BACKUP_STORE",
        metavar="STORE",
        help="Directory or s3://BUCKET/PREFIX that holds the backups.",
    ),
]
_KEY_FILE = typer.Option(
    "--key-file",
    envvar="MAILRAFT_BACKUP_KEY_FILE",
    metavar="FILE",
    help="Key file of an encrypted backup store.",
)
KeyFileOption = Annotated[Path | None, _KEY_FILE]
RequiredKeyFileOption = Annotated[Path, _KEY_FILE]
ClusterIdOption = Annotated[
    str,
    typer.Option(
        "--of",
        metavar="CLUSTER",
        help="Cluster ID, if the store holds backups of several clusters.",
    ),
]
ScratchOption = Annotated[
    Path | None,
    typer.Option(
        "--scratch",
        metavar="FOLDER",
        help="Directory for temporary files, with space for one shard. Default: TMPDIR, or else "
        "/var/tmp.",
    ),
]


def open_store(
    store: str, requested_cluster_id: str, key_file: Path | None = None
) -> tuple[BackupStore, str]:
    """Open the backup store and return it with the ID of the cluster whose backups are used.

    Raises NoStoreError, BackupKeyError or BackupNotFoundError.
    """
    from mailraft.cluster.backup.format.manifest import find_only_cluster
    from mailraft.cluster.backup.stores.opening import open_backup_store

    backup_store = open_backup_store(store, key_file)
    return backup_store, requested_cluster_id or find_only_cluster(backup_store)
