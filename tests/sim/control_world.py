"""A simulated cluster for testing controllers, without I/O and with one random seed.

Its groups obey the rules of membership changes, its nodes crash and restart, and its messages can
be delayed, lost or duplicated. One step is half a second, like a controller's tick. The controllers
run the production code: plan() and the state machine of the meta group.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

from tests.sim.control_groups import ControlNode, SimGroup
from tests.sim.watch import PropertyError
from tests.support.dict_view import DictView

from mailraft.cluster.control.controller import build_command
from mailraft.cluster.control.meta import settings, state
from mailraft.cluster.control.meta.machine import MetaStateMachine
from mailraft.cluster.control.observed import (
    ChangeMembersAction,
    ClusterObservation,
    ControlAction,
    TransferLeaderAction,
)
from mailraft.cluster.control.plan import plan
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.trends import TrendTracker
from mailraft.internal.v1 import control_pb2, meta_pb2
from mailraft.node.common.interfaces import (
    META_GROUP,
    Entry,
    EntryKind,
    Proposal,
    get_node_number,
    is_witness,
)
from mailraft.v1 import admin_pb2, cluster_pb2, job_pb2

STEP_S = 0.5
REPLACE_AFTER_MS = 15_000
DELAY_MAX = 6  # The longest delay of a message during faults, in steps.
LATE_MAX = 80  # The longest delay of a duplicated message, in steps.
# A silent node is trusted for 3 s, plus the time that a plan may be delayed.
TRUSTED_STEPS = 6 + DELAY_MAX
CALM_STEPS = 700
_ACTIVE, _REMOVED = cluster_pb2.NODE_STATE_ACTIVE, cluster_pb2.NODE_STATE_REMOVED


@dataclass(slots=True)
class _Controller:
    """The information that a node has collected as the leader of the meta group."""

    term: int = 0
    reports: dict[int, control_pb2.ReportResponse] = field(default_factory=dict)
    heard: dict[int, int] = field(default_factory=dict)  # The step of each node's last report.
    jobs: Sequence[meta_pb2.MetaJobRecord] = ()
    trends: TrendTracker = field(default_factory=TrendTracker)


class ControlWorld:
    """A simulated cluster with a controller.

    `hosts` names the host of each node, starting with node 1. An empty name means a separate host.
    `witnesses` are the numbers of the witness nodes. `zones` names the zone of each node, if any.
    """

    def __init__(
        self,
        seed: int,
        hosts: Sequence[str],
        shards: int,
        witnesses: Sequence[int] = (),
        zones: Sequence[str] = (),
    ) -> None:
        self.random = Random(seed)
        self.step_number = 0
        self.faults = False
        # If this is False, a deposed controller keeps planning with the jobs that it last knew.
        self.reads_before_it_plans = True
        self.delivered: list[ControlAction] = []
        self.after_delivery: Callable[[int], None] = lambda _sender: None
        first = mapfile.make(
            [
                cluster_pb2.Node(
                    id=number,
                    name=f"n{number}",
                    address=f"n{number}:1",
                    host=host,
                    zone=zones[number - 1] if zones else "",
                    weight_milli=1_000,
                    state=_ACTIVE,
                    witness=number in witnesses,
                )
                for number, host in enumerate(hosts, 1)
            ],
            shards,
        )
        self.groups = {each.id: SimGroup(each) for each in (first.meta, *first.shards)}
        self.nodes = {each.id: ControlNode(each.id) for each in first.nodes}
        for group in self.groups.values():
            for replica in group.configuration.voters:
                self.nodes[get_node_number(replica)].rows[group.id] = replica
        self._machine, self._views, self._index = MetaStateMachine(), (DictView(), DictView()), 0
        self._controllers: dict[int, _Controller] = {}
        # Each item is (step at which to plan, controller, its observations).
        self._plans: list[tuple[int, int, ClusterObservation]] = []
        # Each item is (delivery step, sending step, controller, its term, action).
        self._messages: list[tuple[int, int, int, int, ControlAction]] = []
        self._epoch = 0
        self.decide(meta_pb2.MetaCommand(bootstrap=meta_pb2.BootstrapMeta(map=first)))
        wanted = admin_pb2.Settings(replace_after_ms=REPLACE_AFTER_MS)
        change = meta_pb2.ChangeSettings(settings=wanted, fields=["replace_after_ms"])
        self.decide(meta_pb2.MetaCommand(change_settings=change))

    # ---- state -----------------------------------------------------------------------------------

    @property
    def map(self) -> cluster_pb2.ClusterMap:
        result = state.build_cluster_map(self._views[0])
        assert result is not None
        return result

    @property
    def open_jobs(self) -> list[job_pb2.Job]:
        return [each.job for each in state.list_open_jobs(self._views[0])]

    @property
    def open_moves(self) -> list[meta_pb2.MetaJobRecord]:
        return [
            each for each in state.list_open_jobs(self._views[0]) if each.job.spec.HasField("move")
        ]

    @property
    def controller(self) -> int:
        """The node that leads the meta group, or 0 if there is no leader."""
        return get_node_number(self.groups[META_GROUP].leader)

    def shard_replicas(self, shard: int) -> list[cluster_pb2.Replica]:
        """Return the replicas of a shard according to the cluster map."""
        result = state.read_shard(self._views[0], shard)
        assert result is not None
        return list(result.replicas)

    def job(self, job_id: str) -> job_pb2.Job:
        record = state.read_job(self._views[0], job_id)
        assert record is not None
        return record.job

    # ---- events ----------------------------------------------------------------------------------

    def decide(self, command: meta_pb2.MetaCommand) -> meta_pb2.MetaReply:
        """Apply a command to two replicas of the meta group's state, and check that they agree."""
        command.time_ms = self.step_number * 500
        payload, _ = self._machine.encode([Proposal(command)])
        self._index += 1
        entry = Entry(self._index, 1, EntryKind.COMMAND, payload)
        applied, other = (self._machine.apply(view, entry) for view in self._views)
        self._views[0].apply(applied.effects)
        self._views[1].apply(other.effects)
        if self._views[0].rows != self._views[1].rows:
            raise PropertyError("determinism: two replicas of the meta group differ")
        self._check_map()
        [reply] = applied.replies
        assert isinstance(reply, meta_pb2.MetaReply)
        return reply

    def begin(self, spec: job_pb2.JobSpec) -> str:
        """Start a job and return its id, or "" if it is rejected."""
        return self.decide(meta_pb2.MetaCommand(begin_job=meta_pb2.BeginJob(spec=spec))).job.job.id

    def cancel(self, job: job_pb2.Job) -> None:
        cancelling = job_pb2.Job()
        cancelling.CopyFrom(job)
        cancelling.state = job_pb2.JOB_STATE_CANCELLING
        advance = meta_pb2.AdvanceJob(job_id=job.id, expected_version=job.version, job=cancelling)
        self.decide(meta_pb2.MetaCommand(advance_job=advance))

    def reactivate(self, number: int) -> None:
        """Make a node active again, which ends its drain or decommission."""
        active = meta_pb2.SetNodeState(node_id=number, state=_ACTIVE)
        self.decide(meta_pb2.MetaCommand(set_node_state=active))

    def add_node(self, *, witness: bool = False) -> int:
        number = max(self.nodes) + 1
        node = cluster_pb2.Node(name=f"n{number}", address=f"n{number}:1", witness=witness)
        reply = self.decide(meta_pb2.MetaCommand(admit_node=meta_pb2.AdmitNode(node=node)))
        assert reply.node.id == number
        self.nodes[number] = ControlNode(number)
        return number

    def crash(self, number: int) -> None:
        node = self.nodes[number]
        node.up, node.split = False, False
        node.away_since = min(node.away_since, self.step_number)
        self._controllers.pop(number, None)
        self._plans = [each for each in self._plans if each[1] != number]

    def cut(self, number: int, *, heard: bool = False) -> None:
        """Disconnect a node from all others. With `heard`, controllers can still reach it."""
        node = self.nodes[number]
        node.split, node.cut = heard, not heard
        node.away_since = min(node.away_since, self.step_number)

    def restore(self, number: int) -> None:
        node = self.nodes[number]
        if not node.gone:
            node.up, node.cut, node.split = True, False, False
            node.away_since = 1 << 30

    def lose_learner_data(self, number: int) -> None:
        """Make the learners on a node lose their data, so that they can never be promoted."""
        for group in self.groups.values():
            for replica in group.configuration.learners:
                if get_node_number(replica) == number:
                    group.rejoining.add(replica)
                    group.match[replica] = 0

    def step(self) -> None:
        """Advance the simulation by half a second."""
        self.step_number += 1
        for group in self.groups.values():
            group.step(self.random, self.nodes, restless=self.faults)
        for node in self.nodes.values():
            if node.reachable and not node.split and self.random.random() < 0.5:
                node.adopt(self.map, self.groups)
        self._listen()
        for due, controller_node, heard in self._take_due(self._plans):
            if due >= 0:
                self._plan(controller_node, heard)
        for _, sent_step, controller_node, term, action in self._take_due(self._messages):
            self._deliver(sent_step, controller_node, term, action)

    def run_until(self, done: Callable[[], bool], steps: int, description: str) -> int:
        """Run until `done` returns True, and return the number of steps. Raises PropertyError."""
        for taken in range(steps):
            if done():
                return taken
            self.step()
        raise PropertyError(f"progress: not {description} after {steps} steps: {self.describe()}")

    def heal(self, lost: Sequence[int] = ()) -> None:
        """Stop all faults, restart every node that is not in `lost`, and run until all jobs end."""
        self.faults = False
        for number in self.nodes:
            if number not in lost:
                self.restore(number)
        self.run_until(lambda: self._settled(lost), CALM_STEPS, "settled")

    def describe(self) -> str:
        jobs = [
            f"{job.id} {' '.join(str(job.spec).split())} {job.activity}" for job in self.open_jobs
        ]
        return "; ".join(
            [
                *jobs,
                *(str(group) for group in self.groups.values()),
                *(str(node) for node in self.nodes.values()),
            ]
        )

    # ---- internals -------------------------------------------------------------------------------

    def _take_due(self, queue: list[tuple]) -> list[tuple]:  # type: ignore[type-arg]  # of two kinds
        due = [each for each in queue if each[0] <= self.step_number]
        queue[:] = [each for each in queue if each[0] > self.step_number]
        return due

    def _delay(self) -> int:
        return self.step_number + (self.random.randrange(DELAY_MAX) if self.faults else 0)

    def _listen(self) -> None:
        """Let each controller collect reports from all nodes, and schedule its next plan."""
        number, term = self.controller, self.groups[META_GROUP].term
        if number and self._controllers.get(number, _Controller()).term != term:
            self._controllers[number] = _Controller(term)
        for controller_node, known in self._controllers.items():
            is_planning = controller_node == number or (
                self.faults and not self.reads_before_it_plans
            )
            if not self.nodes[controller_node].serving or not is_planning:
                continue
            for node in self.map.nodes:
                known.heard.setdefault(node.id, self.step_number)
                missed = self.faults and self.random.random() < 0.1
                if self.nodes[node.id].reachable and not missed:
                    report = self.nodes[node.id].report(node.address, self.groups)
                    known.reports[node.id] = report
                    known.heard[node.id] = self.step_number
            if controller_node == number:
                known.jobs = state.list_open_jobs(self._views[0])
            self._plans.append((self._delay(), controller_node, self._observed(known)))

    def observations(self) -> ClusterObservation:
        """Return the current controller's observations."""
        return self._observed(self._controllers[self.controller])

    def _observed(self, known: _Controller) -> ClusterObservation:
        head = state.read_head(self._views[0])
        assert head is not None
        silent_s: Mapping[int, float] = {
            node: (self.step_number - heard) * STEP_S for node, heard in known.heard.items()
        }
        return ClusterObservation(
            self.map,
            settings.get_current(head),
            known.jobs,
            dict(known.reports),
            silent_s,
        )

    def _plan(self, controller_node: int, heard: ClusterObservation) -> None:
        observations = heard
        if self.reads_before_it_plans:
            if controller_node != self.controller:
                return
            jobs = state.list_open_jobs(self._views[0])
            observations = ClusterObservation(
                self.map, heard.settings, jobs, heard.reports, heard.report_age_s
            )
        if controller_node not in self._controllers:
            return
        term = self._controllers[controller_node].term
        self._controllers[controller_node].trends.update(observations, self.step_number * STEP_S)
        for action in plan(observations, balance=self.step_number % 4 == 0):
            copies = self.random.choice((0, 1, 1, 1, 1, 1, 1, 1, 2, 2)) if self.faults else 1
            for copy in range(copies):
                due = self.step_number + self.random.randrange(LATE_MAX) if copy else self._delay()
                self._messages.append((due, self.step_number, controller_node, term, action))

    def _deliver(
        self, sent_step: int, controller_node: int, term: int, action: ControlAction
    ) -> None:
        if self.faults and not self.nodes[controller_node].reachable and self.random.random() < 0.5:
            return
        if isinstance(action, ChangeMembersAction | TransferLeaderAction):
            group = self.groups[action.group]
            if not self.nodes[action.node].serving or get_node_number(group.leader) != action.node:
                return
            if isinstance(action, TransferLeaderAction):
                group.transfer_leadership(action.to, self.nodes)
            elif not group.change(action):
                return
            else:
                self._check_voters(group, sent_step)
        elif (controller_node, term) == (self.controller, self.groups[META_GROUP].term):
            self.decide(build_command(action))
        else:
            return
        self.delivered.append(action)
        self.after_delivery(controller_node)

    # ---- invariants ------------------------------------------------------------------------------

    def _check_map(self) -> None:
        cluster_map = self.map
        mapfile.check(cluster_map)
        if cluster_map.epoch < self._epoch:
            raise PropertyError(f"epochs rise: {cluster_map.epoch} after {self._epoch}")
        self._epoch = cluster_map.epoch
        removed = {node.id for node in cluster_map.nodes if node.state == _REMOVED}
        moving = [job.spec.move.shard for job in self.open_jobs if job.spec.HasField("move")]
        if len(set(moving)) != len(moving):
            raise PropertyError(f"one move per shard: {moving}")
        for shard in (cluster_map.meta, *cluster_map.shards):
            if removed & {each.node_id for each in shard.replicas}:
                raise PropertyError(f"removed nodes hold nothing: shard {shard.id}")

    def _check_voters(self, group: SimGroup, sent_step: int) -> None:
        """Check that a change leaves a group with three voters and with a reachable majority."""

        def trusted(replica: int) -> bool:
            node = self.nodes[get_node_number(replica)]
            return node.serving or sent_step - node.away_since < TRUSTED_STEPS

        voters = group.configuration.voters
        if len(voters) < 3:
            raise PropertyError(f"replicas: a change leaves {group}")
        serving = sum(self.nodes[get_node_number(each)].serving for each in group.committed.voters)
        could_elect = serving > len(group.committed.voters) // 2
        if could_elect and sum(map(trusted, voters)) <= len(voters) // 2:
            raise PropertyError(f"quorum: a change leaves {group} without a reachable majority")

    def _settled(self, lost: Sequence[int]) -> bool:
        cluster_map = self.map
        if self._messages or not all(self._may_wait(job, lost) for job in self.open_jobs):
            return False
        for shard in (cluster_map.meta, *cluster_map.shards):
            group = self.groups[shard.id]
            voters = tuple(sorted(each.replica_id for each in shard.replicas))
            if voters != group.committed.voters or group.configuration.learners:
                return False
            if any(get_node_number(each) in lost for each in voters):
                if not self.has_too_few_hosts(lost):
                    return False
                continue
            if len(voters) != 3:
                raise PropertyError(f"replicas: {group} settled with {len(voters)} voters")
            hosts = [
                node.host or f"#{node.id}"
                for node in cluster_map.nodes
                if node.id in map(get_node_number, voters)
            ]
            if len(set(hosts)) != 3:
                raise PropertyError(f"hosts: shard {shard.id} is on {hosts}")
        return all(self._matches_map(node) for node in self.nodes.values() if node.up)

    def _matches_map(self, node: ControlNode) -> bool:
        """Return whether a node is still a member and stores exactly the replicas in the map."""
        wanted = {
            shard.id: each.replica_id
            for shard in (self.map.meta, *self.map.shards)
            for each in shard.replicas
            if each.node_id == node.number
        }
        removed = {each.id for each in self.map.nodes if each.state == _REMOVED}
        return node.rows == wanted and node.number not in removed

    def _may_wait(self, job: job_pb2.Job, lost: Sequence[int]) -> bool:
        """Return whether an open job is legitimately waiting for nodes, and reports that it is."""
        if job.spec.HasField("decommission"):
            is_reported = job.activity == "waiting for nodes that can accept its replicas"
            return is_reported and self.has_too_few_hosts(lost)
        active = {node.id for node in self.map.nodes if node.state == _ACTIVE} - {*lost}
        return job.activity == "waiting for other nodes that can lead" and any(
            active.isdisjoint(
                get_node_number(r) for r in group.committed.voters if not is_witness(r)
            )
            for group in self.groups.values()
            if get_node_number(group.leader) == job.spec.drain.node_id
        )

    def has_too_few_hosts(self, lost: Sequence[int]) -> bool:
        eligible = {
            node.host or str(node.id)
            for node in self.map.nodes
            if node.state == _ACTIVE and node.id not in lost
        }
        return len(eligible) < 3
