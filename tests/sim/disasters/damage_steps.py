"""Damages several replicas in different places at once, and lets the nodes repair themselves.

Every body keeps an intact copy, and one full replica needs no rebuild. The nodes' repair tasks run
among partitions, power losses and deliveries. The checks state what the rule in
node/repair/permission.py promises, without using it. They count only what is durable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Final
from unittest import mock

from tests.sim.disasters import client_steps, fault_steps
from tests.sim.disasters.history import DisasterHistory, StepFunction
from tests.sim.disasters.nodes import GROUP, SimulatedNode
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.node.engine import keys
from mailraft.node.engine.files import quarantine
from mailraft.node.mailstore.cold import rows
from mailraft.node.repair.quarantine_release import QuarantineRelease
from mailraft.node.repair.repairs import RepairManager
from mailraft.node.repair.replica_check import check_rows
from mailraft.node.repair.scrub_progress import ScrubPosition
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.wire import bodies

DAMAGE: Final = "scattered damage"
RANDOM_TURNS = 10
HEALING_TURNS = 60


async def scatter_damage(history: DisasterHistory, rng: Random) -> bool:
    """Run one episode of damage on a healthy shard, which must be healthy again afterwards."""
    if not await fault_steps.make_intact(history):
        return False
    if rng.random() < 0.5:
        await history.cluster.compact()
    for node in history.cluster.members():
        # No protocol can notice damage that follows a verification, whose result lasts for a while.
        node.repairs.verifier.forget(GROUP)
    episode = DamageEpisode(history, rng)
    with episode.observe():
        await episode.run()
    return True


class DamageEpisode:
    """The damage of one episode, and the faults during its repair."""

    def __init__(self, history: DisasterHistory, rng: Random) -> None:
        self._history = history
        self._cluster = history.cluster
        self._counts = history.counts.details
        self._rng = rng
        self._condemned: set[int] = set()
        self._has_small_disks = rng.random() < 0.5
        store = self._cluster.leader.store
        readings = history.model.readings.values()
        positions = sorted({each for reading in readings for each in reading.bodies.values()})
        local = [each for each in positions if rows.read_body(store.view(GROUP), *each) is None]
        self._bodies = {each: store.body(GROUP, *each) for each in local}

    @contextmanager
    def observe(self) -> Iterator[None]:
        """Check each replica that is given up, and each quarantine that is deleted."""
        obtain_permission = RepairManager._obtain_permission
        recreate_empty = ReplicaManager.recreate_empty
        drop = quarantine.drop
        get_node = self._history.world.get_calling_node

        async def obtain_and_check(repairs: RepairManager, groups: list[int]) -> bool:
            unavailable = self._list_unavailable(get_node())
            is_permitted = await obtain_permission(repairs, groups)
            # A fault that begins or ends while the nodes are asked proves nothing.
            if is_permitted and (absent := unavailable & self._list_unavailable(get_node())):
                description = f"n{get_node().number} gives up its replica without {sorted(absent)}"
                raise GuaranteeViolation(ViolationKind.NOT_SPARED, description)
            return is_permitted

        def check_and_recreate(hosting: ReplicaManager, group: int) -> None:
            self._check_can_be_spared(get_node())
            recreate_empty(hosting, group)

        def drop_and_check(directory) -> None:
            drop(directory)
            self._history.log(f"n{get_node().number} deletes its quarantine")
            self._check_nothing_is_lost()

        async def lacks_space(_release: QuarantineRelease) -> bool:
            return self._has_small_disks

        with ExitStack() as patches:
            for target, name, value in (
                (RepairManager, "_obtain_permission", obtain_and_check),
                (ReplicaManager, "recreate_empty", check_and_recreate),
                (quarantine, "drop", drop_and_check),
                (QuarantineRelease, "_lacks_space", lacks_space),
            ):
                patches.enter_context(mock.patch.object(target, name, value))
            yield

    async def run(self) -> None:
        self._damage_bodies()
        await self._damage_replicas()
        actions = self._scrub, self._restart, self._partition, self._deliver
        for _ in range(RANDOM_TURNS):
            await self._rng.choice(actions)(self._rng.choice(self._cluster.members()))
            await asyncio.sleep(self._rng.choice((0.1, 1.0, 2.0)) * self._rng.random())
            self._check_nothing_is_lost()
        await self._heal()

    # ---- damage

    def _damage_bodies(self) -> None:
        full = self._cluster.list_full_members()
        for node in full:
            node.store.flush()
        count = min(len(self._bodies), self._rng.randint(1, 6))
        for position in self._rng.sample(sorted(self._bodies), count):
            for node in self._rng.sample(full, self._rng.randint(1, len(full) - 1)):
                key = keys.body(GROUP, node.store.generation(GROUP), *position)
                bit = self._rng.randrange(bodies.HEADER_BYTES, len(self._bodies[position])) * 8
                node.store._backend.flip_bit(keys.BODY, key, bit)
                if self._rng.random() < 0.5:  # RocksDB's own checksum notices it.
                    node.store._backend.damaged.add((keys.BODY, key))
                self._history.log(f"body {position} is damaged on n{node.number}")
                self._counts["damaged bodies"] += 1

    async def _damage_replicas(self) -> None:
        spared = self._rng.choice(self._cluster.list_full_members())
        others = [each for each in self._cluster.members() if each is not spared]
        victims = self._rng.sample(others, self._rng.choice((0, 1, 2, 2)))
        if len(victims) == 1 and self._rng.random() < 0.5:
            self._history.log(f"the store of n{victims[0].number} does not open")
            self._counts["stores that did not open"] += 1
            await fault_steps.restart_with_damaged_store(victims[0])
            return
        for node in victims:
            self._history.log(f"a row of n{node.number} is damaged beyond repair")
            self._condemned.add(node.number)
            await node.repairs.on_damaged(GROUP, "a row is damaged")

    # ---- actions

    async def _scrub(self, node: SimulatedNode) -> None:
        async for _ in check_rows(node.store, GROUP, ScrubPosition(), node.repairs.on_body_damage):
            pass

    async def _restart(self, node: SimulatedNode) -> None:
        self._history.log(f"n{node.number} loses power, and starts again")
        node.crash()
        await node.start()
        if node.number in self._condemned:
            await node.repairs.on_damaged(GROUP, "a row is damaged")

    async def _partition(self, node: SimulatedNode) -> None:
        self._cluster.isolate(() if self._cluster.unreachable else [node])
        self._history.log(f"cut off: {sorted(self._cluster.unreachable)}")

    async def _deliver(self, _node: SimulatedNode) -> None:
        if self._cluster.is_settled:
            await client_steps.deliver_to_random_account(self._history, self._rng)

    async def _heal(self) -> None:
        self._cluster.isolate(())
        for _ in range(HEALING_TURNS):
            for node in self._cluster.members():
                await self._scrub(node)
            await asyncio.sleep(1.0)
            self._check_nothing_is_lost()
            if self._is_healed():
                return
        damage = {each.number: each.repairs.list_damage() for each in self._cluster.members()}
        raise GuaranteeViolation(ViolationKind.NOT_HEALED, str(damage))

    # ---- checks

    def _is_healed(self) -> bool:
        members = self._cluster.members()
        if self._condemned or any(each.repairs.list_damage() for each in members):
            return False
        if any(each.has_quarantine for each in members):
            return False
        return not any(self._list_missing([each]) for each in self._cluster.list_full_members())

    def _list_missing(self, nodes: list[SimulatedNode]) -> list[tuple[int, int]]:
        """Return the bodies of which a power loss would leave no intact copy on these nodes.

        This looks at the simulated disks directly, because a read would report the damage.
        """
        stored = {
            (keys.body_position(key), value)
            for node in nodes
            for key, value in node.store._backend.durable[keys.BODY].values.items()
        }
        return [each[0] for each in self._bodies.items() if each not in stored]

    def _list_unavailable(self, node: SimulatedNode) -> set[int]:
        """Return the other members that do not vote, or that a node cannot reach."""
        unreachable = self._cluster.unreachable
        return {
            each.number
            for each in self._cluster.members()
            if each is not node
            and not (each.is_voting and unreachable.isdisjoint((each.number, node.number)))
        }

    def _check_can_be_spared(self, node: SimulatedNode) -> None:
        others = [each for each in self._cluster.members() if each is not node]
        self._history.log(f"n{node.number} gives up its replica")
        self._counts["replicas given up"] += 1
        self._condemned.discard(node.number)
        if rebuilding := [each.number for each in others if each.up and not each.is_voting]:
            description = f"n{node.number} gives up its replica while {rebuilding} is rebuilt"
            raise GuaranteeViolation(ViolationKind.NOT_SPARED, description)
        if missing := self._list_missing(others):
            description = f"only n{node.number} has intact copies of the bodies {missing}"
            raise GuaranteeViolation(ViolationKind.NOT_SPARED, description)

    def _check_nothing_is_lost(self) -> None:
        members = self._cluster.members()
        missing = self._list_missing(members)
        if missing and not any(each.has_quarantine for each in members):
            description = f"the last intact copies of the bodies {missing} were deleted"
            raise GuaranteeViolation(ViolationKind.LOST, description, len(missing))
        for node in members:
            if node.repairs.bodies.list_lost(GROUP):
                description = f"n{node.number} reports a body as lost that has an intact copy"
                raise GuaranteeViolation(ViolationKind.NOT_HEALED, description)


EVENTS: Final[Mapping[str, StepFunction]] = {DAMAGE: scatter_damage}
