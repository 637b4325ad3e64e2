"""Splits a shard of in-process nodes step by step, in place of the controller."""

from __future__ import annotations

from mailraft.internal.v1 import split_pb2
from mailraft.node.common.interfaces import WITNESS_BIT, get_node_number
from mailraft.node.consensus.forcing import FORCED_VERSION, count_forced_recoveries
from mailraft.node.mailstore.splits import ownership
from mailraft.node.runtime.loop import now_s
from mailraft.v1 import cluster_pb2
from mailraft.wire.slots import SLOTS, compute_slot
from three_nodes import wait_until

MIDDLE = SLOTS // 2


def choose_names(count, slots):
    """Return account names whose slots are in a range."""
    names = (name for n in range(1_000_000) if compute_slot(name := f"user{n}") in slots)
    return [next(names) for _ in range(count)]


class ManualSplit:
    """One split in a cluster such as ThreeNodes, which has the attributes `map` and `running`."""

    def __init__(self, nodes, parent=1, slot=MIDDLE, child=None):
        self.nodes, self.parent, self.slot = nodes, parent, slot
        self.child = child or max(each.id for each in nodes.map.shards) + 1
        self.record = None

    def list_replicas(self, group):
        """Return the running full replicas of a group, each with its node."""
        running = self.nodes.running.values()
        return [(node, each) for node in running for each in node.replicas() if each.group == group]

    async def find_leader(self, group):
        def list_leaders():
            return [each for each in self.list_replicas(group) if each[1].leadership.leading]

        await wait_until(list_leaders)
        return list_leaders()[0]

    async def propose(self, **step):
        node, replica = await self.find_leader(self.parent)
        command = split_pb2.SplitCommand(child=self.child, **step)
        return await node.splitter.propose(replica, command, now_s() + 10)

    async def begin(self):
        await self.propose(begin={"split_slot": self.slot})

    async def wait_for_forks(self):
        """Return the tokens of all forks, once they are complete."""

        def list_tokens():
            nodes = [node for node, _ in self.list_replicas(self.parent)]
            return [each.splitter.get_progress(self.parent, self.child)[0] for each in nodes]

        await wait_until(lambda: all(list_tokens()))
        return list_tokens()

    async def commit(self, tokens=None):
        [shard] = [each for each in self.nodes.map.shards if each.id == self.parent]
        voters = [
            each.node_id << 32 | each.replica_id & WITNESS_BIT | 1_000 + self.child
            for each in shard.replicas
        ]
        tokens = tokens or await self.wait_for_forks()
        version = count_forced_recoveries(shard.configuration_version) * FORCED_VERSION + 1
        commit = {"child_version": version, "child_voters": voters, "fork_tokens": tokens}
        self.record = await self.propose(commit=commit)

    def publish(self, numbers=None):
        """Record the committed split in the map, and give that to some or all running nodes."""
        if all(each.id != self.child for each in self.nodes.map.shards):
            self.nodes.map = self._build_map()
        for number in self.nodes.running if numbers is None else numbers:
            self.nodes.running[number].cluster.install(self.nodes.map)

    def _build_map(self):
        record, changed = self.record, cluster_pb2.ClusterMap()
        changed.CopyFrom(self.nodes.map)
        changed.epoch += 1
        origin = cluster_pb2.ShardOrigin(
            parent_shard=self.parent,
            split_slot=self.slot,
            split_index=record.split_index,
            split_time_ms=record.split_time_ms,
        )
        shard = changed.shards.add(
            id=self.child, configuration_version=record.child_version, origin=origin
        )
        for each in record.child_voters:
            role = cluster_pb2.REPLICA_ROLE_VOTER
            shard.replicas.add(
                replica_id=each,
                node_id=get_node_number(each),
                role=role,
                witness=bool(each & WITNESS_BIT),
            )
        [part] = [each for each in changed.slots if each.first_slot < self.slot <= each.last_slot]
        changed.slots.add(first_slot=self.slot, last_slot=part.last_slot, shard=self.child)
        part.last_slot = self.slot - 1
        changed.slots.sort(key=lambda each: each.first_slot)
        return changed

    async def finish(self):
        """Let the parent prune, and wait until the task "housekeeper" has pruned both sides."""
        await self.find_leader(self.child)
        await self.propose(finish=True)

        def is_pruned():
            replicas = self.list_replicas(self.parent) + self.list_replicas(self.child)
            return not any(ownership.read_split(each.view).phase for _, each in replicas)

        await wait_until(is_pruned)

    async def run(self):
        await self.begin()
        await self.commit()
        self.publish()
        await self.finish()
