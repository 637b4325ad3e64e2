"""Tests of creating, validating, saving and loading cluster map files."""

import errno
from collections.abc import Callable
from pathlib import Path

import google_crc32c
import pytest
from google.protobuf.json_format import MessageToJson

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import FILE_NAME, ClusterMaps
from mailraft.cluster.errors import MapFileError
from mailraft.node.common.interfaces import Configuration
from mailraft.v1 import cluster_pb2
from mailraft.wire.slots import SLOTS


def _build_nodes(count: int) -> list[cluster_pb2.Node]:
    return [
        cluster_pb2.Node(
            id=number, name=f"n{number}", address=f"127.0.0.1:{7400 + number}", weight_milli=1000
        )
        for number in range(1, count + 1)
    ]


@pytest.mark.parametrize(("count", "shards"), [(1, 1), (2, 3), (3, 8), (5, 64), (12, 7)])
def test_a_map_assigns_every_slot_and_replicates_every_shard(count: int, shards: int) -> None:
    """Every slot is in one shard; every shard has three replicas on different nodes if it can."""
    cluster_map = mapfile.make(_build_nodes(count), shards)
    assert [shard.id for shard in cluster_map.shards] == list(range(1, shards + 1))
    assert sum(part.last_slot - part.first_slot + 1 for part in cluster_map.slots) == SLOTS
    for shard in cluster_map.shards:
        on_nodes = [replica.node_id for replica in shard.replicas]
        assert len(on_nodes) == len(set(on_nodes)) == min(3, count)
        assert [replica.replica_id for replica in shard.replicas] == [
            node << 32 | 1 for node in on_nodes
        ]


def test_a_file_is_read_as_it_was_written(tmp_path: Path) -> None:
    """Saving and loading a map preserves it exactly, and leaves no other file."""
    cluster_map = mapfile.make(_build_nodes(3), 8)
    mapfile.save(tmp_path / "map.json", cluster_map)
    assert mapfile.load(tmp_path / "map.json") == cluster_map
    assert [path.name for path in tmp_path.iterdir()] == ["map.json"]


def test_removed_nodes_do_not_use_up_the_limit_of_nodes() -> None:
    """The meta group admits a node then, and no process could load the map that lists it."""
    cluster_map = mapfile.make(_build_nodes(3), 1)
    cluster_map.nodes.extend(_build_nodes(mapfile.NODES_MAX + 1)[3:])
    with pytest.raises(MapFileError, match="from 1 to 4096 nodes, not 4097"):
        mapfile.check(cluster_map)
    cluster_map.nodes[-1].state = cluster_pb2.NODE_STATE_REMOVED
    mapfile.check(cluster_map)


def test_each_cluster_has_its_own_id() -> None:
    """Each new map gets a different cluster ID."""
    assert (
        mapfile.make(_build_nodes(1), 1).cluster_id != mapfile.make(_build_nodes(1), 1).cluster_id
    )


MapChange = Callable[[cluster_pb2.ClusterMap], None]


def _no_epoch(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.epoch = 0


def _no_cluster(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.cluster_id = ""


def _other_slots(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.slot_count = 1024


def _gap(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.slots[1].first_slot += 1


def _overlap(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.slots[0].last_slot += 1


def _short(cluster_map: cluster_pb2.ClusterMap) -> None:
    del cluster_map.slots[-1]


def _unknown_shard(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.slots[0].shard = 99


def _no_replicas(cluster_map: cluster_pb2.ClusterMap) -> None:
    del cluster_map.shards[0].replicas[:]


def _unknown_node(cluster_map: cluster_pb2.ClusterMap) -> None:
    del cluster_map.nodes[0]


def _twice_on_a_node(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.shards[0].replicas[1].CopyFrom(cluster_map.shards[0].replicas[0])


def _foreign_replica(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.shards[0].replicas[0].replica_id += 1 << 32


def _same_address(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.nodes[0].address = cluster_map.nodes[1].address


def _bad_address(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.nodes[0].address = "nowhere"


def _unsorted_nodes(cluster_map: cluster_pb2.ClusterMap) -> None:
    cluster_map.nodes.reverse()


def _no_shards(cluster_map: cluster_pb2.ClusterMap) -> None:
    del cluster_map.shards[:]


@pytest.mark.parametrize(
    ("change", "expected_text"),
    [
        (_no_epoch, "the map's epoch is 0"),
        (_no_cluster, "no cluster_id"),
        (_other_slots, "1024 slots, not 16384"),
        (_gap, "the slot ranges are not contiguous"),
        (_overlap, "the slot ranges are not contiguous"),
        (_short, "the slots end at"),
        (_unknown_shard, "belong to an unknown shard"),
        (_no_replicas, "shard 1 has no replicas"),
        (_unknown_node, "on the unknown node 1"),
        (_twice_on_a_node, "two replicas of shard 1 are on the same node"),
        (_foreign_replica, "does not belong to node"),
        (_same_address, "the same address"),
        (_bad_address, "must be HOST:PORT"),
        (_unsorted_nodes, "the node numbers must be positive, unique and ascending"),
        (_no_shards, "the shard numbers must be unique and ascending"),
    ],
)
def test_an_invalid_map_is_rejected(tmp_path: Path, change: MapChange, expected_text: str) -> None:
    """Any defect that would make an account unroutable is detected when the map is loaded."""
    cluster_map = mapfile.make(_build_nodes(3), 4)
    change(cluster_map)
    path = tmp_path / "map.json"
    mapfile.save(path, cluster_map)
    with pytest.raises(MapFileError) as caught:
        mapfile.load(path)
    assert str(path) in caught.value.message
    assert expected_text in caught.value.message


@pytest.mark.parametrize("text", ["", "[]", '{"epoch": "x"}', '{"unknown": 1}'])
def test_a_file_that_is_not_a_map(tmp_path: Path, text: str) -> None:
    """A file that is not a cluster map is rejected with its name."""
    (tmp_path / "map.json").write_text(text)
    with pytest.raises(MapFileError, match=r"map\.json is not valid"):
        mapfile.load(tmp_path / "map.json")


def test_no_file(tmp_path: Path) -> None:
    """A missing map file is reported as unreadable."""
    with pytest.raises(MapFileError, match="cannot read the cluster map"):
        mapfile.load(tmp_path / "map.json")


def test_the_view_of_a_node() -> None:
    """A node sees its peers, the groups it hosts with their configuration, and every slot."""
    cluster_map = mapfile.make(_build_nodes(5), 8)
    view = ClusterMaps(cluster_map, 2)
    assert (view.cluster_id, view.node, view.epoch) == (cluster_map.cluster_id, 2, 1)
    assert [peer.node for peer in view.peers()] == [1, 2, 3, 4, 5]
    hosted = {group for group, _ in view.groups()}
    for shard in cluster_map.shards:
        on_nodes = [replica.node_id for replica in shard.replicas]
        assert (shard.id in hosted) is (2 in on_nodes)
    for group, configuration in view.groups():
        everything = [cluster_map.meta, *cluster_map.shards]
        shard = next(each for each in everything if each.id == group)
        voters = tuple(sorted(replica.replica_id for replica in shard.replicas))
        assert configuration == Configuration(1, voters)
    for part in cluster_map.slots:
        assert view.shard_of_slot(part.first_slot) == part.shard
        assert view.shard_of_slot(part.last_slot) == part.shard


def test_a_node_that_is_not_in_the_map() -> None:
    """A node that is not in the cluster map cannot start."""
    with pytest.raises(MapFileError, match="no node 9"):
        ClusterMaps(mapfile.make(_build_nodes(3), 1), 9)


@pytest.mark.slow
def test_every_flipped_bit_of_a_saved_map_is_detected(tmp_path: Path) -> None:
    """Any flipped bit in a saved map is detected, and the file is still plain JSON for older
    releases.
    """
    path = tmp_path / "copy.json"
    written = mapfile.make(_build_nodes(3), 2)
    mapfile.save(path, written, sealed=True)
    assert mapfile.load(path, sealed=True) == mapfile.load(path) == written
    data = path.read_bytes()
    for position in range(len(data)):
        for bit in range(8):
            path.write_bytes(
                data[:position] + bytes((data[position] ^ 1 << bit,)) + data[position + 1 :]
            )
            with pytest.raises(MapFileError):
                mapfile.load(path, sealed=True)


def test_a_saved_map_of_an_older_release_is_accepted(tmp_path: Path) -> None:
    """A saved map without a checksum, as older releases wrote it, is accepted."""
    path = tmp_path / "copy.json"
    written = mapfile.make(_build_nodes(3), 2)
    mapfile.save(path, written)
    assert mapfile.load(path, sealed=True) == written


@pytest.mark.slow
def test_a_saved_map_of_0_3_0_has_a_trailing_checksum(tmp_path: Path) -> None:
    """The whitespace checksum of 0.3.0 takes precedence, and the next save writes plain JSON
    again.
    """
    path = tmp_path / "copy.json"
    written = mapfile.make(_build_nodes(3), 2)
    mapfile.save(path, written, sealed=True)
    written.epoch += 1
    text = MessageToJson(written, preserving_proto_field_name=True, indent=1)
    bits = f"{google_crc32c.value(text.encode()):032b}"
    data = f"{text}\n{bits.replace('0', ' ').replace('1', chr(9))}\n".encode()
    path.write_bytes(data)
    assert mapfile.load(path, sealed=True) == written
    for position in range(len(data)):
        path.write_bytes(data[:position] + bytes((data[position] ^ 4,)) + data[position + 1 :])
        with pytest.raises(MapFileError):
            mapfile.load(path, sealed=True)
    path.write_bytes(data)
    mapfile.save(path, written, sealed=True)
    assert path.read_text("utf-8") == text + "\n"


def test_a_crash_between_the_checksum_and_the_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A crash between writing the checksum and the map leaves the old map valid, even if
    repeated.
    """
    path = tmp_path / "copy.json"
    written = mapfile.make(_build_nodes(3), 2)
    mapfile.save(path, written, sealed=True)
    newer = mapfile.make(_build_nodes(4), 2)
    replace = Path.replace

    def crash(self: Path, target: Path) -> Path:
        if target == path:
            raise KeyboardInterrupt
        return replace(self, target)

    monkeypatch.setattr(Path, "replace", crash)
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            mapfile.save(path, newer, sealed=True)
        assert mapfile.load(path, sealed=True) == written


def test_a_node_starts_despite_a_damaged_saved_map(tmp_path: Path) -> None:
    """With a damaged saved map, a node uses the initial map, treats no replica as new, and later
    saves an intact copy.
    """
    first, copy = tmp_path / "map.json", tmp_path / FILE_NAME
    mapfile.save(first, mapfile.make(_build_nodes(3), 2))
    maps = ClusterMaps.open(first, 1, tmp_path)
    maps.mark_adopted()
    maps.save_adopted()
    replica = ClusterMaps.open(first, 1, tmp_path).groups()[0][1].voters[0]
    copy.write_text(copy.read_text("utf-8").replace("node", "mode", 1), "utf-8")
    maps = ClusterMaps.open(first, 1, tmp_path)
    assert not maps.is_new(replica)
    assert not maps.is_saved_map_intact()
    maps.mark_adopted()
    maps.save_adopted()
    assert maps.is_saved_map_intact()
    mapfile.load(copy, sealed=True)


@pytest.mark.parametrize("name", [FILE_NAME, f"{FILE_NAME}.crc32c"])
def test_a_saved_map_with_a_bad_sector_is_replaced(tmp_path, monkeypatch, name):
    """Neither an unreadable map nor an unreadable checksum prevents the next save."""
    first = tmp_path / "map.json"
    mapfile.save(first, mapfile.make(_build_nodes(3), 2))
    maps = ClusterMaps.open(first, 1, tmp_path)
    maps.mark_adopted()
    maps.save_adopted()
    # The link keeps the bad inode in use, so that its replacement has another number.
    bad = tmp_path / "bad"
    bad.hardlink_to(tmp_path / name)
    open_path = Path.open

    def open_or_fail(path, *arguments, **options):
        if path.exists() and path.samefile(bad):
            raise OSError(errno.EIO, "Input/output error")
        return open_path(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", open_or_fail)
    assert not maps.is_saved_map_intact()
    maps.mark_adopted()
    maps.save_adopted()
    assert maps.is_saved_map_intact()


def test_the_scrub_detects_a_change_that_leaves_the_saved_map_valid(tmp_path):
    """Only the checksum reveals a changed port number."""
    first, copy = tmp_path / "map.json", tmp_path / FILE_NAME
    mapfile.save(first, mapfile.make(_build_nodes(3), 2))
    maps = ClusterMaps.open(first, 1, tmp_path)
    maps.mark_adopted()
    maps.save_adopted()
    copy.write_text(copy.read_text("utf-8").replace(":7401", ":7409"), "utf-8")
    mapfile.load(copy)
    assert not maps.is_saved_map_intact()
