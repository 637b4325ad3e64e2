"""Opens, creates and removes this node's replicas according to the cluster map.

A replica that is newly placed here starts with an empty log and receives its data from its leader.
A replica that the map no longer places here is removed with all its rows. The map lists members
only after the group itself has committed them, so a replica that still counts towards a quorum is
never removed.

A new replica is opened only after the map that lists it has been saved. If it acknowledged entries
earlier and the store were then lost, the older map would make it count as new again. The map in
turn is saved only after the replica is durable, or a crash would make the replica count as lost.

The replica of a shard that a restore has yet to install is stored, but is not opened.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from mailraft.common.background import run_in_thread
from mailraft.internal.v1 import split_pb2
from mailraft.node.common.interfaces import (
    META_GROUP,
    ApplyWrite,
    ClusterView,
    CommitFork,
    CompactLog,
    Configuration,
    Entry,
    GroupId,
    LogBase,
    LogCorruptError,
    ReplicaId,
    StateMachine,
    StoredLog,
    Write,
    get_node_number,
    is_witness,
)
from mailraft.node.consensus import forcing
from mailraft.node.consensus.host import RaftHost
from mailraft.node.engine.errors import CorruptionError, FileDamagedError
from mailraft.node.mailstore import divergence_points, renumber
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.shard import Leadership, Replica
from mailraft.node.replica.worklist import ReplicaWorklist
from mailraft.node.runtime import deposed_tail
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.wire import feature_levels

log = logging.getLogger(__name__)

APPLY_BYTES = 4 * 1024 * 1024  # The limit on the entries that are read at a time.


class ReplicaManager:
    """Opens, creates and removes the replicas of a runtime.

    `meta` is the state machine of the meta group. Without it, this node does not host that group.
    """

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        meta: StateMachine | None = None,
        *,
        rebuilds: bool = False,
    ) -> None:
        """Create the object. Set `rebuilds` if the store is new and replaces a damaged one."""
        self._view, self._runtime, self._meta, self._rebuilds = view, runtime, meta, rebuilds
        self._store, self._host, self._replicas = runtime.store, runtime.host, runtime.replicas
        self.on_split_changed: Callable[[], None] = lambda: None
        self.pending_removal: frozenset[GroupId] = frozenset()
        # The map places these groups here, and their parents have yet to apply the split. The fork
        # may be lost before that, so `apply_map` must be called again.
        self.awaited_forks: frozenset[GroupId] = frozenset()
        # Replicas that were new at startup but could not be created yet, because an earlier replica
        # of the same group was still here.
        self._pending_creation: set[tuple[GroupId, ReplicaId]] = set()
        self._unopened: dict[GroupId, ReplicaId] = {}  # They wait for the map to be saved.
        self._sole_versions: dict[GroupId, int] = {}
        self._changed_leaders = ReplicaWorklist(
            runtime.replicas,
            runtime.changes,
            includes=lambda replica: replica.leadership.leading,
            includes_raft=True,
            on_excluded=lambda group: self._sole_versions.pop(group, None),
        )

    def start(self) -> None:
        """Open the replicas that are on disk, and create those that the cluster map places here.

        Nothing is removed, because the map that a node starts with may be stale. The call blocks on
        the disk, which is harmless before the node serves.
        """
        stored, placed = self._stored_replicas(), self._placements()
        self._create_missing(placed)
        for group, (replica, _) in placed.items():
            if stored.get(group, replica) != replica and self._view.is_new(replica):
                self._pending_creation.add((group, replica))
        for group, replica in self._stored_replicas().items():
            if self._is_pending(group, replica):
                self._unopened[group] = replica
            elif group != META_GROUP or self._meta is not None:
                self._open(group, replica)
        self._rebuilds = False  # A replica that is placed here later was not in the damaged store.
        self._mark_adopted()
        self._store.flush()
        self._view.save_adopted()

    def apply_map(self, may_remove: Callable[[GroupId], bool]) -> None:
        """Create and remove replicas to match a newer cluster map.

        Call it only between Raft steps, and then await `finish_adoption`.

        `may_remove` returns whether a local replica's data is no longer needed. Until it does, the
        replica is kept, its group is listed in `pending_removal`, and this method must be called
        again.
        """
        placed, pending_removal = self._placements(), set[GroupId]()
        for group, stored_replica in self._stored_replicas().items():
            replica, _ = placed.get(group, (0, None))
            if replica != stored_replica and not self._is_ahead(group, stored_replica):
                if may_remove(group):
                    self.remove(group)
                else:
                    pending_removal.add(group)
        if pending_removal - self.pending_removal:
            log.warning(
                "the replicas of shards %s are no longer members, but are kept until other "
                "replicas serve them",
                " ".join(map(str, sorted(pending_removal))),
            )
        self.pending_removal = frozenset(pending_removal)
        for group in self._create_missing(placed):
            self._unopened[group] = placed[group][0]
        self._close_pending()
        self.awaited_forks = frozenset(placed.keys() - self._stored_replicas().keys())
        # Otherwise a new replica is still waiting for its predecessor to be removed.
        if self.pending_removal.isdisjoint(placed):
            self._mark_adopted()

    async def finish_adoption(self) -> None:
        """Save the applied map while Raft steps continue, and then open its new replicas.

        Raises DiskError or OSError.
        """
        if self._view.needs_saving:
            await self._runtime.wait_durable()
            await run_in_thread(self._view.save_adopted)
        if self._unopened:
            await self._runtime.run_between_steps(self.open_created)

    def open_created(self) -> None:
        """Open the replicas that `apply_map` has created. Call this only between Raft steps."""
        stored = self._stored_replicas()
        for group, replica in list(self._unopened.items()):
            if self._is_pending(group, replica):
                continue
            del self._unopened[group]
            # A forced recovery may have opened or removed the replica in the meantime.
            if stored.get(group) == replica and group not in self._replicas:
                self._open(group, replica)

    def awaits_install(self, group: GroupId) -> bool:
        """Return whether the replica of a pending shard has been created, and is not running."""
        replica = self._unopened.get(group)
        return replica is not None and self._is_pending(group, replica)

    def list_sole_groups(self) -> dict[GroupId, int]:
        """Return the configuration version of each group that this node leads as its only voter."""
        for replica in self._changed_leaders.list_pending():
            configuration = self._host.configuration(replica.group)
            if configuration is not None and configuration.voters == (replica.replica,):
                self._sole_versions[replica.group] = configuration.version
            else:
                self._sole_versions.pop(replica.group, None)
            self._changed_leaders.dismiss(replica)
        return dict(self._sole_versions)

    def force(self, group: GroupId) -> Configuration:
        """Make the local replica the only voter of its group (see consensus/forcing.py).

        Call this only between Raft steps. The change becomes durable with the next flush.
        """
        stored = self._store.load(group)
        configuration = forcing.build_forced_configuration(stored)
        [replica] = configuration.voters
        log.warning(
            "shard %d is forced: replica %#x continues as %#x, the only voter, with its log "
            "up to index %d",
            group,
            stored.replica,
            replica,
            stored.last_index,
        )
        moved = self._read_deposed_tail(group, stored)
        self._host.remove_group(group)
        before = self._replicas.pop(group)
        before.stop("this replica was forced to become the only voter of its shard")
        self._store.forks.mark_forced(group)
        committed = self._store.view(group).pin()
        self._apply(group, before.machine, stored.applied_index, stored.last_index - len(moved))
        history = forcing.count_forced_recoveries(configuration.version)
        first = forcing.first_index(history)
        effects = (
            renumber.compute_effects(self._store.view(group), first) if group != META_GROUP else ()
        )
        if group != META_GROUP and self._view.feature_level >= feature_levels.SUBMISSIONS:
            effects = (*effects, renumber.record_recovery(time.time_ns() // 1_000_000))
        if group != META_GROUP and self._view.feature_level >= feature_levels.DIVERGENCE_POINTS:
            effects += divergence_points.compute_effects(
                committed,
                self._store.view(group),
                history=history,
                previous_history=forcing.history_number(stored.last_index),
            )
        applied = ApplyWrite(group, first, stored.hard_state.term + 1, effects)
        self._store.write([*forcing.build_writes(group, stored, moved), applied])
        self._open(group, replica)
        self._follow_split(self._replicas[group])
        return configuration

    def force_with_copy(self, group: GroupId, copy: Iterable[Write]) -> Configuration:
        """Replace the local replica's data with an imported copy, and make it the only voter."""
        self._store.write(copy)
        self._replicas[group].led_term = 0  # The log is no longer the one that this replica wrote.
        return self.force(group)

    def adopt_fork(self, parent: GroupId, commit: CommitFork) -> None:
        """Make a complete fork a quarantined replica. Call this only between Raft steps."""
        self._store.forks.commit(parent, commit)
        self._open(*self._store.forks.new_replicas.pop())

    def create_placeholder(
        self, group: GroupId, replica: ReplicaId, configuration: Configuration
    ) -> None:
        """Create an empty replica that the cluster map does not place here, to import a copy into.

        The replica is marked as having lost its data, so it never votes. Call this only between
        Raft steps.
        """
        self._create_lost(group, replica, configuration)

    def recreate_empty(self, group: GroupId) -> None:
        """Discard a damaged local replica and recreate it empty, to be rebuilt from its peers.

        Call this only between Raft steps. The change becomes durable with the next flush.
        """
        replica, configuration = self._placements().get(group, (0, None))
        if configuration is None or self._stored_replicas().get(group) != replica:
            return  # The replica was moved to another node in the meantime.
        log.warning(
            "the replica of shard %d is recreated empty, to be rebuilt from its peers", group
        )
        self._host.remove_group(group)
        self._replicas.pop(group).stop(
            "this replica was damaged and is being rebuilt from its peers"
        )
        self._store.remove_group(group)
        self._create_lost(group, replica, configuration)

    def stop_voting(self, group: GroupId) -> None:
        """Prepare a replica for `resume`. Call this only between Raft steps."""
        if group in self._runtime.unreadable_replicas:
            self._host.remove_group(group)

    def resume(self, group: GroupId, *, compacts_log: bool) -> None:
        """Start a replica again that has stopped on a read. Call this only between Raft steps.

        With `compacts_log`, its applied entries are dropped first, because one has lost a body.
        """
        if group not in self._runtime.unreadable_replicas:
            return
        if compacts_log:
            with suppress(LogCorruptError, CorruptionError):  # Opening the replica fails too.
                self._store.write([CompactLog(group, self._find_applied_base(group))])
        log.warning("the replica of shard %d is started again", group)
        self._open(group, self._replicas[group].replica, resumes=True)
        self._runtime.notify_pending(group)

    async def quarantine(self, replica: Replica, reason: str) -> None:
        """Quarantine a damaged replica, so that it never again votes, serves or is opened.

        The quarantine is durable when this method returns. A replica that is already quarantined is
        left unchanged. Raises DiskError.
        """

        def stop() -> None:
            exists = (replica.group, replica.replica) in self._store.groups()
            # Otherwise it was moved or quarantined in the meantime.
            if exists and not self._store.is_quarantined(replica.group):
                self._host.remove_group(replica.group)
                replica.set_leadership(Leadership())
                self._quarantine(replica, reason)

        await self._runtime.run_between_steps(stop)
        await self._runtime.wait_durable()

    # ---- internals -------------------------------------------------------------------------------

    def _is_pending(self, group: GroupId, replica: ReplicaId) -> bool:
        """Return whether a replica belongs to a shard that a restore has yet to install."""
        members = self._view.members(group) if self._view.get_pending_attempt(group) else None
        return members is not None and replica in members.voters

    def _close_pending(self) -> None:
        """Close the replicas of pending shards that were opened under an older cluster map."""
        for group, opened in list(self._replicas.items()):
            if self._is_pending(group, opened.replica):
                self._host.remove_group(group)
                self._replicas.pop(group).stop("this shard is being restored")
                self._unopened[group] = opened.replica

    def _create_lost(
        self, group: GroupId, replica: ReplicaId, configuration: Configuration
    ) -> None:
        self._store.create_group(
            group, replica, configuration, rejoining=True, lost=True, sync=False
        )
        self._open(group, replica)

    def _quarantine(self, replica: Replica, reason: str) -> None:
        log.critical(
            "the replica of shard %d is quarantined and neither votes nor serves: %s. It "
            "will be rebuilt from its peers once a majority of them is healthy",
            replica.group,
            reason,
        )
        self._store.quarantine(replica.group)
        replica.stop("this replica is damaged and was quarantined; see the node's log")

    def _find_applied_base(self, group: GroupId) -> LogBase:
        stored = self._store.load(group)
        index, term, _ = self._store.applied(group)
        applied = [each for at, each in stored.configurations if at <= index]
        return LogBase(index, term, applied[-1] if applied else stored.base.configuration)

    def _read_deposed_tail(self, group: GroupId, stored: StoredLog) -> list[Entry]:
        """Return the entries that a forced recovery moves into the new history."""
        status = self._host.status(group)
        led_term = self._replicas[group].led_term
        if group == META_GROUP or status is None or led_term != stored.last_term:
            return []
        commit_index = max(status.commit_index, stored.applied_index)
        uncommitted = self._iter_entries(group, commit_index, stored.last_index)
        return deposed_tail.select_movable(uncommitted, led_term)

    def _apply(self, group: GroupId, machine: StateMachine, after: int, last: int) -> None:
        """Apply entries of a replica's log, whether they are known to be committed or not."""
        view = self._store.view(group)
        for entry in self._iter_entries(group, after, last):
            effects = machine.apply(view, entry).effects
            self._store.write([ApplyWrite(group, entry.index, entry.term, effects)])

    def _iter_entries(self, group: GroupId, after: int, last: int) -> Iterator[Entry]:
        while after < last:
            entries = self._store.log(group).entries(after + 1, last, APPLY_BYTES)
            yield from entries
            after = entries[-1].index

    def _mark_adopted(self) -> None:
        # The feature level is stored first, because this node's copy of the map does not contain
        # it. No later write can become durable without it.
        self._store.raise_feature_level(self._view.feature_level)
        self._view.mark_adopted()

    def _stored_replicas(self) -> dict[GroupId, ReplicaId]:
        return dict(self._store.groups())

    def _placements(self) -> dict[GroupId, tuple[ReplicaId, Configuration]]:
        placements: dict[GroupId, tuple[ReplicaId, Configuration]] = {}
        for group, configuration in self._view.groups():
            if group == META_GROUP and self._meta is None:
                continue
            members = (*configuration.voters, *configuration.learners)
            [replica] = [each for each in members if get_node_number(each) == self._view.node]
            placements[group] = (replica, configuration)
        return placements

    def _is_ahead(self, group: GroupId, stored_replica: ReplicaId) -> bool:
        """Return whether a local replica is a member of a configuration newer than the cluster
        map's.
        """
        configuration = self._host.configuration(group)
        return (
            configuration is not None
            and configuration.version > self._view.configuration_version(group)
            and stored_replica in (*configuration.voters, *configuration.learners)
        )

    def _awaits_fork(self, group: GroupId, replica: ReplicaId) -> bool:
        """Return whether a replica will appear here when its parent has applied the split."""
        members = self._view.members(group) if self._store.forks.find_parent(group) else None
        return members is not None and replica in members.voters

    def _hold_log_during_split(self, replica: Replica) -> None:
        """Keep a snapshot from replacing a follower's fork, which is its copy of the child.

        A follower can fall behind before the commit too, because a commit can be delayed.
        """
        phase = ownership.read_split(replica.view).phase
        is_held = phase in (split_pb2.SPLIT_PHASE_COPYING, split_pb2.SPLIT_PHASE_COMMITTED)
        self._host.hold_log(replica.group, is_held=is_held)

    def _follow_split(self, replica: Replica) -> None:
        """React to a change of a replica's SplitRecord, before the next Raft step."""
        self._hold_log_during_split(replica)
        while self._store.forks.new_replicas:
            child, child_replica = self._store.forks.new_replicas.pop()
            log.info("shard %d was split off shard %d", child, replica.group)
            self._open(child, child_replica)
            self._host.hasten_first_election(now_s(), child, replica.group)
            self._runtime.notify_pending(child)
        self.on_split_changed()

    def _create_missing(
        self, placed: Mapping[GroupId, tuple[ReplicaId, Configuration]]
    ) -> list[GroupId]:
        """Create the replicas that are not stored yet, without a flush, and return their groups."""
        stored = self._stored_replicas()
        missing = [
            group
            for group, (replica, _) in placed.items()
            if group not in stored and not self._awaits_fork(group, replica)
        ]
        for group in missing:
            self._create(group, *placed[group])
        return missing

    def _create(self, group: GroupId, replica: ReplicaId, configuration: Configuration) -> None:
        # Only the previously saved map can distinguish a new replica from one whose disk was lost.
        # When in doubt, the replica starts as rejoining.
        rejoining = (
            not self._view.is_new(replica) and (group, replica) not in self._pending_creation
        )
        self._pending_creation.discard((group, replica))
        if replica in configuration.voters and not self._view.is_split_off(group):
            # A new replica begins as a learner, so this one has existed, and the saved map is old.
            rejoining = True
        lost = rejoining and self._rebuilds
        if self._view.is_split_off(group) and replica in configuration.voters:
            # Such voters could otherwise elect a leader that lacks the mail from before the split.
            lost |= not is_witness(replica)
            rejoining |= lost
        if self._view.get_pending_attempt(group):
            # Such a replica must never vote for an empty shard, whichever map it is opened with.
            rejoining = lost = True
        self._store.create_group(
            group, replica, configuration, rejoining=rejoining, lost=lost, sync=False
        )
        log.info("created a new replica of shard %d: %#x", group, replica)

    def _open(self, group: GroupId, replica: ReplicaId, *, resumes: bool = False) -> None:
        """Open a replica. If it is damaged, it stays stopped, and other shards keep running."""
        self._runtime.unreadable_replicas.pop(group, None)
        try:
            stored = self._store.load(group)
            self._host.add_group(now_s(), group, stored, self._store.log(group), resumes=resumes)
        except (LogCorruptError, CorruptionError) as error:
            opened = self._replicas[group] = self._build_replica(group, replica)
            if isinstance(error, FileDamagedError) or isinstance(error.__cause__, FileDamagedError):
                self._runtime.unreadable_replicas[group] = str(error)
                opened.stop("this replica cannot read its data; see the node's log")
                self._start_voting(group, resumes=resumes)
            else:
                self._quarantine(opened, str(error))
            return
        # The applied index is certain only after the replica has been loaded.
        opened = self._replicas[group] = self._build_replica(group, replica)
        opened.on_split_changed = partial(self._follow_split, opened)
        # A replica can vote without its state. The store has reported the damage.
        with suppress(FileDamagedError):
            self._hold_log_during_split(opened)

    def _start_voting(self, group: GroupId, *, resumes: bool) -> None:
        """Let a stopped replica vote and store entries, if it can read its log."""
        with suppress(LogCorruptError, CorruptionError):
            stored = self._store.load(group, needs_applied=False)
            self._host.add_group(now_s(), group, stored, self._store.log(group), resumes=resumes)

    def remove(self, group: GroupId) -> None:
        """Stop and delete the local replica of a group. Call this only between Raft steps."""
        log.info("removing the replica of shard %d, which is no longer a member", group)
        self._host.forget_group(group)
        self._runtime.unreadable_replicas.pop(group, None)
        removed = self._replicas.pop(group, None)
        if removed is not None:
            removed.stop("this replica was moved to another node")
        self._store.remove_group(group)

    def _build_replica(self, group: GroupId, replica: ReplicaId) -> Replica:
        machine = self._meta if group == META_GROUP else MailStateMachine()
        assert machine is not None
        return Replica(
            group,
            replica,
            machine,
            self._store.view(group),
            self._store.applied(group)[0],
            wake=lambda: self._runtime.notify_pending(group),
            now=now_s,
            consensus=_GroupConsensusStatus(self._view, self._host, self._runtime, group),
            changes=self._runtime.changes,
            observe_command=self._runtime.observe_command,
        )


@dataclass(frozen=True, slots=True)
class _GroupConsensusStatus:
    """Reports the Raft status of one group through the ConsensusStatus interface."""

    view: ClusterView
    host: RaftHost
    runtime: Runtime
    group: GroupId

    def feature_level(self) -> int:
        return self.view.feature_level

    def leader_heard_s(self) -> float:
        return self.host.leader_heard_s(self.group)

    def lease_index(self) -> int:
        return self.host.lease_index(self.group, now_s())

    def in_contact(self) -> frozenset[ReplicaId]:
        return self.host.in_contact(self.group)

    def durable(self) -> Mapping[ReplicaId, int]:
        return self.host.match_indexes(self.group)

    def watch_durability(self) -> None:
        self.runtime.watch_durability(self.group)
