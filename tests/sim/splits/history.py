"""One seeded history: deliveries and reads through stale maps, while shards split under faults."""

from __future__ import annotations

import asyncio
import copy
import hashlib
import itertools
import secrets
from collections import Counter
from contextlib import suppress
from random import Random
from unittest import mock

from tests.sim.disasters.memory_stores import use_memory_stores
from tests.sim.splits.cluster import SplitCluster, read_wall_ms
from tests.sim.virtual_time import open_virtual_runner

from backed_up_shard import delivery
from mailraft.cluster.ops import recovery
from mailraft.internal.v1 import command_pb2, record_pb2, recovery_service_pb2, split_pb2
from mailraft.node.common.interfaces import get_node_number
from mailraft.node.engine import forks, keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.splits import ownership
from mailraft.node.recovery.service import LEADER_CONTACT_S
from mailraft.node.runtime.loop import now_s
from mailraft.v1 import cluster_pb2, common_pb2, error_pb2
from mailraft.wire import bodies, errors
from mailraft.wire.slots import SLOTS, compute_slot
from splitting import ManualSplit, choose_names
from three_nodes import wait_until

QUARTER = SLOTS // 4
ACCOUNTS = [
    name
    for first in range(0, SLOTS, QUARTER)
    for name in choose_names(2, range(first, first + QUARTER))
]
HISTORY_S_MAX = 120.0


def run_history(seed, *, loses_commit=False):
    """Run the history of a seed and return its counts, or raise an exception for a violation.

    With `loses_commit`, only a node that was cut off before the commit survives, which is rare.
    """
    rng = Random(seed)

    async def run(directory):
        async with asyncio.timeout(HISTORY_S_MAX), asyncio.TaskGroup() as tasks:
            cluster = SplitCluster(directory, rng, tasks, witness=bool(seed % 2))
            try:
                return await _History(
                    cluster, witness=bool(seed % 2), loses_commit=loses_commit
                ).run()
            finally:
                for number in list(cluster.running):
                    cluster.crash(number)

    with (
        use_memory_stores() as directory,
        mock.patch.object(forks, "STEP_ROWS", rng.choice((5, 40))),
        mock.patch.object(secrets, "randbits", rng.getrandbits),
        open_virtual_runner() as runner,
    ):
        return runner.run(run(directory))


def list_messages(view, account):
    """Return the records of an account's messages."""
    start = keys.message_record(account_key_prefix(account))
    rows = view.scan(start, keys.prefix_end(start[:-8]))
    return [record_pb2.MessageRecord.FromString(value) for _, value in rows]


class _History:
    def __init__(self, cluster, *, witness, loses_commit):
        self._loses_commit = loses_commit
        self.cluster, self.rng, self.counts = cluster, cluster.rng, Counter()
        self._full_nodes = (1, 2) if witness else (1, 2, 3)
        self._acknowledged = {each: set() for each in ACCOUNTS}  # These are SHA-256 hashes.
        self._numbers, self._children = itertools.count(), itertools.count(2)

    async def run(self):
        self.cluster.heal()
        await asyncio.gather(
            *(
                self._execute(each, command_pb2.Command(create_account={"account_id": each}))
                for each in ACCOUNTS
            )
        )
        await asyncio.gather(*map(self._deliver, ACCOUNTS))
        clients = [self.cluster.tasks.create_task(self._run_client()) for _ in range(2)]
        for slot in self.rng.sample(range(QUARTER, SLOTS, QUARTER), self.rng.choice((1, 1, 2))):
            if not self.counts["disasters"]:
                await self._split(slot, clients)
        for client in clients:
            client.cancel()
        await asyncio.gather(*map(self._deliver, ACCOUNTS))
        await self._check_stores()
        return self.counts

    # ---- clients ---------------------------------------------------------------------------------

    async def _run_client(self):
        while True:
            account = self.rng.choice(ACCOUNTS)
            with suppress(TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._deliver(account)
            await self._read(account)
            await asyncio.sleep(self.rng.uniform(0, 0.3))

    def _route(self, account):
        """Return the replicas that the nodes' own maps name, without any further check."""
        slot = compute_slot(account)
        return [
            replica
            for node in self.cluster.running.values()
            for replica in node.replicas()
            if replica.group == node.cluster.shard_of_slot(slot)
        ]

    async def _deliver(self, account):
        raw = b"Subject: %d\r\n\r\n" % next(self._numbers)
        command = delivery(account, raw, 0)
        await self._execute(account, command, [bodies.encode(raw)])
        self._acknowledged[account].add(command.deliver.body.sha256)
        self.counts["deliveries"] += 1

    async def _execute(self, account, command, stored=()):
        """Repeat a command with one request id until it succeeds, and sometimes once more."""
        command.request_id = read_wall_ms().to_bytes(6) + b"\x70\0\x80" + self.rng.randbytes(7)
        command.fingerprint = hashlib.sha256(command.request_id).digest()
        while True:
            leaders = [each for each in self._route(account) if each.leadership.leading]
            command.time_ms = read_wall_ms()
            with suppress(errors.MailraftError):
                if leaders:
                    proposing = self.rng.choice(leaders).propose(
                        command, stored, deadline_s=now_s() + 0.5
                    )
                    reply = (await proposing).reply
                    [refusal] = [each.refusal for each in reply.deliver.recipients or [reply]]
                    assert refusal.reason in (0, error_pb2.ERROR_REASON_STALE_ROUTE), refusal
                    self.counts["stale routes"] += bool(refusal.reason)
                    if not refusal.reason and self.rng.random() < 0.9:
                        return
            await asyncio.sleep(0.15)

    async def _read(self, account):
        expected = set(self._acknowledged[account])
        level = self.rng.choice((common_pb2.CONSISTENCY_LEASE, common_pb2.CONSISTENCY_LINEARIZABLE))
        replicas = self._route(account)
        with suppress(errors.MailraftError):
            if replicas:
                view = (await self.rng.choice(replicas).read(level, deadline_s=now_s() + 0.2)).view
                if compute_slot(account) in ownership.read_slots(view):
                    found = {each.sha256 for each in list_messages(view, account)}
                    assert expected <= found, f"a read of {account} is stale"
                    self.counts["reads"] += 1

    # ---- the controller and the faults -----------------------------------------------------------

    async def _retry(self, work):
        while True:
            with suppress(errors.MailraftError, TimeoutError):
                async with asyncio.timeout(1.0):
                    return await work()
            await asyncio.sleep(0.05)

    async def _split(self, slot, clients):
        cluster, rng = self.cluster, self.rng
        [parent] = [e.shard for e in cluster.map.slots if e.first_slot < slot <= e.last_slot]
        while True:
            split = ManualSplit(cluster, parent, slot, next(self._children))
            await self._retry(split.begin)
            if rng.random() < 0.4:
                await self._inject_fault(rng.uniform(0, 0.2))
            if rng.random() < 0.9:
                break
            await self._retry(lambda split=split: split.propose(cancel=True))
            self.counts["cancellations"] += 1
        await self._wait_until_caught_up(parent)
        tokens = await split.wait_for_forks()
        committing = cluster.tasks.create_task(self._commit(split, tokens))
        if rng.random() < 0.2 or self._loses_commit:
            await self._lose_majority(split, [committing, *clients])
        else:
            await self._inject_fault(rng.choice((0, 0, 0.005, 0.02, 0.15, 0.5)))
            await committing
        if split.record is not None:
            await self._wait_until_caught_up(split.child)
            self._check_forks_used(split)
            await self._retry(split.finish)
            self.counts["splits"] += 1

    def _check_forks_used(self, split):
        """Assert that the child never depended on fewer disks than it had to."""
        if not self.counts["lost disks"] and not self.counts["disasters"]:
            assert split.child not in self.cluster.empty_children, "a fork was not used"

    async def _commit(self, split, tokens):
        async def attempt():
            nonlocal tokens
            known, tokens = tokens, None
            if known is None:  # The outcome of the last attempt is unknown.
                record = await split.propose(begin={"split_slot": split.slot})
                if record.phase == split_pb2.SPLIT_PHASE_COMMITTED:
                    split.record = record
                    return
            await split.commit(known)

        await self._retry(attempt)
        await asyncio.sleep(self.rng.choice((0, 0, 0.5)))
        split.publish(())

    async def _wait_until_caught_up(self, group):
        """Wait until every running node is a voter of a group, and has what is applied now."""

        def has_caught_up(node):
            position = node.runtime.host.position(group, 0)
            return position is not None and not position.rejoining and position.last_index >= index

        _, leader = await ManualSplit(self.cluster).find_leader(group)
        index = leader.applied_index
        await wait_until(lambda: all(map(has_caught_up, self.cluster.running.values())))

    async def _inject_fault(self, delay_s):
        cluster, rng = self.cluster, self.rng
        if delay_s:
            await asyncio.sleep(delay_s)
        first, second = rng.sample((1, 2, 3), 2)
        kind = rng.choice(("crashes", "crashes", "partitions", "power failures", "lost disks"))
        if kind == "partitions":
            cluster.isolate(first)
        elif kind == "lost disks":
            self._lose_disk(first)
        else:
            for number in (1, 2, 3) if kind == "power failures" else (first,):
                cluster.crash(number)
        self.counts[kind] += kind != "lost disks"
        await asyncio.sleep(rng.choice((0.1, 0.5, 2.5)))
        cluster.heal()
        if rng.random() < 0.3:  # The first node has had little time to catch up.
            await asyncio.sleep(rng.uniform(0, 0.4))
            self._lose_disk(second)
            cluster.heal()

    def _lose_disk(self, number):
        """Crash a node, and erase its disk unless that has happened before in this history."""
        self.cluster.crash(number, loses_disk=not self.counts["lost disks"])
        self.counts["lost disks"] = 1

    async def _lose_majority(self, split, tasks):
        """Lose two nodes around the commit, and recover all shards as `unsafe recover` does."""
        cluster, rng = self.cluster, self.rng
        for shard in cluster.map.shards:
            if self.counts["lost disks"] and shard.id != split.parent:
                await self._wait_until_caught_up(shard.id)
        node = cluster.running[rng.choice(self._full_nodes)]
        delay_s = rng.choice((0, 0.003, 0.01, 0.3))
        if delay_s and not self._loses_commit:
            await asyncio.sleep(delay_s)
        cluster.isolate(node.number)
        await asyncio.sleep(1.5 if self._loses_commit else rng.choice((0, 0.3, 1.5)))
        for task in tasks:
            task.cancel()
        for number in sorted(cluster.running.keys() - {node.number}):
            cluster.crash(number)
        for account, hashes in self._acknowledged.items():
            hashes.intersection_update(
                each.sha256
                for replica in node.replicas()
                for each in list_messages(replica.view, account)
            )
        self.counts["disasters"] += 1
        await asyncio.sleep(LEADER_CONTACT_S + 1)
        await self._force_all(node)
        record = await self._retry(lambda: split.propose(cancel=True))
        split.record = record if record.phase == split_pb2.SPLIT_PHASE_COMMITTED else None
        if split.record is not None:
            split.publish(())
            await wait_until(lambda: split.child in node.runtime.replicas)
            await self._force_all(node)

    async def _force_all(self, node):
        await wait_until(lambda: node.cluster.epoch == self.cluster.map.epoch)
        survey = await node.recovery.build_survey()
        for lost in recovery.plan(self.cluster.map, {node.number: survey}).recoverable:
            best = lost.survivor
            request = recovery_service_pb2.ForceRequest(
                group=lost.group,
                replica_id=best.replica_id,
                last_index=best.last_index,
                last_term=best.last_term,
                copy=best.copy,
            )
            forced = await node.recovery.force_group(request)
            self.counts["recoveries from a parent"] += best.copy == "parent"
            changed = self.cluster.map = copy.deepcopy(self.cluster.map)
            changed.epoch += 1
            [shard] = [each for each in changed.shards if each.id == lost.group]
            shard.configuration_version = forced.configuration.version
            del shard.replicas[:]
            shard.replicas.add(
                replica_id=forced.replica_id,
                node_id=get_node_number(forced.replica_id),
                role=cluster_pb2.REPLICA_ROLE_VOTER,
            )
        await asyncio.sleep(3)

    # ---- the result ------------------------------------------------------------------------------

    async def _check_stores(self):
        nodes = [each for each in self.cluster.running.values() if each.replicas()]
        for part in self.cluster.map.slots:
            group, slots = part.shard, range(part.first_slot, part.last_slot + 1)
            await wait_until(lambda group=group: len({n.store.applied(group) for n in nodes}) == 1)
            states = [
                {k: v for k, v in node.store.rows(group) if not k.startswith(keys.DEAD_BODIES[0])}
                for node in nodes
            ]
            assert all(each == states[0] for each in states), f"replicas of shard {group} differ"
            for node in nodes:
                self._check_replica(node.store, group, slots)
        await wait_until(lambda: not any(each.store.forks.by_parent for each in nodes))

    def _check_replica(self, store, group, slots):
        view, positions = store.view(group), set()
        assert ownership.read_slots(view) == slots, f"shard {group} disagrees with the map"
        assert all(keys.parse_slot(key) in slots for key, _ in view.scan(b"", keys.SHARD_ROWS))
        for account in (each for each in ACCOUNTS if compute_slot(each) in slots):
            records = list_messages(view, account)
            hashes = {each.sha256 for each in records}
            assert len(hashes) == len(records), f"{account} has a message twice"
            assert self._acknowledged[account] <= hashes, f"{account} has lost a message"
            for each in records:
                positions.add(position := (each.body.index, each.body.ordinal))
                raw = bodies.decode(store.body(group, *position), each.size_bytes)
                assert hashlib.sha256(raw).digest() == each.sha256
        assert positions == {keys.parse_blob(k) for k, _ in store.rows(group) if keys.is_blob(k)}
        free = view.scan(keys.free_body(0), keys.DEAD_BODIES[1])
        positions |= {keys.parse_dead_body(key) for key, _ in free}
        assert {keys.body_position(key) for key, _ in store.bodies(group)} <= positions
