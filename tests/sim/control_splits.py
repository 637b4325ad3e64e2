"""A ControlWorld whose shards have accounts, and apply the steps of splits with production code."""

from __future__ import annotations

import copy
from collections import Counter
from dataclasses import replace

from tests.sim.control_groups import SimGroup
from tests.sim.control_world import STEP_S, ControlWorld
from tests.sim.watch import PropertyError
from tests.support.dict_view import DictView

from mailraft.cluster.control import splits, trends
from mailraft.cluster.control.observed import ChangeSplitAction
from mailraft.internal.v1 import command_pb2, control_pb2, meta_pb2, split_pb2
from mailraft.internal.v1.split_pb2 import (
    SPLIT_PHASE_COMMITTED,
    SPLIT_PHASE_COPYING,
    SPLIT_PHASE_PRUNING,
)
from mailraft.node.admin.usage_tally import UsageTally
from mailraft.node.common.interfaces import (
    META_GROUP,
    CommitFork,
    Entry,
    EntryKind,
    Proposal,
    get_node_number,
    is_witness,
)
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.node.engine import keys
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.v1 import job_pb2

GIB = 1 << 30


class SplittableGroup(SimGroup):
    """A shard whose replicas share one state, and finish their forks at random times."""

    def __init__(self, shard):
        super().__init__(shard)
        self.view, self.split = DictView(), split_pb2.SplitRecord()
        self.tokens = {}
        self.usage = control_pb2.ReplicaReport()

    def apply(self, **step):
        """Apply a step of a split, and return the CommitFork if it commits one."""
        machine = MailStateMachine()
        payload, _ = machine.encode([Proposal(command_pb2.Command(time_ms=1, split=step))])
        self.last_index += 1
        effects = machine.apply(
            self.view, Entry(self.last_index, 1, EntryKind.COMMAND, payload)
        ).effects
        self.write([each for each in effects if not isinstance(each, CommitFork)])
        return next((each for each in effects if isinstance(each, CommitFork)), None)

    def write(self, effects):
        self.view.apply(effects)
        self.split = split_pb2.SplitRecord.FromString(self.view.get(keys.SPLIT) or b"")
        if self.split.phase != SPLIT_PHASE_COPYING:
            self.tokens.clear()

    def step(self, random, nodes, *, restless):
        super().step(random, nodes, restless=restless)
        if self.split.phase == SPLIT_PHASE_PRUNING and self.leader:
            self.apply(prune=True)
        for each in self.members if self.split.phase == SPLIT_PHASE_COPYING else ():
            if nodes[get_node_number(each)].serves(self.id, each) and random.random() < 0.3:
                self.tokens.setdefault(each, random.getrandbits(63) + 1)

    def report(self, replica):
        report = super().report(replica)
        if not is_witness(replica) and self.match.get(replica):
            report.MergeFrom(self.usage)
            report.writes_per_s *= report.leading
            report.fork_token = self.tokens.get(replica, 0)
            if self.split.format:
                report.split.CopyFrom(self.split)
        return report


class SplittingWorld(ControlWorld):
    """A simulated cluster in which shards can be split."""

    def __init__(self, seed, hosts, shards, witnesses=()):
        super().__init__(seed, hosts, shards, witnesses)
        self.groups |= {each.id: SplittableGroup(each) for each in self.map.shards}
        self.free_bytes = {}  # The nodes that are not listed have plenty.
        self._slots = {
            each.shard: range(each.first_slot, each.last_slot + 1) for each in self.map.slots
        }
        self._commit_steps = {}
        self.set_accounts({})

    def set_accounts(self, accounts):
        """Replace all accounts. The argument has the bytes and the write rate of each by slot."""
        self._accounts = accounts
        for shard, slots in self._slots.items():
            sizes, writes = UsageTally(), UsageTally()
            for slot in filter(slots.__contains__, accounts):
                sizes.add(slot, f"user{slot}", accounts[slot][0])
                writes.add(slot, f"user{slot}", accounts[slot][1])
            self.groups[shard].usage = control_pb2.ReplicaReport(
                size_bytes=sizes.total,
                sizes=sizes.summarize(),
                writes_per_s=writes.total,
                writes=writes.summarize(),
            )

    def change_settings(self, **values):
        change = meta_pb2.ChangeSettings(settings=values, fields=list(values))
        assert self.decide(meta_pb2.MetaCommand(change_settings=change)).HasField("settings")

    def split(self, shard):
        """Start splitting a shard in the middle, and return the job id, or "" if it is rejected."""
        slots = self._slots[shard]
        return self.begin(
            job_pb2.JobSpec(split={"shard": shard, "split_slot": slots[len(slots) // 2]})
        )

    def run(self, steps):
        for _ in range(steps):
            self.step()

    def run_to_phase(self, shard, phase):
        self.run_until(lambda: self.groups[shard].split.phase == phase, 300, f"in phase {phase}")

    def sum_bytes(self):
        """Return the bytes of mail on each node."""
        totals = Counter()
        for shard in self._slots:
            for each in self.groups[shard].members:
                totals[get_node_number(each)] += self.groups[shard].usage.size_bytes
        return totals

    def save_meta(self):
        return copy.deepcopy(self._views)

    def force_meta(self, saved):
        """Recover the meta group from a replica with the state that `save_meta` returned."""
        self._views = saved
        self.force(META_GROUP)

    def force(self, number):
        """Start a new history of a group. Its lost replicas count as already rebuilt."""
        group = self.groups[number]
        group.configuration = group.committed = replace(group.committed, version=FORCED_VERSION)
        group.term += 1

    def _observed(self, known):
        totals = self.sum_bytes()
        for node, report in known.reports.items():
            report.disk_total_bytes, report.disk_used_bytes = 1_000 * GIB, totals[node]
            report.disk_free_bytes = self.free_bytes.get(node, 900 * GIB)
        return super()._observed(known)

    def _deliver(self, sent_step, controller_node, term, action):
        if not isinstance(action, ChangeSplitAction):
            super()._deliver(sent_step, controller_node, term, action)
            return
        group, command = self.groups[action.group], action.command
        if not self.nodes[action.node].serving or get_node_number(group.leader) != action.node:
            return
        if command.finish and (group.split.phase, group.split.child) == (
            SPLIT_PHASE_COMMITTED,
            command.child,
        ):
            self._check_finish(command.child)
        tokens = {group.tokens.get(v) for v in group.configuration.voters if not is_witness(v)}
        fork = group.apply(**{field.name: value for field, value in command.ListFields()})
        record = splits.build_child_record(group.id, group.split)
        if fork is not None:
            if set(fork.tokens) != tokens:
                raise PropertyError(f"complete forks: {group} commits without them")
            self._add_child(group, record.shard, fork)
        self.delivered.append(action)
        self.after_delivery(controller_node)
        is_response_lost = self.faults and self.random.random() < 0.3
        if record and self.nodes[controller_node].up and not is_response_lost:
            super()._deliver(sent_step, controller_node, term, record)

    def _add_child(self, parent, shard, fork):
        nodes = sorted(each.node_id for each in shard.replicas)
        if shard.id in self.groups or nodes != sorted(
            map(get_node_number, parent.committed.voters)
        ):
            raise PropertyError(f"a child is new, and on the nodes of {parent}: {shard}")
        child = self.groups[shard.id] = SplittableGroup(shard)
        child.configuration = child.committed = fork.configuration
        child.leader = 0
        child.write(fork.effects)
        for each in shard.replicas:
            if self.nodes[each.node_id].serving:
                self.nodes[each.node_id].rows[shard.id] = each.replica_id
            else:  # It loses its fork.
                child.match[each.replica_id] = 0
        slots, slot = self._slots[parent.id], parent.split.split_slot
        self._slots |= {parent.id: range(slots.start, slot), shard.id: range(slot, slots.stop)}
        self._commit_steps[shard.id] = self.step_number
        self.set_accounts(self._accounts)

    def _check_finish(self, number):
        child = self.groups[number]
        if (self.step_number - self._commit_steps[number]) * STEP_S < trends.GRACE_S:
            raise PropertyError(f"grace period: the parent of {child} prunes too early")
        if not all(child.match[each] or is_witness(each) for each in child.committed.voters):
            raise PropertyError(f"copies: the parent prunes before {child} has its data")

    def _settled(self, lost):
        mapped = {each.shard: range(each.first_slot, each.last_slot + 1) for each in self.map.slots}
        is_idle = not any(self.groups[each].split.phase for each in self._slots)
        return mapped == self._slots and is_idle and super()._settled(lost)
