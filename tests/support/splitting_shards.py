"""Shards that split in one engine without Raft, behind the real BackupService, and their model."""

from __future__ import annotations

import copy
import itertools
from types import SimpleNamespace
from unittest import mock

from backed_up_shard import CLUSTER, START_MS, delivery
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.internal.v1 import command_pb2
from mailraft.node.admin.backup import BackupService
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    Configuration,
    Delete,
    Entry,
    EntryKind,
    HardState,
    Proposal,
    SaveHardState,
)
from mailraft.node.common.throttle import BackgroundBudget
from mailraft.node.consensus import forcing
from mailraft.node.engine import forks
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.splits import ownership
from mailraft.v1 import cluster_pb2
from mailraft.wire import bodies, errors
from mailraft.wire.credentials import Insecure
from mailraft.wire.slots import SLOTS, compute_slot

REPLICA = 1 << 32
REPLICAS = [{"node_id": 1, "replica_id": REPLICA}]


class SplittingShards:
    """`model` has the messages of each account, and `history` has its copies by time."""

    def __init__(self, directory):
        self.engine = NodeStore.open(directory, cluster_id=CLUSTER, node=1)
        self.engine.create_group(1, REPLICA, Configuration(1, (REPLICA,)))
        self.engine.write([SaveHardState(1, HardState(1))])
        self.map = cluster_pb2.ClusterMap(
            cluster_id=CLUSTER,
            nodes=[{"id": 1}],
            shards=[{"id": 1, "configuration_version": 1, "replicas": REPLICAS}],
            slots=[{"last_slot": SLOTS - 1, "shard": 1}],
        )
        self.now_ms, self.model, self.history = START_MS, {}, {}
        self._machine, self._numbers = MailStateMachine(), itertools.count(2)

    def get_shard(self, group):
        return next(each for each in self.map.shards if each.id == group)

    def find_range(self, slot):
        return next(each for each in self.map.slots if each.first_slot <= slot <= each.last_slot)

    def execute(self, group, *commands, raw=None):
        """Apply commands with successive times as one entry. `raw` is the last one's body."""
        for each in commands:
            self.now_ms = each.time_ms = self.now_ms + 1
            self.history[self.now_ms] = copy.deepcopy(self.model)
        proposals = [Proposal(each, ()) for each in commands[:-1]]
        proposals.append(Proposal(commands[-1], (bodies.encode(raw),) if raw else ()))
        self._append(group, EntryKind.COMMAND, *self._machine.encode(proposals))

    def write(self, name, *, delete=False, before=()):
        """Create an account, deliver to it or delete it, unless its shard is not in the map."""
        group = self.find_range(compute_slot(name)).shard
        if compute_slot(name) not in ownership.read_slots(self.engine.view(group)):
            return
        if name not in self.model:
            self.execute(group, *before, command_pb2.Command(create_account={"account_id": name}))
            self.model[name] = []
        elif delete:
            action = {"account_id": name, "force": True}
            self.execute(group, *before, command_pb2.Command(delete_account=action))
            del self.model[name]
        else:
            raw = b"Subject: %d\r\n\r\n" % self.now_ms
            self.execute(group, *before, delivery(name, raw, 0), raw=raw)
            self.model[name].append(raw)
        self.history[self.now_ms] = copy.deepcopy(self.model)

    def split(self, slot, name=None):
        """Yield the name of each completed phase. A write to `name` shares the commit's entry."""
        part, child = self.find_range(slot), next(self._numbers)
        parent, store = part.shard, self.engine

        def build_step(**step):
            return command_pb2.Command(split={"child": child, **step})

        self.execute(parent, build_step(begin={"split_slot": slot}))
        store.forks.begin(parent, child, 1)
        yield "copying"
        while not forks.is_complete(store.forks.by_parent[parent]):
            store.forks.copy_step(parent)
        version = self.get_shard(parent).configuration_version | 1
        commit = {"child_version": version, "child_voters": [REPLICA], "fork_tokens": [1]}
        if name is None:
            self.execute(parent, build_step(commit=commit))
        else:
            self.write(name, before=[build_step(commit=commit)])
        yield "committed"
        record = ownership.read_split(store.view(parent))
        shard = self.map.shards.add(id=child, configuration_version=version, replicas=REPLICAS)
        shard.origin.parent_shard, shard.origin.split_slot = parent, slot
        shard.origin.split_index = record.split_index
        shard.origin.split_time_ms = record.split_time_ms
        self.map.slots.add(first_slot=slot, last_slot=part.last_slot, shard=child)
        part.last_slot = slot - 1
        self._elect(child)
        yield "published"
        self.execute(parent, build_step(finish=True))
        for group in (child, parent):
            while ownership.read_split(store.view(group)).phase:
                self.execute(group, build_step(prune=True))
            yield "pruning"

    def force(self, group):
        """Start a new history of a shard."""
        stored = self.engine.load(group)
        version = forcing.build_forced_configuration(stored).version
        self.get_shard(group).configuration_version = version
        self.engine.write(forcing.build_writes(group, stored))
        self._elect(group)

    def delete_unlogged(self, group, key):
        """Delete a row with an entry that does not say so."""
        index, term, _ = self.engine.applied(group)
        self.engine.write([AppendEntries(group, (Entry(index + 1, term, EntryKind.NOOP),))])
        self.engine.write([ApplyWrite(group, index + 1, term, (Delete(key),))])

    def _elect(self, group):
        term = self.engine.load(group).hard_state.term + 1
        self.engine.write([SaveHardState(group, HardState(term))])
        self._append(group, EntryKind.NOOP)

    def _append(self, group, *fields):
        stored = self.engine.load(group)
        entry = Entry(stored.last_index + 1, stored.hard_state.term, *fields)
        self.engine.write([AppendEntries(group, (entry,))])
        applied = self._machine.apply(self.engine.view(group), entry)
        assert not any(each.HasField("refusal") for each in applied.replies), applied.replies
        self.engine.write([ApplyWrite(group, entry.index, entry.term, applied.effects)])


class SplittingNodes(BackupNodeClient):
    """A client of SplittingShards. `before_call` runs before each read of a shard or the map."""

    def __init__(self, shards):
        super().__init__(copy.deepcopy(shards.map), Insecure(), self._copy_map)
        self._shards, self.before_call, self.unreachable = shards, lambda: None, set()
        replica = SimpleNamespace(is_witness=False, read=mock.AsyncMock())
        host = SimpleNamespace(
            configuration=lambda n: Configuration(shards.get_shard(n).configuration_version, ())
        )
        replicas = SimpleNamespace(get=lambda _: replica)
        runtime = SimpleNamespace(store=shards.engine, host=host, replicas=replicas)
        self._service = BackupService(None, runtime, BackgroundBudget())

    async def renew_store_token(self, _request):
        return {}

    async def _copy_map(self):
        self.before_call()
        return copy.deepcopy(self._shards.map)

    def _get_stub(self, _node):
        return SimpleNamespace(
            ReadShard=lambda request, **_: self._call(self._service.ReadShard, request),
            ReadLog=lambda request, **_: self._call(self._service.ReadLog, request),
        )

    def _call(self, method, request):
        self.before_call()
        if request.group in self.unreachable:
            raise errors.UnavailableError("the shard has no leader")
        self._service._busy = False  # Unlike gRPC, this fake does not close a finished call.
        responses = method(request, None)
        return SimpleNamespace(read=lambda: anext(responses, None), cancel=lambda: None)
