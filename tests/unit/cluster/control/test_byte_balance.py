"""Tests of the moves that balance the bytes on the nodes."""

from __future__ import annotations

from random import Random

import pytest

from mailraft.cluster.control.topology import byte_balance
from mailraft.cluster.control.topology.placement import compute_skew, place
from mailraft.cluster.control.topology.zones import PlacementNode, Topology

NODES = [
    PlacementNode(n, zone="abc"[n % 3], weight_milli=1_000 + n // 9 * 500) for n in range(1, 10)
]


@pytest.mark.parametrize("seed", range(5))
def test_the_moves_end_despite_noise(seed: int) -> None:
    """Sizes that fluctuate by 2 % never restore an earlier placement, and zones stay separate."""
    rng, topology = Random(seed), Topology(NODES, 3)
    sizes = {shard: rng.randrange(1, 10) ** 2 << 30 for shard in range(1, 37)}
    history = [dict(place(NODES[:6], sizes, 3))]
    for _ in range(60):
        noisy = {shard: int(size * rng.uniform(0.98, 1.02)) for shard, size in sizes.items()}
        changes = byte_balance.balance(
            history[-1], topology, noisy, movable=set(sizes), full_nodes=set()
        )
        if changes:
            history.append(
                history[-1] | {shard: tuple(sorted(each)) for shard, each in changes.items()}
            )
            assert history[-1] not in history[:-1]
    assert len(history) < 10
    assert compute_skew(history[-1], NODES, 3, sizes) < 1.11
    assert all(len({node % 3 for node in each}) == 3 for each in history[-1].values())


def test_a_node_without_free_space_receives_nothing() -> None:
    """This holds even if it has no replicas."""
    sizes = dict.fromkeys(range(1, 13), 1 << 30)
    changes = byte_balance.balance(
        place(NODES[:6], sizes, 3), Topology(NODES, 3), sizes, movable=set(sizes), full_nodes={7}
    )
    assert {each[-1] for each in changes.values()} == {8, 9}
