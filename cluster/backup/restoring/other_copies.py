"""Gives a restored shard the bodies that its base backup lacks, from elsewhere in the store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from mailraft.cluster.backup.body_search import BodySearch
from mailraft.cluster.backup.format.manifest import BackupManifest
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.node.repair.pack_repair import matches_record

if TYPE_CHECKING:
    from mailraft.cluster.backup.restoring.replay import RestoredShard


def load_other_copies(
    store: BackupStore, manifests: Sequence[BackupManifest], shard: RestoredShard
) -> int:
    """Search all backups and the archived log for absent bodies, and return how many they had."""
    wanted = shard.find_absent_bodies()
    if not wanted:
        return 0
    search = BodySearch(store, manifests[-1].parse_map(), shard.group, wanted)
    for found in search.iter_store(manifests[-1].cluster_id, manifests):
        for position, stored in found.items():
            row = shard.view.get(keys.blob(*position)) or b""
            # Reading the message verifies its hash, which also covers a wrong first part.
            if matches_record(stored, record_pb2.BlobRecord.FromString(row)):
                shard.add_body(position, stored)
                search.wanted.remove(position)
    return len(wanted) - len(search.wanted)
