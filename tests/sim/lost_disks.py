"""Histories in which a node restarts with an empty disk and has forgotten its promises."""

from __future__ import annotations

from dataclasses import replace

from tests.sim.disk import EmptyDisk
from tests.sim.histories import History, HistoryPlan, draw_plan, run_history
from tests.sim.world import World

from mailraft.node.common.interfaces import Configuration, replica_id

RETURN_S = (0.0, 3.0)


def lose_disk(world: World, number: int, voters: int, *, damaged: bool = False) -> None:
    """Crash a node, and restart it a little later with an empty disk.

    With `damaged`, the node knows that it had data, as it does after a quarantine.
    """
    world.crash(number)
    node = world.nodes[number]
    node.disk = EmptyDisk(node.disk, node=number)
    initial_configuration = Configuration(
        1, tuple(replica_id(voter, 1) for voter in range(1, voters + 1))
    )
    for group in world.groups:
        node.disk.create_group(
            group, replica_id(number, 1), initial_configuration, rejoining=True, lost=damaged
        )
        world.watch.on_disk_lost(group, number)
    world.note(f"n{number} has lost its disk")
    world.after(world.rng.uniform(*RETURN_S), lambda: world.start(number))


def grow(world: World) -> None:
    """Request the first available membership change of each group, which enlarges the group."""
    for group in world.groups:
        world.change_members(group, 0.0)


def make_plan(seed: int) -> HistoryPlan:
    """Return a plan without membership changes, for a group that tolerates one lost disk."""
    drawn = draw_plan(seed)
    faults = tuple(fault for fault in drawn.faults if fault.kind != "membership")
    nodes = max(3, drawn.nodes)
    return replace(drawn, nodes=nodes, faults=faults)


def run_with_lost_disk(seed: int, *, damaged: bool = False, joins: int = 0) -> History:
    """Run a history in which one disk is lost during the faults.

    Raises PropertyError.

    `joins` is the number of times that a spare node is added or promoted around that time.
    """
    plan = make_plan(seed)
    if joins:
        plan = replace(plan, spares=max(1, plan.spares))

    def schedule(world: World) -> None:
        number = world.rng.randint(1, plan.nodes)
        at_s = world.rng.uniform(2.0, plan.fault_time_s - 2.0)
        world.after(at_s, lambda: lose_disk(world, number, plan.nodes, damaged=damaged))
        for _ in range(joins):
            world.after(at_s + world.rng.uniform(-1.0, 3.0), lambda: grow(world))

    return run_history(seed, plan=plan, watch=schedule)


def leader_after_all_are_lost(seed: int, *, damaged: bool) -> int | None:
    """Wipe all three nodes of a cluster, and return the leader that they elect within 10 s."""
    world = World(seed, nodes=3)
    world.run_until(lambda: world.leader(1) is not None, 5.0, "a leader is elected")
    for number in world.nodes:
        lose_disk(world, number, 3, damaged=damaged)
    world.run(RETURN_S[1] + 10.0)
    return world.leader(1)


def run_first_start(seed: int) -> History:
    """Run a history in which all nodes start with empty disks, as on a first start."""
    plan = make_plan(seed)

    def schedule(world: World) -> None:
        for number in range(1, plan.nodes + 1):
            lose_disk(world, number, plan.nodes)

    return run_history(seed, plan=plan, watch=schedule)
