"""The operator of a history with witnesses, who loses disks, replaces nodes and promotes witnesses.

One job runs at a time, beside the ordinary faults. Throughout the history, every acknowledged entry
must be recoverable after the loss of any one disk.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from random import Random

from tests.sim.disk import EmptyDisk, SimDisk
from tests.sim.watch import PropertyError, SafetyMonitor
from tests.sim.world import World

from mailraft.node.common.interfaces import (
    Configuration,
    ReplicaId,
    get_node_number,
    is_witness,
    replica_id,
)
from mailraft.node.consensus.messages import ChangeConfiguration

TICK_S = 0.05
JOB_PAUSE_S = (0.2, 2.0)
RETURN_S = (0.0, 1.5)
JOBS = ("lost disk", "lost disk", "destroyed node", "move", "promotion", "lagging replica")


def check_two_copies(
    watch: SafetyMonitor, group: int, disks: Mapping[ReplicaId, SimDisk | None]
) -> None:
    """Check that the acknowledged entries survive the loss of one of the members' disks.

    None stands for a destroyed disk. If a disk is destroyed or not rebuilt yet, that is the one
    loss, and the other disks must have every entry.
    """
    last = watch.get_last_applied(group)
    ranges = {
        replica: _find_stored_range(watch, group, disk, last)
        for replica, disk in disks.items()
        if disk is not None and not disk.get_durable_metadata(group).rejoining
    }
    for lost in ranges if len(ranges) == len(disks) else (0,):
        recoverable = _recover(each for replica, each in ranges.items() if replica != lost)
        if recoverable < last:
            held = {get_node_number(replica): each for replica, each in ranges.items()}
            raise PropertyError(
                f"two copies: entry {recoverable + 1} of group {group} is acknowledged, but cannot "
                f"be recovered without n{get_node_number(lost)}; the disks hold {held}"
            )


def _find_stored_range(
    watch: SafetyMonitor, group: int, disk: SimDisk, last: int
) -> tuple[int, int]:
    """Return the index after which a disk durably has the acknowledged entries, and their end."""
    metadata = disk.get_durable_metadata(group)
    base = metadata.base.index

    def is_missing(index: int) -> bool:
        return not SimDisk.holds_durably(disk, group, index, watch.get_applied_term(group, index))

    end = base + bisect_left(range(base + 1, last + 1), True, key=is_missing)
    # The state of a full replica stands for the entries that it has compacted.
    return base if is_witness(metadata.replica) else 1, end


def _recover(ranges: Iterable[tuple[int, int]]) -> int:
    """Return the last index of the gapless log that can be assembled from ranges of entries."""
    recovered = 1
    for after, end in sorted(ranges):
        if after <= recovered:
            recovered = max(recovered, end)
    return recovered


class WitnessOperator:
    """Starts jobs until `stop_s`, and changes each group step by step as the controller does."""

    def __init__(self, world: World, *, from_s: float, stop_s: float) -> None:
        self.jobs: Counter[str] = Counter()
        self.is_idle = True
        self.pending_failovers = 0  # Other jobs may begin meanwhile.
        self._world, self._stop_s, self._next_job_s = world, stop_s, from_s
        self._rng = Random(f"operator {world.seed}")
        self._committed = dict.fromkeys(world.groups, world.initial_configuration)
        # Maps each node that should have a voter to whether that voter is a witness.
        self._wanted = {
            get_node_number(voter): is_witness(voter)
            for voter in world.initial_configuration.voters
        }
        self._incarnation = 1
        self._prepared: set[ReplicaId] = set()  # The new replicas that are not members yet.
        world.after(TICK_S, self._tick)

    def _tick(self) -> None:
        world = self._world
        was_idle, self.is_idle = self.is_idle, all(list(map(self._advance, world.groups)))
        for group in world.groups:
            self._check(group)
        if self.is_idle and not was_idle:
            self._next_job_s = world.now + self._rng.uniform(*JOB_PAUSE_S)
            for number in list(world.destroyed):
                world.destroyed.remove(number)
                world.start(number)  # It returns as a spare node.
        elif self.is_idle and self._next_job_s <= world.now < self._stop_s:
            self._start_job(self._rng.choice(JOBS))
        world.after(TICK_S, self._tick)

    def _check(self, group: int) -> None:
        world, committed = self._world, self._committed[group]
        # A learner may already be a voter in a configuration that is committed by now.
        disks = {
            member: None if number in world.destroyed else world.nodes[number].disk
            for member in (*committed.voters, *committed.learners)
            for number in (get_node_number(member),)
        }
        check_two_copies(world.watch, group, disks)

    # ---- jobs ------------------------------------------------------------------------------------

    def _start_job(self, job: str) -> None:
        world, wanted = self._world, self._wanted
        number = self._rng.choice(sorted(wanted))
        spare = self._rng.choice(sorted(world.nodes.keys() - wanted.keys()))
        witnesses = [each for each in sorted(wanted) if wanted[each]]
        if job == "promotion" and not witnesses:
            job = "move to a witness"
        world.note(f"the operator begins a job: {job}")
        self.jobs[job] += 1
        self.is_idle = False
        match job:
            case "lost disk":
                self._lose_disk(number)
            case "destroyed node":
                world.crash(number)
                world.destroyed.add(number)
                wanted[spare] = wanted.pop(number)
            case "move":
                wanted[spare] = wanted.pop(number)
            case "move to a witness":
                del wanted[number]
                wanted[spare] = True
            case "promotion":
                wanted[self._rng.choice(witnesses)] = False
            case _:
                self._let_replica_lag()

    def _lose_disk(self, number: int) -> None:
        world = self._world
        world.crash(number)
        node = world.nodes[number]
        node.disk = EmptyDisk(node.disk, node=number)
        for group in world.groups:
            replica = world.replicas[group, number]
            node.disk.create_group(group, replica, self._committed[group], rejoining=True)
            world.watch.on_disk_lost(group, number)
        world.note(f"n{number} has lost its disk")
        world.after(self._rng.uniform(*RETURN_S), lambda: world.start(number))

    def _let_replica_lag(self) -> None:
        """Stop a full follower for a while, and crash the leader just before it resumes."""
        world, leader = self._world, self._world.leader(1)
        lagging = self._rng.choice(
            [each for each, witness in self._wanted.items() if not witness and each != leader]
        )
        world.stop(lagging)
        self.pending_failovers += 1

        def restart(number: int) -> None:
            world.start(number)
            self.pending_failovers -= 1

        def fail_over() -> None:
            failed = world.leader(1) or lagging
            world.crash(failed, unnoticed=self._rng.random() < 0.5)
            world.crash(lagging)  # The entries that wait in its socket are lost.
            world.start(lagging)
            world.after(self._rng.uniform(1.0, 3.0), lambda: restart(failed))

        world.after(self._rng.uniform(*RETURN_S), fail_over)

    # ---- membership changes ----------------------------------------------------------------------

    def _advance(self, group: int) -> bool:
        """Request a group's next membership change, and return whether it needs none."""
        world, leader = self._world, self._world.leader(group)
        host = world.nodes[leader].host if leader is not None else None
        status = host.status(group) if host is not None else None
        if leader is None or host is None or status is None:
            return False
        current = host.configuration(group)
        if current is None or current != host.configuration_at(group, status.commit_index):
            return False
        if current.version < self._committed[group].version:
            return False  # This leader has been deposed.
        self._committed[group] = current
        changed = self._choose_members(group, current)
        if changed is not None:
            world.deliver_event(leader, ChangeConfiguration(group, 0, current.version, *changed))
            return False
        disks = (world.nodes[number].disk for number in self._wanted)
        return not any(disk.get_durable_metadata(group).rejoining for disk in disks)

    def _choose_members(
        self, group: int, current: Configuration
    ) -> tuple[tuple[ReplicaId, ...], tuple[ReplicaId, ...]] | None:
        """Return the next voters and learners. A new voter is added before an old one leaves."""
        if current.learners:
            self._prepared.difference_update(current.learners)
            return (*current.voters, *current.learners), ()
        for number in sorted(self._wanted.keys() - set(map(get_node_number, current.voters))):
            return current.voters, (self._prepare_replica(group, number),)
        kept = tuple(
            voter
            for voter in current.voters
            if self._wanted.get(get_node_number(voter)) == is_witness(voter)
        )
        return (kept, ()) if kept != current.voters else None

    def _prepare_replica(self, group: int, number: int) -> ReplicaId:
        """Replace a node's former replica of a group with an empty one under a new id."""
        world, node = self._world, self._world.nodes[number]
        if world.replicas[group, number] not in self._prepared:
            self._incarnation += 1
            replica = replica_id(number, self._incarnation, witness=self._wanted[number])
            self._prepared.add(replica)
            world.crash(number)
            node.disk.remove_group(group)
            node.disk.create_group(group, replica, Configuration(0, ()))
            world.replicas[group, number] = replica
            world.watch.on_disk_lost(group, number)
            world.start(number)
        return world.replicas[group, number]
