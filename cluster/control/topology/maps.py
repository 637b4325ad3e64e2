"""Holds the newest cluster map that a node knows, which is replaced whenever the epoch increases.

The node's services report this map (the Maps interface), and the node acts on it (the ClusterView
interface). The node also saves a copy in its data directory. The copy lets it start while the meta
group is unavailable, and distinguishes a newly placed replica from one whose disk was lost.

The copy omits the feature level, which is stored in the data directory's own record instead. A
version that is too old finds the level there and reports it clearly, whereas it would simply fail
to parse the copy. A node that has lost its store therefore knows the epoch but not the level, and
takes the level from another map of the same epoch.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.errors import MapFileError
from mailraft.common import file_status
from mailraft.node.common.interfaces import MAP_FILE, Configuration, GroupId, Peer, ReplicaId
from mailraft.node.engine.files import sectors
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.v1 import cluster_pb2
from mailraft.wire import feature_levels
from mailraft.wire.server.revocation import RevocationList
from mailraft.wire.slots import SLOTS

log = logging.getLogger(__name__)

FILE_NAME = MAP_FILE
_VOTER = cluster_pb2.REPLICA_ROLE_VOTER


class ClusterMaps:
    """One node's current cluster map. It implements Maps and ClusterView.

    Only `save_adopted`, `rewrite_saved_map` and `is_saved_map_intact` may be called on another
    thread.
    """

    accepts_shared_certificate = False

    def __init__(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        node: int,
        *,
        file: Path | None = None,
        stored_map: cluster_pb2.ClusterMap | None = None,
        moved: Mapping[int, tuple[str, str]] | None = None,
        reach: Mapping[int, str] | None = None,
        registration_id: str = "",
    ) -> None:
        """Create the holder for the node with the number `node`.

        `stored_map` is the copy that was saved in `file`. `moved` maps a node number to an (old,
        new) address pair: the new address is used for as long as the map lists the old one. `reach`
        overrides the addresses at which only this node connects to others. Only a node with the
        setting `join` has a `registration_id`.

        Raises MapFileError if the map does not contain the node.
        """
        self._node, self._file = node, file
        self._registration_id = registration_id
        self._moved, self._reach = dict(moved or {}), dict(reach or {})
        self._adopted_replica_ids = (
            frozenset(_list_replica_ids(stored_map)) if stored_map is not None else None
        )
        self._adopted_map: cluster_pb2.ClusterMap | None = None
        self._saved_map: cluster_pb2.ClusterMap | None = None
        self._file_lock = threading.Lock()
        self._changed = asyncio.Event()
        self.revoked = RevocationList()
        self._set_map(cluster_map)

    @classmethod
    def open(
        cls, first: Path, node: int, directory: Path, *, reach: Mapping[int, str] | None = None
    ) -> ClusterMaps:
        """Load the copy in the data directory, or the initial map file `first` if there is none.

        Once a copy exists, the initial file matters only for addresses: if it was edited after the
        copy was saved, its addresses take precedence. Raises MapFileError if the initial file is
        damaged, the files belong to different clusters, or the map lacks the node.
        """
        initial, file = mapfile.load(first), directory / FILE_NAME
        if not file_status.exists(file):
            return cls(initial, node, file=file, reach=reach)
        try:
            stored_map = mapfile.load(file, sealed=True)
        except MapFileError as error:
            # The newest map will come from the peers. Without the copy, every replica that is
            # created here is treated as one that may have existed before.
            log.error("%s is damaged and is ignored (%s)", file, error)  # noqa: TRY400  # not a bug
            count_repair(directory, RepairKind.OTHER_FILE)
            return cls(initial, node, file=file, reach=reach)
        if stored_map.cluster_id != initial.cluster_id:
            raise MapFileError(
                f"{file} belongs to cluster {stored_map.cluster_id}, not {initial.cluster_id}"
            )
        moved = {}
        if first.stat().st_mtime_ns > file.stat().st_mtime_ns:
            first_address = {each.id: each.address for each in initial.nodes}
            moved = {
                each.id: (each.address, first_address[each.id])
                for each in stored_map.nodes
                if first_address.get(each.id, each.address) != each.address
            }
        newest = max(stored_map, initial, key=lambda each: each.epoch)
        return cls(newest, node, file=file, stored_map=stored_map, moved=moved, reach=reach)

    def install(self, cluster_map: cluster_pb2.ClusterMap) -> bool:
        """Install a map if it is newer than the current one, and return whether it was.

        Raises MapFileError if it is invalid or belongs to another cluster.
        """
        if cluster_map.cluster_id != self._map.cluster_id:
            raise MapFileError(f"the map belongs to another cluster, {cluster_map.cluster_id}")
        if not self.is_older_than(cluster_map.epoch, cluster_map.feature_level):
            return False
        mapfile.check(cluster_map)
        level = self.feature_level
        self._set_map(cluster_map)
        if not cluster_map.feature_level:  # The sender may have lost its store.
            self.restore_feature_level(level)
        self._changed.set()
        self._changed = asyncio.Event()
        return True

    def is_older_than(self, epoch: int, feature_level: int) -> bool:
        """Return whether a map with this epoch and this feature level would be news."""
        return (self._map.epoch, self._map.feature_level) < (epoch, feature_level)

    @property
    def has_saved_copy(self) -> bool:
        """Whether the data directory records which replicas this node has already seen."""
        return self._adopted_replica_ids is not None

    def is_replaced_by(self, node: cluster_pb2.Node) -> bool:
        """Return whether this node's entry in a map belongs to another volume."""
        return node.registration_id not in ("", self._get_registration_id(node))

    def _get_registration_id(self, node: cluster_pb2.Node) -> str:
        # A peer may learn of this node's registration before the node itself does.
        if node.id == self._node and self._registration_id:
            return self._registration_id
        return node.registration_id

    def forget_saved_copy(self) -> None:
        """Treat every replica in the map as one that may have existed on this node before."""
        self._adopted_replica_ids = None

    # ---- Maps ------------------------------------------------------------------------------------

    def current(self) -> cluster_pb2.ClusterMap:
        return self._map

    async def wait_newer(self, epoch: int, timeout_s: float) -> None:
        if self._map.epoch > epoch:
            return
        try:
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        except TimeoutError:
            return

    # ---- ClusterView -----------------------------------------------------------------------------

    @property
    def cluster_id(self) -> str:
        return self._map.cluster_id

    @property
    def node(self) -> int:
        return self._node

    @property
    def epoch(self) -> int:
        return self._map.epoch

    @property
    def feature_level(self) -> int:
        return self._map.feature_level or feature_levels.FIRST

    def restore_feature_level(self, level: int) -> None:
        if level > self.feature_level:
            raised = _copy(self._map)
            raised.feature_level = level
            self._set_map(raised)

    def peers(self) -> Sequence[Peer]:
        return self._peers

    def groups(self) -> Sequence[tuple[GroupId, Configuration]]:
        return self._groups

    def configuration_version(self, group: GroupId) -> int:
        return self._versions.get(group, 0)

    def members(self, group: GroupId) -> Configuration | None:
        return self._members.get(group)

    def shard_of_slot(self, slot: int) -> GroupId:
        return self._shard_of_slot[slot]

    def list_children(self, group: GroupId) -> Mapping[GroupId, int]:
        return self._children.get(group, {})

    def is_split_off(self, group: GroupId) -> bool:
        return group in self._split_off

    def get_pending_attempt(self, group: GroupId) -> int:
        return self._map.restore.attempt if group in self._pending else 0

    def is_new(self, replica: ReplicaId) -> bool:
        return self._adopted_replica_ids is not None and replica not in self._adopted_replica_ids

    def mark_adopted(self) -> None:
        self._adopted_map = self._map
        self._adopted_replica_ids = frozenset(_list_replica_ids(self._map))

    @property
    def needs_saving(self) -> bool:
        return self._file is not None and self._adopted_map is not self._saved_map

    def save_adopted(self) -> None:
        with self._file_lock:
            file = self._file if self._saved_map is not None else None
            is_lost = file and (not file_status.exists(file) or sectors.is_unreadable(file))
            self._save(self._adopted_map)
            if file and is_lost:  # The scrub can no longer find this damage.
                count_repair(file.parent, RepairKind.OTHER_FILE)

    def rewrite_saved_map(self) -> None:
        # A newer map may list replicas that are not durable yet. After a power failure, they would
        # be taken for replicas whose data was lost.
        with self._file_lock:
            self._save(self._saved_map)

    def _save(self, cluster_map: cluster_pb2.ClusterMap | None) -> None:
        if self._file is None or cluster_map is None:
            return
        saved = _copy(cluster_map)
        saved.ClearField("feature_level")
        mapfile.save(self._file, saved, sealed=True)
        self._saved_map = cluster_map

    def is_saved_map_intact(self) -> bool:
        if self._file is None:
            return True
        if self._saved_map is None and not file_status.exists(self._file):
            return True  # A new node has yet to save its first map.
        try:
            with self._file_lock:
                mapfile.load(self._file, sealed=True)
        except MapFileError:
            return False
        return True

    # ---- helpers ---------------------------------------------------------------------------------

    def _set_map(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        members = [
            each for each in cluster_map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED
        ]
        if self._node not in {each.id for each in members}:
            raise MapFileError(f"the cluster map has no node {self._node}")
        self._map = cluster_map = self._apply_moved_addresses(cluster_map)
        self.revoked.update(cluster_map.revocations)
        self._shard_of_slot = [0] * SLOTS
        for part in cluster_map.slots:
            size = part.last_slot - part.first_slot + 1
            self._shard_of_slot[part.first_slot : part.last_slot + 1] = [part.shard] * size
        self._peers = tuple(
            Peer(
                each.id,
                each.name,
                self._reach.get(each.id, each.address),
                each.zone,
                each.host,
                self._get_registration_id(each),
            )
            for each in members
        )
        origins = {each.id: each.origin for each in cluster_map.shards if each.HasField("origin")}
        self._split_off = frozenset(origins)
        self._pending = frozenset(cluster_map.restore.pending_shards)
        self._children: dict[GroupId, dict[GroupId, int]] = {}
        for child, origin in origins.items():
            self._children.setdefault(origin.parent_shard, {})[child] = origin.split_slot
        all_groups = [cluster_map.meta, *cluster_map.shards]
        self._versions = {each.id: each.configuration_version for each in all_groups}
        self._members = {each.id: _build_configuration(each) for each in all_groups}
        self._groups = tuple(
            (shard.id, self._members[shard.id])
            for shard in all_groups
            if any(replica.node_id == self._node for replica in shard.replicas)
        )

    def _apply_moved_addresses(self, cluster_map: cluster_pb2.ClusterMap) -> cluster_pb2.ClusterMap:
        if not self._moved:
            return cluster_map
        changed = _copy(cluster_map)
        for node in changed.nodes:
            before, after = self._moved.get(node.id, ("", ""))
            if node.address == before:
                node.address = after
            else:
                self._moved.pop(node.id, None)
        return changed


def _copy(cluster_map: cluster_pb2.ClusterMap) -> cluster_pb2.ClusterMap:
    copy = cluster_pb2.ClusterMap()
    copy.CopyFrom(cluster_map)
    return copy


def _list_replica_ids(cluster_map: cluster_pb2.ClusterMap) -> list[ReplicaId]:
    return [
        replica.replica_id
        for shard in (cluster_map.meta, *cluster_map.shards)
        for replica in shard.replicas
    ]


def _build_configuration(shard: cluster_pb2.Shard) -> Configuration:
    voters = sorted(each.replica_id for each in shard.replicas if each.role == _VOTER)
    learners = sorted(each.replica_id for each in shard.replicas if each.role != _VOTER)
    return Configuration(shard.configuration_version, tuple(voters), tuple(learners))
