"""Creates, validates, saves and loads cluster map files.

A map file is the protobuf JSON of mailraft.v1.ClusterMap. Every process of a new cluster starts
from the same file. After that the meta group owns the map (cluster/control/meta), and each node
saves a copy of it.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

import google_crc32c
from google.protobuf import json_format

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.control.topology.placement import place
from mailraft.cluster.control.topology.witnesses import FULL_VOTERS_MIN, select_shard_nodes
from mailraft.cluster.control.topology.zones import PlacementError, PlacementNode
from mailraft.cluster.errors import MapFileError, TooOldError
from mailraft.common import file_status, private_files, textfile
from mailraft.node.common.interfaces import META_GROUP, get_node_number, is_witness, replica_id
from mailraft.router.core.ring import divide_slots
from mailraft.v1 import cluster_pb2
from mailraft.wire import feature_levels
from mailraft.wire.slots import SLOTS

_FILE_MODE = 0o666  # A map holds no secret, so the umask decides who may read it.
REPLICATION = 3
SHARDS_MAX = 4_096
NODES_MAX = 4_096  # Removed nodes do not count, as in the meta group.
META_REPLICATION = 3
FIRST_INCARNATION = 1
FIRST_EPOCH = 1
_VOTER = cluster_pb2.REPLICA_ROLE_VOTER


def make(
    nodes: Sequence[cluster_pb2.Node], shards: int | None, *, cluster_id: str = ""
) -> cluster_pb2.ClusterMap:
    """Create the initial map of a cluster, with shards placed by the hash ring and equal slot
    ranges.

    With fewer than three hosts, each host holds a replica of every shard. The map enables this
    version's default level, because all nodes of a new cluster run this version or a newer one.
    Without a number of shards, the cluster gets one per full node, and splits them as it grows.
    Raises MapFileError.
    """
    auto_split = shards is None
    if shards is None:  # Further shards would cost throughput.
        shards = max(1, sum(not node.witness for node in nodes))
    if not 1 <= shards <= SHARDS_MAX:
        raise MapFileError(f"the number of shards must be from 1 to {SHARDS_MAX}, not {shards}")
    numbers = range(1, shards + 1)
    candidates = [PlacementNode.from_proto(node) for node in nodes]
    if len({node.id for node in nodes}) < len(nodes):
        raise MapFileError("the node numbers must be unique")
    _check_witness_hosts(candidates)
    placement = place_replicas(select_shard_nodes(candidates, REPLICATION), numbers, REPLICATION)
    cluster_map = cluster_pb2.ClusterMap(
        cluster_id=cluster_id or str(uuid.uuid4()),
        epoch=FIRST_EPOCH,
        slot_count=SLOTS,
        nodes=sorted(nodes, key=lambda node: node.id),
    )
    for shard, (first, last) in zip(numbers, divide_slots(shards), strict=True):
        cluster_map.slots.add(first_slot=first, last_slot=last, shard=shard)
        cluster_map.shards.add(id=shard, replicas=placement[shard], configuration_version=1)
    add_meta(cluster_map)
    cluster_map.feature_level = feature_levels.get_default_level()
    if auto_split:
        cluster_map.policy.auto_split = True
    check(cluster_map)
    return cluster_map


def count_initial_shards(cluster_map: cluster_pb2.ClusterMap) -> int:
    """Return the number of shards with which a cluster was created."""
    return sum(
        not each.HasField("origin") and not each.added_by_restore for each in cluster_map.shards
    )


def add_meta(cluster_map: cluster_pb2.ClusterMap) -> None:
    """Add the meta group to a map that lacks it, because the map is new or predates 0.2.0.

    The placement depends only on the map, so every process that reads the file computes the same.
    """
    if cluster_map.HasField("meta"):
        return
    # A witness node holds a full replica of the meta group.
    nodes = [replace(PlacementNode.from_proto(node), witness=False) for node in cluster_map.nodes]
    [replicas] = place_replicas(nodes, [META_GROUP], META_REPLICATION).values()
    cluster_map.meta.configuration_version = 1
    cluster_map.meta.replicas.extend(replicas)


def _check_witness_hosts(nodes: Sequence[PlacementNode]) -> None:
    """Raise MapFileError if the witnesses of a new cluster could not protect it from a failure."""
    full_hosts = {node.host_key for node in nodes if not node.witness}
    for node in nodes:
        if node.witness and len(full_hosts) < FULL_VOTERS_MIN:
            raise MapFileError(
                f"a cluster with a witness needs full nodes on at least {FULL_VOTERS_MIN} hosts, "
                f"not {len(full_hosts)}"
            )
        if node.witness and node.host_key in full_hosts:
            raise MapFileError(
                f"witness {node.id} needs a host of its own, but {node.host} has a full node"
            )


def place_replicas(
    candidates: Sequence[PlacementNode], groups: Iterable[int], replication: int
) -> dict[int, list[cluster_pb2.Replica]]:
    """Place the initial replicas of each group, preferred leader first.

    With fewer hosts than `replication`, each group gets one replica per host.
    """
    witnesses = {node.id for node in candidates if node.witness}
    hosts = {node.host_key for node in candidates if node.can_hold}
    try:
        placement = place(candidates, groups, max(1, min(replication, len(hosts))))
    except PlacementError as error:
        raise MapFileError(str(error)) from error
    return {
        group: [
            cluster_pb2.Replica(
                replica_id=replica_id(node, FIRST_INCARNATION, witness=node in witnesses),
                node_id=node,
                role=_VOTER,
                witness=node in witnesses,
            )
            for node in chosen
        ]
        for group, chosen in placement.items()
    }


def format_map(cluster_map: cluster_pb2.ClusterMap) -> str:
    """Return the content of a map file."""
    return json_format.MessageToJson(cluster_map, preserving_proto_field_name=True, indent=1) + "\n"


def save(path: Path, cluster_map: cluster_pb2.ClusterMap, *, sealed: bool = False) -> None:
    """Write a map file atomically and durably.

    With `sealed`, a checksum is written to a file next to it. This is for maps that are never
    edited by hand.
    """
    text = format_map(cluster_map)
    if sealed:
        # The old checksum stays valid too, in case of a crash before the map is replaced.
        before = _list_matching_checksums(path)
        checksums = "\n".join([_compute_checksum(text), *before, ""])
        private_files.replace(_get_checksum_path(path), checksums.encode(), _FILE_MODE)
    private_files.replace(path, text.encode(), _FILE_MODE)


def load(path: Path, *, sealed: bool = False) -> cluster_pb2.ClusterMap:
    """Read and validate a map file. Raises MapFileError with a description of the problem."""
    try:
        content = textfile.read(path)
    except OSError as error:
        raise MapFileError(f"cannot read the cluster map {path}: {error.strerror}") from error
    except ValueError as error:
        raise MapFileError(f"the cluster map {path} {error}") from error
    try:
        if sealed:
            _check_sealed(path, content)
        cluster_map = json_format.Parse(content, cluster_pb2.ClusterMap())
        check(cluster_map)
        add_meta(cluster_map)
    except TooOldError:
        raise
    except OSError as error:
        raise MapFileError(
            f"cannot read the checksum of the cluster map {path}: {error.strerror}"
        ) from error
    except (json_format.ParseError, MapFileError) as error:
        raise MapFileError(f"the cluster map {path} is not valid: {error}") from error
    return cluster_map


def _check_sealed(path: Path, text: str) -> None:
    """Raise MapFileError if a node's saved map does not match its checksum.

    The checksum is in a separate file because older releases reject unknown fields. Release 0.3.0
    appended it to the JSON as spaces and tabs, and earlier releases wrote none.
    """
    body, bracket, end = text.rpartition("}")
    if end.strip("\n"):
        bits = f"{google_crc32c.value((body + bracket).encode()):032b}"
        is_valid = end == f"\n{bits}\n".translate({ord("0"): " ", ord("1"): "\t"})
    else:
        is_valid = not file_status.exists(_get_checksum_path(path)) or _compute_checksum(
            text
        ) in _read_checksums(path)
    if not is_valid:
        raise MapFileError("the map's checksum does not match")


def _compute_checksum(text: str) -> str:
    return f"{google_crc32c.value(text.encode()):08x}"


def _list_matching_checksums(path: Path) -> list[str]:
    try:
        checksum = _compute_checksum(path.read_text("utf-8", "replace"))
        return [each for each in _read_checksums(path) if each == checksum]
    except OSError:
        # A map that is missing or unreadable is not valid now, and must remain replaceable.
        return []


def _read_checksums(path: Path) -> list[str]:
    checksum_path = _get_checksum_path(path)
    return (
        checksum_path.read_text("utf-8", "replace").split()
        if file_status.exists(checksum_path)
        else []
    )


def _get_checksum_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.crc32c")


def check(cluster_map: cluster_pb2.ClusterMap) -> None:
    """Raise MapFileError unless every slot has a shard and every shard has replicas on known
    nodes.
    """
    if not cluster_map.cluster_id:
        raise MapFileError("the map has no cluster_id")
    if not cluster_map.epoch:
        raise MapFileError("the map's epoch is 0")
    if cluster_map.slot_count != SLOTS:
        raise MapFileError(f"the map has {cluster_map.slot_count} slots, not {SLOTS}")
    if cluster_map.feature_level > feature_levels.LEVEL:
        raise TooOldError(cluster_map.feature_level)
    _check_nodes(cluster_map)
    shards = [shard.id for shard in cluster_map.shards]
    if not shards or shards != sorted(set(shards)):
        raise MapFileError("the shard numbers must be unique and ascending")
    _check_slots(cluster_map, set(shards))
    nodes = {node.id for node in cluster_map.nodes}
    if cluster_map.HasField("meta"):
        _check_replicas(cluster_map.meta, nodes)
    for shard in cluster_map.shards:
        _check_replicas(shard, nodes)


def _check_nodes(cluster_map: cluster_pb2.ClusterMap) -> None:
    numbers = [node.id for node in cluster_map.nodes]
    members = [node for node in cluster_map.nodes if node.state != cluster_pb2.NODE_STATE_REMOVED]
    if not numbers or len(members) > NODES_MAX:
        raise MapFileError(f"the map must have from 1 to {NODES_MAX} nodes, not {len(members)}")
    if numbers != sorted(set(numbers)) or 0 in numbers:
        raise MapFileError("the node numbers must be positive, unique and ascending")
    for name in ("name", "address"):
        values = [getattr(node, name) for node in members]
        if len(set(values)) != len(values):
            raise MapFileError(f"two nodes have the same {name}")
    for node in members:
        try:
            split_address(node.address)
        except ValueError as error:
            raise MapFileError(f"address {node.address!r} of node {node.id}: {error}") from None


def _check_slots(cluster_map: cluster_pb2.ClusterMap, shards: set[int]) -> None:
    expected = 0
    for part in cluster_map.slots:
        if part.first_slot != expected or part.last_slot < part.first_slot:
            raise MapFileError(f"the slot ranges are not contiguous at slot {expected}")
        if part.shard not in shards:
            raise MapFileError(
                f"slots {part.first_slot} to {part.last_slot} belong to an unknown shard"
            )
        expected = part.last_slot + 1
    if expected != SLOTS:
        raise MapFileError(f"the slots end at {expected - 1}, not at {SLOTS - 1}")


def _check_replicas(shard: cluster_pb2.Shard, nodes: set[int]) -> None:
    on_nodes = [replica.node_id for replica in shard.replicas]
    if not on_nodes:
        raise MapFileError(f"shard {shard.id} has no replicas")
    if len(set(on_nodes)) != len(on_nodes):
        raise MapFileError(f"two replicas of shard {shard.id} are on the same node")
    for replica in shard.replicas:
        if replica.node_id not in nodes:
            raise MapFileError(
                f"shard {shard.id} has a replica on the unknown node {replica.node_id}"
            )
        if replica.witness != is_witness(replica.replica_id):
            raise MapFileError(
                f"the witness field of replica {replica.replica_id} of shard {shard.id} "
                "contradicts its id"
            )
        if get_node_number(replica.replica_id) != replica.node_id:
            raise MapFileError(
                f"replica {replica.replica_id} of shard {shard.id} does not belong to node "
                f"{replica.node_id}"
            )
