"""Keeps two clusters with the same ID, such as a copy and its original, out of one backup store.

Their logs use the same indexes for different mail, so each would corrupt the other's archive and
incremental backups. A writer therefore gives the nodes a new random token, and then stores it in
the owner file. A cluster whose nodes do not know the stored token is refused, and leaves a conflict
file that stops all prunes (docs/design/buckets.md).

The token is replaced before each backup, and once a minute while entries are archived. Each node
keeps the recent tokens outside the log, so the check needs no feature level and no write to a
shard. One node that knows the stored token proves that the cluster continues the store's history.
"""

from __future__ import annotations

import json
import logging
import secrets
import time
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from mailraft.cluster.backup.cluster_clock import ClusterClock
from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError, seal, unseal
from mailraft.cluster.backup.format.manifest import format_conflict_name, format_owner_name
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.shard_map import list_members
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import backup_service_pb2 as pb

if TYPE_CHECKING:
    from mailraft.cluster.backup.node_client import BackupNodeClient

log = logging.getLogger(__name__)


class StoreSharedError(ClusterError):
    """Two clusters with the same ID have tried to write to the backup store."""

    reason = "BACKUP_STORE_SHARED"


@dataclass(frozen=True, slots=True)
class _OwnerRecord:
    store_id: str
    token: str = ""
    nodes: Collection[int] = ()  # The nodes that have stored the token.
    disks: Mapping[str, str] = field(default_factory=dict)  # Their disk IDs, by node number.


class StoreOwnership:
    """One writer's proof that the store continues the history of its cluster."""

    def __init__(self, nodes: BackupNodeClient, store: BackupStore) -> None:
        self._nodes, self._store = nodes, store
        self._token, self._renewed_s = "", float("-inf")
        self.clock = ClusterClock()  # Each renewal of the token sets it.

    async def confirm(self, max_age_s: float = 0.0) -> None:
        """Raise StoreSharedError if another cluster with the same ID has written to the store.

        The token is renewed unless this object has done so within `max_age_s`.
        """
        store, cluster_id = self._store, self._nodes.map.cluster_id
        record = await call_store(store, _read_owner, store, cluster_id)
        if record.token == self._token and time.monotonic() < self._renewed_s + max_age_s:
            return
        token = secrets.token_hex(16)
        responses = await self._nodes.renew_store_token(
            pb.RenewStoreTokenRequest(
                store_id=record.store_id, current_token=record.token, new_token=token
            )
        )
        self.clock.observe(each.time_ms for each in responses.values())
        is_known = any(each.knows_token for each in responses.values())
        if not is_known and _is_denied(record, responses):
            conflict = seal(BackupFileKind.OWNER, b"{}")
            await call_store(store, store.put, format_conflict_name(cluster_id), conflict)
            raise StoreSharedError(
                "another cluster with the same ID has written to this backup store; one of the two "
                "was started from a copy or a snapshot of the data directories",
                "use another store or prefix for this cluster (docs/backup.md)",
            )
        members = set(list_members(self._nodes.map))
        has_silent_holders = any(e in members and e not in responses for e in record.nodes)
        # A token on a minority could be lost, and a silent node may know that this is a copy.
        if 2 * len(responses) > len(members) and (is_known or not has_silent_holders):
            disks = {str(node): each.disk_id for node, each in responses.items()}
            record = _OwnerRecord(record.store_id, token, sorted(responses), disks)
            sealed = seal(BackupFileKind.OWNER, json.dumps(asdict(record)).encode())
            await call_store(store, store.put, format_owner_name(cluster_id), sealed)
        self._token, self._renewed_s = record.token, time.monotonic()


def check_no_conflict(store: BackupStore, cluster_id: str) -> None:
    """Raise StoreSharedError if a cluster with this ID has been refused by the store."""
    if store.has(format_conflict_name(cluster_id)):
        raise StoreSharedError(
            "nothing is pruned, because two clusters with the same ID have used this backup store",
            "if the store belongs to the original and the copy no longer uses it, run "
            "`mailraft backup prune --keep N --force` (docs/backup.md)",
        )


def _is_denied(record: _OwnerRecord, responses: Mapping[int, pb.RenewStoreTokenResponse]) -> bool:
    """Return whether nodes lack the token for another reason than the loss of their disks."""
    denials = {node: responses[node] for node in record.nodes if node in responses}
    if any(each.knows_store for each in denials.values()):
        return True
    # A copy that was made before the first backup has the same disks, but no token at all.
    unexplained = [n for n, each in denials.items() if not _is_replaced(record, n, each.disk_id)]
    return 2 * len(unexplained) > len(record.nodes)


def _is_replaced(record: _OwnerRecord, node: int, disk_id: str) -> bool:
    """Return whether a node is known to have another disk than the one that stored the token."""
    earlier_id = record.disks.get(str(node), "")
    return bool(earlier_id and disk_id) and earlier_id != disk_id


def _read_owner(store: BackupStore, cluster_id: str) -> _OwnerRecord:
    name = format_owner_name(cluster_id)
    try:
        fields = json.loads(unseal(BackupFileKind.OWNER, name, store.get(name)))
        disks = fields.get("disks", {})  # Releases before 1.1.0 do not record them.
        return _OwnerRecord(fields["store_id"], fields["token"], fields["nodes"], disks)
    except DamagedBackupError as error:  # The file contains no mail, and must not stop backups.
        log.warning("replacing the owner file of the backup store: %s", error)
    except NotStoredError:
        pass
    return _OwnerRecord(secrets.token_hex(16))
