"""Random histories, in which clients, faults and recovery are all derived from one seed.

The production code runs with a simulated clock, network and disks. Each history combines clients
with power failures, paused nodes, slow disks, skewed clocks, leadership transfers, membership
changes, and links that break, drop messages or reorder them. Half of its reads are LEASE reads,
unless its clocks differ by more than leases allow. watch.py checks safety at every step, and
properties.py checks the finished history. A failure is printed with its seed and with the fewest
faults that reproduce it.

Some histories have witnesses (witnesses.py), whose logs must be empty at the end. Those with a
bucket run the mail state machine, the mail handlers and cold storage on each node (cold/), so that
elections and snapshots interrupt moves, repacks, recalls and deletions.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from tests.sim.clients import Operation, SimClients
from tests.sim.faults import Fault, FaultInjector, draw_faults, draw_timeout_changes
from tests.sim.properties import check_all
from tests.sim.witnesses import WitnessOperator
from tests.sim.world import Network, World

from mailraft.node.common.interfaces import is_witness
from mailraft.node.consensus.compaction import CompactionLimits
from mailraft.node.consensus.settings import RaftSettings

ACCOUNTS = (b"alice", b"bob", b"carol", b"dave")
FAULT_TIME_S = 12.0
# The last limits are so small that followers constantly need snapshots.
COMPACTION = (
    CompactionLimits(),
    CompactionLimits(entries_max=40, follower_bytes_max=1 << 20),
    CompactionLimits(entries_max=8, bytes_max=1_000, follower_bytes_max=800),
)
# These rates differ by the greatest ratio at which leases are safe. Some of the clocks that are
# drawn with `clock_skew` differ by more, and such a history has no LEASE reads.
EXTREME_CLOCK_RATES = (0.8, 1.0)
SMALL_WINDOW_BYTES = 64  # A few entries fill this window.
CALM_S = 2.0  # The time before the first fault.
HEAL_TIME_S = 15.0
TRANSCRIPT_LINES = 60


@dataclass(frozen=True, slots=True)
class HistoryPlan:
    """All random parameters of a history, which are chosen before it runs."""

    seed: int
    nodes: int
    spares: int
    groups: int
    clients: int
    network: Network
    flush_s: tuple[float, float]
    clock_skew: float
    faults: tuple[Fault, ...]
    compaction: CompactionLimits
    apply_s: tuple[float, float] | None
    fault_time_s: float = FAULT_TIME_S
    clock_rates: tuple[float, ...] = ()
    send_window_bytes: int = RaftSettings().send_window_bytes
    witnesses: int = 0  # How many of the nodes are witnesses at first.
    # Most faults are shorter than the default grace period, so more elections occur without it.
    silence_grace_s: float = 0.0


@dataclass(frozen=True, slots=True)
class History:
    """A history that ran to completion without violating any property."""

    plan: HistoryPlan
    world: World
    operations: list[Operation]
    operator: WitnessOperator | None = None

    @property
    def acknowledged(self) -> list[Operation]:
        return [operation for operation in self.operations if operation.index]

    @property
    def elections(self) -> int:
        return len(self.world.watch.leaders)


def draw_plan(seed: int) -> HistoryPlan:
    """Derive the parameters and the faults of a history from a seed."""
    draw = Random(seed)  # The world has its own generator with the same seed.
    nodes = draw.choice((1, 2, 3, 3, 3, 3, 4, 4, 5, 5))
    spares = draw.choice((0, 1, 2)) if nodes < 5 else 0
    plan = HistoryPlan(
        seed,
        nodes,
        spares,
        groups=draw.choice((1, 1, 2, 3)),
        clients=draw.choice((4, 6, 10)),
        network=Network(
            drop=draw.choice((0.0, 0.0, 0.02, 0.1)),
            duplicate=draw.choice((0.0, 0.05, 0.2)),
            slow=draw.choice((0.0, 0.01, 0.05)),
        ),
        flush_s=draw.choice(((0.0005, 0.005), (0.001, 0.02), (0.005, 0.08))),
        clock_skew=draw.choice((0.0, 0.02, 0.2)),
        faults=tuple(draw_faults(draw, nodes + spares, CALM_S, FAULT_TIME_S)),
        compaction=draw.choice(COMPACTION),
        apply_s=draw.choice((None, (0.0, 0.002), (0.005, 0.05))),
        clock_rates=tuple(draw.choices(EXTREME_CLOCK_RATES, k=5)) if draw.random() < 0.75 else (),
    )
    if draw.random() < 0.3:
        changes = draw_timeout_changes(draw, nodes + spares, CALM_S, FAULT_TIME_S)
        faults = sorted((*plan.faults, *changes), key=lambda fault: fault.at_s)
        plan = replace(plan, faults=tuple(faults))
    if draw.random() < 0.3:
        plan = replace(plan, send_window_bytes=SMALL_WINDOW_BYTES)
    if draw.random() < 0.3:
        plan = replace(plan, silence_grace_s=RaftSettings().silence_grace_s)
    return plan


def draw_witness_plan(seed: int) -> HistoryPlan:
    """Derive a history with witnesses from a seed. Its operator makes the membership changes."""
    draw = Random(f"witnesses {seed}")
    nodes, witnesses = draw.choice((*((3, 1),) * 6, (5, 1), (5, 2)))
    faults = draw_faults(draw, nodes + 1, CALM_S, FAULT_TIME_S)
    # With all faults, few of the operator's jobs would finish in time.
    share = draw.choice((0.3, 0.6, 1.0))
    kept = (fault for fault in faults if fault.kind != "membership" and draw.random() < share)
    return replace(draw_plan(seed), nodes=nodes, spares=1, witnesses=witnesses, faults=tuple(kept))


def run_history(
    seed: int,
    *,
    plan: HistoryPlan | None = None,
    watch: Callable[[World], None] | None = None,
) -> History:
    """Run one history: about 12 simulated seconds with faults, followed by recovery.

    Raises PropertyError if a property is violated. Progress requires that every group accepts a
    write within HEAL_TIME_S after the faults have stopped. `watch` is called with the world before
    it runs.
    """
    plan = plan or draw_plan(seed)
    world = World(
        seed,
        nodes=plan.nodes,
        spares=plan.spares,
        witnesses=plan.witnesses,
        groups=plan.groups,
        network=plan.network,
        flush_s=plan.flush_s,
        clock_skew=plan.clock_skew,
        clock_rates=plan.clock_rates,
        apply_s=plan.apply_s,
        # Followers are read so often that they would never batch with the default settings.
        settings=RaftSettings(
            compaction=plan.compaction,
            apply_promptly_s=0.1,
            send_window_bytes=plan.send_window_bytes,
            silence_grace_s=plan.silence_grace_s,
        ),
    )
    if watch is not None:
        watch(world)
    clients = SimClients(world, count=plan.clients, accounts=ACCOUNTS, stop_s=plan.fault_time_s)
    FaultInjector(world, list(plan.faults))
    operator = (
        WitnessOperator(world, from_s=CALM_S, stop_s=plan.fault_time_s) if plan.witnesses else None
    )
    world.run(plan.fault_time_s)
    end_faults(world, plan, operator)
    _check_progress(world, clients)
    check_all(world, clients.operations)
    return History(plan, world, clients.operations, operator)


def end_faults(world: World, plan: HistoryPlan, operator: WitnessOperator | None) -> None:
    """Run until the last fault and the operator's last job have ended, and heal all nodes."""
    last_fault_s = max((fault.at_s + fault.for_s for fault in plan.faults), default=0.0)
    world.run(max(0.0, last_fault_s - world.now) + 0.01)
    world.network = Network()
    world.cut_links(set())
    for number in world.nodes:
        world.start(number)
        world.resume(number)
    if operator is not None:
        world.run_until(
            lambda: operator.is_idle and not operator.pending_failovers,
            HEAL_TIME_S,
            "the operator's last job finishes",
        )


def _check_progress(world: World, clients: SimClients) -> None:
    clients.stop_s = world.now + HEAL_TIME_S
    for group in world.groups:
        last = clients.begin(group, b"last", b"last-%d" % group)
        read = clients.begin(group, b"last", None)
        world.run_until(
            lambda last=last: bool(last.index),  # type: ignore[misc]
            HEAL_TIME_S,
            f"group {group} accepts a write after the faults",
        )
        world.run_until(
            lambda read=read: bool(read.index),  # type: ignore[misc]
            HEAL_TIME_S,
            f"group {group} serves a read after the faults",
        )
    clients.stop_s = world.now
    world.run_until(
        lambda: are_replicas_equal(world), HEAL_TIME_S, "all replicas reach the same state"
    )


def are_replicas_equal(world: World) -> bool:
    """Return whether the full replicas have equal states, and the witnesses have empty logs."""
    for group in world.groups:
        states, ends = set(), set()
        for number in world.members(group):
            disk = world.nodes[number].disk
            if is_witness(world.replicas[group, number]):
                ends.update(disk.log_range(group))
            else:
                states.add(disk.applied(group))
        if len(states) != 1 or not ends <= {states.pop()[0]}:
            return False
    return True
