"""Coordinates the repairs of a node, and rebuilds the replicas that cannot be repaired in place.

A replica is given up only when its shard can spare it (see permission.py). It is then recreated
empty and rejoining: it neither votes nor counts towards a quorum until it has everything that its
leader had when it was queried (see the proof in consensus/rejoin.py). It catches up from the log or
a snapshot, like any follower. Its old data stays in quarantine meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.internal.v1 import repair_pb2
from mailraft.internal.v1.repair_pb2 import RebuildReply
from mailraft.node.common.interfaces import (
    ClusterView,
    GroupId,
    ReplicaId,
    get_node_number,
    is_witness,
)
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.consensus.messages import TransferLeadership
from mailraft.node.engine.errors import FileDamagedError, ReadFailedError
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.files.lost_files import LostFile
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.peers.digests import DigestExchange
from mailraft.node.repair import permission
from mailraft.node.repair.bodies import BodyRepairer
from mailraft.node.repair.body_finder import BodyFinder
from mailraft.node.repair.copies import KeptCopies
from mailraft.node.repair.files import FileRepairer
from mailraft.node.repair.peers import OlderPeerError, RepairPeers
from mailraft.node.repair.quarantine_release import QuarantineRelease
from mailraft.node.repair.rebuild import has_majority_without_one
from mailraft.node.repair.report import DamageReport
from mailraft.node.repair.resumption import ReplicaResumer
from mailraft.node.repair.snapshot_guard import SnapshotGuard
from mailraft.node.repair.verification import ReplicaVerifier
from mailraft.node.replica.worklist import ReplicaWorklist
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime, now_s

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0
RESUME_INTERVAL_S = 0.25
# If the disks of all replicas fail reads, their leadership should not circulate any faster.
TRANSFER_INTERVAL_S = 2.0
TRANSFER_S_MAX = 1.0

_Replies = dict[GroupId, dict[ReplicaId, RebuildReply]]


@dataclass(slots=True)
class RepairCounters:
    """The counters of this process's rebuilds of replicas."""

    begun: int = 0
    completed: int = 0  # The rebuilds after which the quarantine was released.


class RepairManager:
    """Owns the components that repair a node's damage, and decides which replicas are rebuilt."""

    def __init__(
        self,
        directory: Path,
        view: ClusterView,
        runtime: Runtime,
        hosting: ReplicaManager,
        digests: DigestExchange,
        copies: KeptCopies,
        *,
        peers: RepairPeers,
        budget: BackgroundBudget,
        abort: Callable[[FileDamagedError], None],
    ) -> None:
        """`abort` ends this process, whose next start gives up the lost files."""
        self._directory = directory
        self._view = view
        self._runtime = runtime
        self._store = runtime.store
        self._host = runtime.host
        self._replicas = runtime.replicas
        self._hosting = hosting
        self._digests = digests
        self._peers = peers
        self._abort = abort
        self.copies = copies
        self.counters = RepairCounters()
        self.files = FileRepairer(directory, runtime, Throttle(budget))
        self._store.on_body_replaced = partial(count_repair, directory, RepairKind.BODY)
        self.body_finder = BodyFinder(runtime, copies, self.files.is_being_repaired)
        self.bodies = BodyRepairer(
            view, runtime, peers, self.body_finder, Throttle(budget), self.files.restore_blob_frames
        )
        self.snapshot_guard = SnapshotGuard(self._store, self.bodies)
        self.verifier = ReplicaVerifier(runtime, self.bodies, Throttle(budget), self.on_damaged)
        self.resumer = ReplicaResumer(runtime, hosting, self.bodies, self.on_damaged)
        self._quarantine = QuarantineRelease(
            directory, view, runtime, digests, copies, self.bodies, self._have_peers_verified
        )
        # The replicas with a corrupt row, each with the reason and the time at which it was found.
        self._damaged: dict[GroupId, tuple[str, float]] = {}
        self._giving_up: frozenset[GroupId] = frozenset()
        self._objections: dict[GroupId, str] = {}
        self._intact_peers: dict[GroupId, ReplicaId] = {}
        self._transfer_due_s = 0.0
        self._transfer_terms: dict[GroupId, int] = {}  # The terms in which a transfer was begun.
        self._worklist = ReplicaWorklist(runtime.replicas, runtime.changes)

    def declare_tasks(self) -> Iterable[BackgroundTask]:
        yield BackgroundTask(
            "repairs", self.run_round, interval_s=POLL_INTERVAL_S, on_failure=OnFailure.RETRY
        )
        yield BackgroundTask(
            "stopped replicas",
            self._keep_shards_serving,
            interval_s=RESUME_INTERVAL_S,
            on_failure=OnFailure.RETRY,
            retry_s=POLL_INTERVAL_S,
        )
        yield self.bodies.declare_task()
        yield self.verifier.declare_task()
        yield from self.files.declare_tasks()

    # ---- findings --------------------------------------------------------------------------------

    def on_file_damage(self, error: FileDamagedError) -> None:
        """Schedule the repair of the body or the file of a failed read. Any thread may call it."""
        if error.body_key:
            self.bodies.report_key(error.body_key)
        # One bad sector can make all bodies of a file unreadable, which must not wait for a scrub.
        if not error.body_key or isinstance(error, ReadFailedError):
            self.files.report(error)

    def on_body_damage(self, group: GroupId, position: Position) -> bool:
        """Schedule the repair of a body, and return whether it was not known to need one."""
        return self.bodies.report(group, position)

    def on_missing_elsewhere(self, group: GroupId, position: Position) -> None:
        """Check a body that another replica lacks, because a snapshot from it omits the body."""
        if group in self._replicas and not self._replicas[group].is_witness:
            self.bodies.report(group, position)

    async def restore_missing_files(self) -> int:
        count = await run_in_thread(self.files.restore_missing)
        await self.files.run_round()
        return count

    async def on_files_checked(self) -> None:
        await self.files.finish_check()

    async def on_damaged(self, group: GroupId, reason: str) -> None:
        """Record that a replica has a corrupt log entry or state row, so that it is rebuilt."""
        if group not in self._damaged:
            log.critical("the replica of shard %d is damaged: %s", group, reason)
        self._damaged[group] = reason, time.monotonic()
        self.verifier.forget(group)

    def on_intact(self, start_s: float) -> None:
        """Forget the damage from before the start of a scrub pass that has found none."""
        self._damaged = {group: each for group, each in self._damaged.items() if each[1] >= start_s}

    async def settle(self) -> None:
        """Examine everything that has been reported, and repair what can be repaired at once."""
        await self.files.run_round()
        self.bodies.make_all_due()
        await self.bodies.run_round()

    # ---- reports ---------------------------------------------------------------------------------

    @property
    def quarantine_reason(self) -> str:
        """The reason for the current quarantine, or "" if there is none."""
        return self._quarantine.reason

    @property
    def damage(self) -> str:
        """A description of local damage that no peer can repair, or "" if none was found."""
        return self._build_report().describe_irreparable()

    def list_damage(self) -> list[repair_pb2.ReplicaDamage]:
        """Return the local replicas whose damage is not repaired yet."""
        return self._build_report().list_replicas()

    def list_waiting_groups(self) -> list[GroupId]:
        """Return the groups whose local replica waits until its shard can spare it."""
        return [group for group in self._list_condemned() if self._has_peers(group)]

    def list_rebuilding_groups(self) -> list[GroupId]:
        """Return the groups whose local replica is being rebuilt and does not vote yet."""
        return [group for group in self._list_marked() if self._store.is_lost(group)]

    def is_condemned(self, group: GroupId) -> bool:
        """Return whether the local replica of a group cannot be repaired in place."""
        return group in self._damaged or self.files.is_lost(group)

    def is_irreparable(self, file_name: str) -> bool:
        """Return whether a file is lost, and none of its replicas can be rebuilt from peers."""
        scopes = [each.scope for each in self.files.list_lost() if each.scope.name == file_name]
        groups = [group for group in self._replicas if any(e.affects(group) for e in scopes)]
        return bool(groups) and not any(map(self._has_peers, groups))

    def _build_report(self) -> DamageReport:
        report = DamageReport()
        for suspect in self.files.list_suspects():
            for group in filter(suspect.scope.affects, self._replicas):
                report.add(group, repair_pb2.DAMAGE_STATE_UNREADABLE, suspect.reason)
        for group, reason in self._list_unreadable().items():
            report.add(group, repair_pb2.DAMAGE_STATE_UNREADABLE, reason)
        for group, missing in self.bodies.missing.by_group.items():
            report.add_bodies(group, missing)
        for group in self.list_rebuilding_groups():
            cause = self.quarantine_reason or "the replica has lost data"
            if self._has_peers(group):
                report.add(group, repair_pb2.DAMAGE_STATE_REBUILDING, cause)
            else:
                report.add(group, repair_pb2.DAMAGE_STATE_IRREPARABLE, cause)
        for group, reason in self._list_condemned().items():
            if self._has_peers(group):
                cause = "; ".join(filter(None, (self._objections.get(group), reason)))
                report.add(group, repair_pb2.DAMAGE_STATE_WAITING, cause)
            else:
                report.add(group, repair_pb2.DAMAGE_STATE_IRREPARABLE, reason)
        return report

    def _list_unreadable(self) -> dict[GroupId, str]:
        """Return the replicas that wait for a read to succeed, each with the error."""
        return self._runtime.unreadable_replicas | self._runtime.list_stalled()

    def _list_condemned(self) -> dict[GroupId, str]:
        """Return the replicas that cannot be repaired in place, each with the reason."""
        lost = self.files.list_lost()
        condemned = {}
        candidates = self._replicas.keys() if lost else {*self._damaged, *self._list_marked()}
        for group in sorted(each for each in candidates if each in self._replicas):
            reasons = [each.reason for each in lost if each.scope.affects(group)]
            if group in self._damaged:
                reasons.append(self._damaged[group][0])
            if self._store.is_quarantined(group):
                reasons.append("its replica on this node was damaged")
            if reasons:
                condemned[group] = reasons[0]
        return condemned

    def _list_marked(self) -> list[GroupId]:
        """Return the groups whose local replica the store has marked as lost or quarantined."""
        marked = []
        for replica in self._worklist.list_pending():
            if self._store.is_lost(replica.group) or self._store.is_quarantined(replica.group):
                marked.append(replica.group)
            else:
                self._worklist.dismiss(replica)
        return marked

    def _has_peers(self, group: GroupId) -> bool:
        members = self._view.members(group)
        if members is None or self._replicas[group].replica not in members.voters:
            return True
        return has_majority_without_one(members)

    # ---- the other nodes' requests ---------------------------------------------------------------

    def answer(self, node: int, groups: Iterable[GroupId]) -> repair_pb2.RequestRebuildResponse:
        """Tell a node about the local replicas of the groups in which it wants to give up one."""
        response = repair_pb2.RequestRebuildResponse()
        condemned = self._list_condemned()
        suspects = [each.scope for each in self.files.list_suspects()]
        stalled = self._list_unreadable()
        for group in self._replicas.keys() & set(groups):
            reply = self._describe(group, is_damaged=group in condemned)
            if reply.voting and not reply.damaged and not is_witness(reply.replica):
                is_readable = group not in stalled and not any(e.affects(group) for e in suspects)
                reply.verified = self.verifier.request(group, node) and is_readable
            response.replies.append(reply)
        return response

    def _describe(self, group: GroupId, *, is_damaged: bool) -> RebuildReply:
        position = self._host.position(group, 0)
        is_rejoining = self._store.is_lost(group) or (position is not None and position.rejoining)
        return RebuildReply(
            group=group,
            replica=self._replicas[group].replica,
            voting=position is not None and not is_rejoining,
            rebuilding=is_rejoining or group in self._giving_up,
            damaged=is_damaged,
        )

    # ---- rebuilding ------------------------------------------------------------------------------

    async def run_round(self) -> None:
        """Release the quarantine if it is no longer needed, and give up what can be spared."""
        if reason := self.files.restart_reason:
            await self._exit(reason)
            return
        self._forget_removed()
        condemned = self._list_condemned()
        lost_files = self.files.list_lost()
        if self.quarantine_reason:
            is_released = await self._quarantine.run_round(
                condemned, is_in_the_way=bool(lost_files)
            )
            self.counters.completed += is_released
        if lost_files and not self.quarantine_reason:
            scopes = [each.scope for each in lost_files]
            groups = [g for g in sorted(self._replicas) if any(e.affects(g) for e in scopes)]
            if await self._obtain_permission(groups):
                await self._give_up_files(scopes, lost_files[0].reason)
        # While there is a quarantine, only a replica whose earlier data is in it can start again.
        for group in condemned:
            if group not in self._replicas:
                continue  # The replica was moved away in the meantime.
            is_next = not self.quarantine_reason or self._store.is_lost(group)
            if is_next and not self.files.is_lost(group) and await self._obtain_permission([group]):
                await self._give_up_replica(group, condemned[group])

    def _forget_removed(self) -> None:
        """Drop what is known about the groups whose replicas have left this node."""
        for by_group in (self._damaged, self._objections, self._intact_peers, self._transfer_terms):
            for group in [each for each in by_group if each not in self._replicas]:
                del by_group[group]

    async def _obtain_permission(self, groups: Sequence[GroupId]) -> bool:
        """Return whether the shards can spare the local replicas, which must then be given up."""
        if not all(map(self._has_peers, groups)) or not await self._can_spare(groups):
            return False
        self._giving_up = frozenset(groups)
        is_permitted = False
        try:
            is_permitted = await self._can_spare(groups)
        finally:
            if not is_permitted:
                self._giving_up = frozenset()
        return is_permitted

    async def _can_spare(self, groups: Sequence[GroupId]) -> bool:
        replies = await self._ask(groups, trusts_digests=True)
        if not self._replicas.keys() >= set(groups):
            return False  # A replica was moved away in the meantime.
        for group in groups:
            own = self._replicas[group].replica
            objection = permission.find_objection(own, self._list_voters(group), replies[group])
            if objection and objection != self._objections.get(group):
                log.warning("the damaged replica of shard %d is kept, because %s", group, objection)
            self._objections[group] = objection
            verified = [each.replica for each in replies[group].values() if each.verified]
            self._intact_peers[group] = min(verified, default=0)
        return not any(self._objections[group] for group in groups)

    async def _have_peers_verified(self, groups: Sequence[GroupId]) -> bool:
        if any(group not in self._replicas for group in groups):
            return False  # A stored replica opens only after the cluster map has been saved.
        own = {group: self._replicas[group].replica for group in groups}
        replies = await self._ask(groups, trusts_digests=False)
        return not any(
            permission.find_missing_copy(own[group], self._list_voters(group), replies[group])
            for group in groups
        )

    async def _ask(self, groups: Sequence[GroupId], *, trusts_digests: bool) -> _Replies:
        """Ask the other voters of these groups, and return the replies that have arrived."""
        groups_by_node: dict[int, list[GroupId]] = {}
        for group in groups:
            for node in set(map(get_node_number, self._list_voters(group))) - {self._view.node}:
                groups_by_node.setdefault(node, []).append(group)
        replies: _Replies = {group: {} for group in groups}

        async def ask(node: int) -> None:
            try:
                response = await self._peers.request_rebuild(node, groups_by_node[node])
                received = list(response.replies) if response is not None else []
            except OlderPeerError:
                received = await self._infer(node, groups_by_node[node]) if trusts_digests else []
            for each in received:
                replies.get(each.group, {})[each.replica] = each

        await asyncio.gather(*map(ask, groups_by_node))
        return replies

    async def _infer(self, node: int, groups: Sequence[GroupId]) -> list[RebuildReply]:
        """Count a serving replica of an older release as intact, as that release does itself."""
        await self._digests.run_round()
        return [
            RebuildReply(group=group, replica=replica, voting=True, verified=True)
            for group in groups
            for replica in self._digests.list_serving_peers(group)
            if get_node_number(replica) == node
        ]

    def _list_voters(self, group: GroupId) -> Sequence[ReplicaId]:
        known = filter(None, (self._host.configuration(group), self._view.members(group)))
        newest = max(known, key=lambda each: each.version, default=None)
        return newest.voters if newest is not None else ()

    async def _give_up_replica(self, group: GroupId, reason: str) -> None:
        try:
            if self._replicas[group].leadership.leading:
                await self._runtime.transfer(group, deadline_s=now_s() + TRANSFER_S_MAX)
            await self._quarantine.begin(f"shard {group}: {reason}")
            self.counters.begun += 1
            count_repair(self._directory, RepairKind.REPLICA)
            await self._runtime.run_between_steps(lambda: self._hosting.recreate_empty(group))
            self._damaged.pop(group, None)
            self._objections.pop(group, None)
            await self._runtime.wait_durable()
        finally:
            self._giving_up = frozenset()

    async def _give_up_files(self, files: Sequence[LostFile], reason: str) -> None:
        """End the process, because a table can only be removed from a closed database."""
        try:
            await run_in_thread(self.files.save_given_up, files)
            await run_in_thread(quarantine.mark_damaged, self._directory, reason)
        except OSError:
            self._giving_up = frozenset()
            raise
        await self._exit(reason)

    async def _exit(self, reason: str) -> None:
        log.critical("a file of this node's store is damaged: %s. The process will exit", reason)
        await self._runtime.prepare_shutdown(deadline_s=now_s() + TRANSFER_S_MAX)
        self._abort(FileDamagedError(reason))

    async def _keep_shards_serving(self) -> None:
        """Resume stopped replicas, and hand over the shards that this node cannot read."""
        unreadable = self._list_unreadable()
        has_damage = unreadable or self._damaged or self.files.list_lost()
        if has_damage and time.monotonic() >= self._transfer_due_s:
            # A damaged leader could not send the snapshot that another damaged replica needs.
            targets = {g: self._intact_peers.get(g, 0) for g in self._list_condemned()}
            for group in self._replicas:
                status = self._host.status(group)
                if status and status.leading and (group in unreadable or targets.get(group)):
                    target = targets.get(group) or self._choose_successor(group, status.term)
                    self._runtime.submit(TransferLeadership(group, target))
                    self._transfer_due_s = time.monotonic() + TRANSFER_INTERVAL_S
        await self.resumer.run_round()

    def _choose_successor(self, group: GroupId, term: int) -> ReplicaId:
        """Return the next full voter in a ring, or 0 for any voter if that one was tried before.

        Otherwise, two replicas that cannot read could pass the leadership back and forth.
        """
        if self._transfer_terms.get(group) == term:
            return 0
        self._transfer_terms[group] = term
        own = self._replicas[group].replica
        reachable = self._host.in_contact(group).intersection(self._list_voters(group)) - {own}
        candidates = [each for each in reachable if not is_witness(each)]
        return min(candidates, key=lambda each: (each < own, each), default=0)
