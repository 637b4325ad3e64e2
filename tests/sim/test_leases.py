"""A healthy leader holds its lease without interruption. lease_scenarios.py tests its safety."""

from __future__ import annotations

from tests.sim.world import World


def test_an_idle_leader_never_loses_its_lease() -> None:
    """The ordinary heartbeats renew every lease in time, also while other leaders change."""
    world = World(1, groups=3)
    world.run_until(lambda: all(map(world.leader, world.groups)), 5.0, "all groups have leaders")
    world.run(0.5)
    leader = world.leader(1)
    assert leader is not None
    for sample in range(1_000):
        if sample % 100 == 0:
            world.transfer(2, 1 + sample // 100 % 3)
        world.run(0.005)
        assert world.lease_index(world.nodes[leader], 1), world.now
    assert sum(group == 2 for group, _ in world.watch.leaders) > 5, "group 2 was transferred"
