"""Tests of replica and leader placement, and of the moves when nodes join or leave."""

from __future__ import annotations

import math
import random
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mailraft.cluster.control.topology.placement import (
    TOLERANCE,
    Placement,
    ReplicaMove,
    compute_leader_skew,
    compute_moves,
    compute_skew,
    compute_target,
    count_replicas,
    place,
)
from mailraft.cluster.control.topology.zones import PlacementError, PlacementNode, Topology
from mailraft.v1 import cluster_pb2

DRAINING = cluster_pb2.NODE_STATE_DRAINING
DECOMMISSIONING = cluster_pb2.NODE_STATE_DECOMMISSIONING


def build_zoned_nodes(count: int, zones: int = 4) -> list[PlacementNode]:
    """Return nodes on separate hosts, assigned to the zones round-robin."""
    return [PlacementNode(i, zone=f"z{i % zones}", host=f"h{i}") for i in range(1, count + 1)]


def count_moved(before: Placement, after: Placement) -> int:
    """Count the replicas that are on a different node than before."""
    return sum(len(set(chosen) - set(before[shard])) for shard, chosen in after.items())


def count_by_zone(chosen: tuple[int, ...], nodes: list[PlacementNode]) -> list[int]:
    """Return the number of replicas in each of their zones, largest first."""
    zone_of = {node.id: node.zone_key for node in nodes}
    return sorted(Counter(zone_of[node] for node in chosen).values(), reverse=True)


def assert_separated(placement: Placement, nodes: list[PlacementNode], replication: int) -> None:
    """Assert that each shard has all its replicas on separate hosts, spread evenly over the
    zones.
    """
    host_of = {node.id: node.host_key for node in nodes if node.can_hold}
    hosts_of_zone = Counter(
        zone for zone, _ in {(node.zone_key, node.host_key) for node in nodes if node.can_hold}
    )
    counts: Counter[str] = Counter()
    for _ in range(replication):  # The reference algorithm: always choose the emptiest zone.
        counts[
            min((z for z in hosts_of_zone if counts[z] < hosts_of_zone[z]), key=lambda z: counts[z])
        ] += 1
    even = sorted(counts.values(), reverse=True)
    for shard, chosen in placement.items():
        assert len({host_of[node] for node in chosen}) == len(chosen) == replication, shard
        assert count_by_zone(chosen, nodes) == even, shard


def assert_bounded(
    placement: Placement, nodes: list[PlacementNode], replication: int, tolerance: float = TOLERANCE
) -> None:
    """Assert that no node's load exceeds its fair share by more than the tolerance."""
    loads = count_replicas(placement)
    for node, share in Topology(nodes, replication).shares(len(placement)).items():
        assert loads[node] <= math.ceil((1 + tolerance) * share), f"node {node}: share {share}"


@st.composite
def clusters(draw: st.DrawFn) -> list[PlacementNode]:
    """Generate nodes of different weights on up to 10 hosts in up to 6 zones."""
    hosts = draw(st.lists(st.integers(0, 5), min_size=1, max_size=10))
    nodes: list[PlacementNode] = []
    for host, zone in enumerate(hosts):
        for _ in range(draw(st.integers(1, 3))):
            weight_milli = draw(st.sampled_from([500, 1_000, 1_000, 2_000, 4_000]))
            nodes.append(PlacementNode(len(nodes) + 1, f"z{zone}", f"h{host}", weight_milli))
    return nodes


replications = st.sampled_from([1, 2, 3, 5])
shard_counts = st.integers(1, 60)


@settings(max_examples=150, deadline=None)
@given(clusters(), shard_counts, replications)
def test_replicas_are_separated_and_loads_bounded(
    nodes: list[PlacementNode], shards: int, replication: int
) -> None:
    """Any topology yields separated replicas and bounded loads, or an error if it has too few
    hosts.
    """
    if len({node.host for node in nodes}) < replication:
        with pytest.raises(PlacementError, match=f"{replication} replicas need as many hosts"):
            place(nodes, range(shards), replication)
        return
    placement = place(nodes, range(shards), replication)
    assert_separated(placement, nodes, replication)
    assert_bounded(placement, nodes, replication, tolerance=0)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(clusters(), clusters(), shard_counts, replications, st.randoms(use_true_random=False))
def test_any_change_is_reached_by_safe_moves(
    before: list[PlacementNode],
    after: list[PlacementNode],
    shards: int,
    replication: int,
    rng: random.Random,
) -> None:
    """After any change of nodes, the target is separated, bounded, stable and reached by safe
    moves.
    """
    after = [replace(node, id=node.id + rng.choice([0, 0, 100])) for node in after]
    for nodes in (before, after):
        if len({node.host for node in nodes}) < replication:
            return
    current = place(before, range(shards), replication)
    wanted = compute_target(current, after, replication)
    assert_separated(wanted, after, replication)
    assert_bounded(wanted, after, replication)
    # Balancing one node can let another be filled in the next round; after that it is stable.
    again = compute_target(wanted, after, replication)
    assert compute_target(again, after, replication) == again

    ordered = compute_moves(current, wanted, after)
    assert len(ordered) == count_moved(current, wanted)
    held = {shard: list(chosen) for shard, chosen in current.items()}
    host_of = {node.id: node.host_key for node in after}
    for move in ordered:
        assert move.add is not None
        assert move.remove is not None
        near = count_shared_hosts(held[move.shard], host_of)
        held[move.shard].append(move.add)
        held[move.shard].remove(move.remove)
        assert len(set(held[move.shard])) == replication
        assert count_shared_hosts(held[move.shard], host_of) <= near
    assert {s: set(chosen) for s, chosen in held.items()} == {
        s: set(chosen) for s, chosen in wanted.items()
    }


def count_shared_hosts(chosen: list[int], host_of: dict[int, str]) -> int:
    """Count the replicas that share a host with an earlier one."""
    hosts = [host_of[node] for node in chosen if node in host_of]
    return len(hosts) - len(set(hosts))


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(clusters(), shard_counts, replications, st.data())
def test_every_intermediate_placement_is_separated(
    nodes: list[PlacementNode], shards: int, replication: int, data: st.DataObject
) -> None:
    """Replicas stay separated across zones after every single move, not only at the end."""
    if len({node.host for node in nodes}) < replication:
        return
    current = place(nodes, range(shards), replication)
    changed = [
        replace(node, weight_milli=data.draw(st.sampled_from([250, 1_000, 8_000])))
        for node in nodes
    ]
    wanted = compute_target(current, changed, replication)
    held = dict(current)
    for move in compute_moves(current, wanted, changed):
        rest = tuple(node for node in held[move.shard] if node != move.remove)
        held[move.shard] = (*rest, move.add or 0)
        assert_separated({move.shard: held[move.shard]}, nodes, replication)


@settings(max_examples=100, deadline=None)
@given(clusters(), shard_counts, replications)
def test_leaders_are_spread(nodes: list[PlacementNode], shards: int, replication: int) -> None:
    """Each node leads its share of the shards, to within one."""
    if len({node.host for node in nodes}) < replication:
        return
    placement = place(nodes, range(shards), replication)
    led = Counter(chosen[0] for chosen in placement.values())
    for node, share in Topology(nodes, replication).shares(shards).items():
        assert abs(led[node] - share / replication) <= 1


def test_placement_does_not_depend_on_the_order_of_its_input() -> None:
    """The placement is independent of input order, so every machine computes the same map."""
    nodes = build_zoned_nodes(20)
    assert place(nodes, range(64), 3) == place(nodes[::-1], range(63, -1, -1), 3)


def test_a_new_node_gets_its_share_and_nothing_else_moves() -> None:
    """The new node among N gets 1/N of the replicas, and no existing node gets any."""
    for count in (3, 4, 10, 50):
        before = place(build_zoned_nodes(count, zones=count), range(256), 3)
        after = compute_target(before, build_zoned_nodes(count + 1, zones=count + 1), 3)
        assert all(set(after[shard]) - set(before[shard]) <= {count + 1} for shard in before)
        assert count_moved(before, after) == math.floor(3 * 256 / (count + 1))


@pytest.mark.parametrize("gone", ["lost", "decommissioned", "weightless"])
def test_only_the_replicas_of_a_departing_node_move(gone: str) -> None:
    """Whether a node is lost, decommissioned or given weight 0, only its own replicas move."""
    nodes = build_zoned_nodes(12)
    before = place(nodes, range(128), 3)
    left = {
        "lost": [],
        "decommissioned": [replace(nodes[0], state=DECOMMISSIONING)],
        "weightless": [replace(nodes[0], weight_milli=0)],
    }[gone]
    after = compute_target(before, [*left, *nodes[1:]], 3)
    assert count_moved(before, after) == count_replicas(before)[1]
    assert count_replicas(after)[1] == 0
    assert {move.remove for move in compute_moves(before, after, nodes)} == {1}


def test_a_replacement_node_gets_the_replicas_of_the_old_one() -> None:
    """If one node leaves while another joins, only the replicas of the leaving node move."""
    nodes = build_zoned_nodes(12)
    before = place(nodes, range(128), 3)
    after = compute_target(before, [replace(nodes[0], id=99, host="new"), *nodes[1:]], 3)
    assert count_moved(before, after) == count_replicas(before)[1]


def test_a_draining_node_keeps_its_replicas_and_leads_nothing() -> None:
    """A draining node keeps its replicas, but gets no new ones and leads no shard."""
    nodes = build_zoned_nodes(12)
    before = place(nodes, range(128), 3)
    draining = [replace(nodes[0], state=DRAINING), *nodes[1:-1]]
    after = compute_target(before, draining, 3)
    assert count_replicas(after)[1] == count_replicas(before)[1]
    assert count_moved(before, after) == count_replicas(before)[12]
    assert all(chosen[0] != 1 for chosen in after.values())
    assert compute_leader_skew(after, draining, 3) < 1.25


def test_a_leader_stays_unless_it_must_move() -> None:
    """Adding a node changes only a few preferred leaders."""
    nodes = build_zoned_nodes(20)
    before = place(nodes[:19], range(400), 3)
    after = compute_target(before, nodes, 3)
    changed = sum(before[shard][0] != after[shard][0] for shard in before)
    assert changed <= 3 * 400 / 20


def test_replicas_that_share_a_host_are_separated() -> None:
    """If new labels put two replicas on one host, they are separated with few additional moves."""
    nodes = build_zoned_nodes(12, zones=12)
    before = place(nodes, range(60), 3)
    relabelled = [replace(nodes[0], host="h2", zone="z2"), *nodes[1:]]
    after = compute_target(before, relabelled, 3)
    assert_separated(after, relabelled, 3)
    colocated = sum({1, 2} <= set(chosen) for chosen in before.values())
    assert 0 < colocated <= count_moved(before, after) <= 2 * colocated


def test_the_replication_factor_can_change() -> None:
    """Raising the replication factor only adds replicas, and lowering it only removes some."""
    nodes = build_zoned_nodes(10, zones=5)
    three = place(nodes, range(20), 3)
    five = compute_target(three, nodes, 5)
    assert_separated(five, nodes, 5)
    assert all(set(three[shard]) <= set(five[shard]) for shard in three)
    assert all(move.remove is None for move in compute_moves(three, five, nodes))
    back = compute_target(five, nodes, 3)
    assert_separated(back, nodes, 3)
    assert all(move.add is None for move in compute_moves(five, back, nodes))


def test_shards_that_lost_most_replicas_move_first() -> None:
    """Shards that lost the most replicas are repaired first, because they are closest to data
    loss.
    """
    nodes = build_zoned_nodes(6, zones=6)
    before = {0: (1, 2, 3), 1: (7, 2, 3), 2: (7, 8, 3)}
    ordered = compute_moves(before, {0: (4, 2, 3), 1: (4, 2, 3), 2: (4, 5, 3)}, nodes)
    assert ordered == (
        ReplicaMove(2, 4, 7),
        ReplicaMove(2, 5, 8),
        ReplicaMove(1, 4, 7),
        ReplicaMove(0, 4, 1),
    )


def test_nodes_without_labels_are_hosts_and_zones_of_their_own() -> None:
    """Nodes without labels count as separate hosts, so a local cluster of three keeps three
    replicas.
    """
    placement = place([PlacementNode(1), PlacementNode(2), PlacementNode(3)], range(4), 3)
    assert all(set(chosen) == {1, 2, 3} for chosen in placement.values())
    assert compute_skew(placement, [PlacementNode(1), PlacementNode(2), PlacementNode(3)], 3) == 1


def test_impossible_placements_are_rejected() -> None:
    """An impossible placement raises an error that explains what is missing."""
    on_one_host = [PlacementNode(i, host="h") for i in (1, 2, 3)]
    with pytest.raises(PlacementError, match="3 replicas need as many hosts, but only 1 can hold"):
        place(on_one_host, range(4), 3)
    with pytest.raises(PlacementError, match="at least 1 replica is required, not 0"):
        place([PlacementNode(1)], range(4), 0)
    with pytest.raises(PlacementError, match="host h is in more than one zone: see node 2"):
        place([PlacementNode(1, "a", "h"), PlacementNode(2, "b", "h")], range(4), 1)


def test_a_host_with_many_nodes_gets_one_replica_of_a_shard_at_most() -> None:
    """A host's share is capped at one replica per shard, and skew is measured against that
    share.
    """
    nodes = [PlacementNode(i, host="big") for i in range(1, 7)] + [
        PlacementNode(7),
        PlacementNode(8),
        PlacementNode(9),
    ]
    placement = place(nodes, range(60), 3)
    loads = count_replicas(placement)
    assert all(loads[node] == 10 for node in range(1, 7))
    assert [loads[7], loads[8], loads[9]] == [40, 40, 40]
    assert compute_skew(placement, nodes, 3) == 1
