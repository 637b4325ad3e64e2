"""Tests of the setting `leader_zones`, its placement rule, and the status of zones and links."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from mailraft.cluster.cli.observe import site_tables
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.overview import build_overview
from mailraft.cluster.control.round_trips import PEERS_MAX, list_round_trips
from mailraft.cluster.control.topology.placement import compute_moves, compute_target, place
from mailraft.cluster.control.topology.zones import PlacementNode, Topology
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.loads import NodeLoads
from meta_driver import MetaDriver, get_rejection_reason, make_initial_map
from observed_cluster import make_observation, with_silent_node


def observe_zones(zones: str) -> ClusterObservation:
    """Return a cluster with one node per letter. Zones are 80 ms apart, and their nodes 1 ms."""
    observed = make_observation(len(zones))
    for node, zone in zip(observed.map.nodes, zones, strict=True):
        node.zone = zone
    for node, peer in itertools.permutations(observed.map.nodes, 2):
        time_us = 1_000 if node.zone == peer.zone else 80_000
        observed.reports[node.id].voting.links.add(node_id=peer.id, up=True, round_trip_us=time_us)
    return observed


@pytest.mark.parametrize("level", [5, 6])
def test_the_setting_needs_feature_level_6(level: int) -> None:
    """From level 6, a change replaces the list, and reaches the nodes in a new epoch."""
    initial = make_initial_map()
    initial.feature_level = level
    meta = MetaDriver(initial)
    meta.change("leader_zones", leader_zones=["c"])
    epoch = meta.map.epoch
    meta.change("leader_zones", leader_zones=["b", "a", "b"])
    assert meta.map.policy.leader_zones == (["a", "b"] if level == 6 else [])
    assert (meta.map.epoch > epoch) == (level == 6)


@pytest.mark.parametrize("zones", [[""], ["z" * 300], list("abcdefghijklmnopq")])
def test_invalid_zones_are_rejected(zones: list[str]) -> None:
    """An empty zone would otherwise match all nodes that have none."""
    meta = MetaDriver(make_initial_map())
    meta.change("leader_zones", leader_zones=["a"])
    assert get_rejection_reason(meta.change("leader_zones", leader_zones=zones)) == "BAD_FIELD"
    assert meta.map.policy.leader_zones == ["a"]


@pytest.mark.parametrize("seed", range(25))
def test_placement_favours_the_zones_without_spreading_less(seed: int) -> None:
    """The zones get a majority, or as many replicas as any evenly spread placement gives them."""
    random = Random(seed)
    replication = random.choice((3, 5))
    zones = "abcdef"[: random.randint(2, 6)]
    plain = [PlacementNode(number, random.choice(zones)) for number in range(1, 9)]
    leader_zones = random.sample(zones, random.randint(1, 2))
    nodes = [replace(each, in_leader_zone=each.zone in leader_zones) for each in plain]
    inside = {each.id for each in nodes if each.in_leader_zone}
    rules = Topology(plain, replication)
    spread = [
        set(chosen)
        for chosen in itertools.combinations(rules.nodes, replication)
        if all(rules.is_separated(node, chosen[:index]) for index, node in enumerate(chosen))
    ]
    needed = min(replication // 2 + 1, max(len(each & inside) for each in spread))
    target = compute_target(place(plain, range(1, 13), replication), nodes, replication)
    for chosen in target.values():
        assert set(chosen) in spread
        assert len(inside.intersection(chosen)) >= needed
    assert not compute_moves(target, compute_target(target, nodes, replication), nodes)
    loads = Counter(itertools.chain(*target.values()))
    for node, share in Topology(nodes, replication).shares(len(target)).items():
        assert abs(loads[node] - share) <= 2


def test_a_zone_without_a_full_node_raises_an_alarm() -> None:
    """The alarm names the unknown zones and the possible ones."""
    observed = observe_zones("abc")
    observed.map.policy.leader_zones[:] = ["a", "c"]
    assert not build_overview(observed).alarms
    observed.map.nodes[2].witness = True
    observed.map.policy.leader_zones.append("x")
    [alarm] = build_overview(observed).alarms
    assert alarm.id == "leader-zone-unknown"
    assert "names c, x," in alarm.message
    assert alarm.message.endswith("are a, b")


def test_the_status_names_the_zone_with_a_majority() -> None:
    """The status also has one round-trip time for each pair of nodes."""
    status = ClusterStatus(build_overview(observe_zones("aac")))
    assert site_tables.format_zone_rows(status) == [
        ("a", 2, 2, "NO: no quorum for 2 shards and the meta group", "unknown"),
        ("c", 1, 0, "yes", "unknown"),
    ]
    links = [("n1/n2", "1.0 ms"), ("n1/n3", "80.0 ms"), ("n2/n3", "80.0 ms")]
    assert site_tables.format_link_rows(status) == links


def test_a_failed_node_makes_the_other_zones_essential() -> None:
    """Only the zone that has already failed may be lost."""
    status = ClusterStatus(build_overview(with_silent_node(observe_zones("abc"), 3)))
    zones = site_tables.sites_to_json(status)["zones"]
    assert [each["dependent_shards"] for each in zones] == [[0, 1, 2], [0, 1, 2], []]


def test_the_round_trips_of_a_large_cluster_are_bounded() -> None:
    """The limited list still reaches every zone, and the table has one row per pair of zones."""
    observed = observe_zones("a" * 20 + "b")
    peers = [each.node_id for each in list_round_trips(observed, 1)]
    assert len(peers) == PEERS_MAX
    assert 21 in peers
    rows = site_tables.format_link_rows(ClusterStatus(build_overview(observed)))
    assert rows == [("a/a", "1.0 to 1.0 ms"), ("a/b", "80.0 to 80.0 ms")]


@pytest.mark.parametrize(("zone", "warnings"), [("", 0), ("a", 0), ("x", 1)])
def test_a_caller_warns_once_of_an_unknown_zone(
    zone: str, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    """A newer map does not repeat the warning."""
    cluster_map = observe_zones("abc").map
    balancer = Balancer(cluster_map, NodeLoads(time.monotonic), zone=zone)
    newer = observe_zones("abc").map
    newer.cluster_id = cluster_map.cluster_id
    newer.epoch += 1
    assert balancer.install(newer)
    assert caplog.text.count("no node is in the zone") == warnings
