"""Opens, creates and removes the replicas of this node, as the cluster map says.

A replica that is placed here gets an empty log, and its leader sends it the rest. One that the map
places here no more is removed with all its rows. The map names members only after the group itself
has committed them, so nobody is removed that still counts.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from mailraft.node.common.interfaces import (
    META_GROUP,
    ApplyWrite,
    ClusterView,
    Configuration,
    GroupId,
    LogCorruptError,
    ReplicaId,
    StateMachine,
    StoredLog,
    Write,
    node_of,
)
from mailraft.node.consensus import forcing
from mailraft.node.consensus.host import Host
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.mailstore import renumber
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.replica.shard import Leadership, Replica
from mailraft.node.runtime.loop import Runtime, now_s

log = logging.getLogger(__name__)

APPLY_BYTES = 4 * 1024 * 1024  # of entries that are read at a time


class Hosting:
    """Opens and removes the replicas of a runtime.

    meta: the state machine of the meta group; without one that group is not hosted here.
    """

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        meta: StateMachine | None = None,
        *,
        rebuilds: bool = False,
    ) -> None:
        """rebuilds: the store is new in place of one that was damaged."""
        self._view, self._runtime, self._meta, self._rebuilds = view, runtime, meta, rebuilds
        self._store, self._host, self._replicas = runtime.store, runtime.host, runtime.replicas
        self.staying: frozenset[GroupId] = frozenset()
        # New at the start, and not created yet: an earlier replica of the group was still here.
        self._unborn: set[tuple[GroupId, ReplicaId]] = set()

    def start(self) -> None:
        """Open what is on disk here, and create what the map places here. Removes nothing: the map
        that a node starts with may be old.
        """
        for group, (replica, configuration) in self._placed().items():
            held = self._stored().get(group)
            if held is None:
                self._create(group, replica, configuration)
            elif held != replica and self._view.is_new(replica):
                self._unborn.add((group, replica))
        for group, replica in self._stored().items():
            if group != META_GROUP or self._meta is not None:
                self._open(group, replica)
        self._rebuilds = False  # what is placed here later was not here before
        self._adopted()

    def adopt(self, may_remove: Callable[[GroupId], bool]) -> None:
        """Make what is hosted here what a newer map says. Between two turns of the runtime only.

        may_remove: whether nobody needs what a replica here has. Until then it stays, its group is
        among `staying`, and this is to be called again.
        """
        placed, staying = self._placed(), set[GroupId]()
        for group, held in self._stored().items():
            replica, _ = placed.get(group, (0, None))
            if replica != held and not self._is_ahead(group, held):
                if may_remove(group):
                    self.remove(group)
                else:
                    staying.add(group)
        if staying - self.staying:
            log.warning(
                "replicas that are no members any more stay until others serve: of shards %s",
                " ".join(map(str, sorted(staying))),
            )
        self.staying = frozenset(staying)
        for group, (replica, configuration) in placed.items():
            if group not in self._stored():
                self._create(group, replica, configuration)
                self._open(group, replica)
        if self.staying.isdisjoint(placed):  # else a replica has no room here yet
            self._adopted()

    def force(self, group: GroupId) -> Configuration:
        """Make the replica here the only voter of its group (forcing.py), durable with the
        next flush. Between two turns of the runtime only.
        """
        stored = self._store.load(group)
        configuration = forcing.forced(stored)
        [replica] = configuration.voters
        log.warning(
            "shard %d is forced: replica %#x goes on as %#x, alone, with its log up to %d",
            group,
            stored.replica,
            replica,
            stored.last_index,
        )
        self._host.remove_group(group)
        before = self._replicas.pop(group)
        before.stop("this replica was made the only one of its shard")
        self._apply_all(group, before.machine, stored)
        first = forcing.first_index(forcing.times_forced(configuration.version))
        effects = renumber.effects(self._store.view(group), first) if group != META_GROUP else ()
        applied = ApplyWrite(group, first, stored.hard_state.term + 1, effects)
        self._store.write([*forcing.writes(group, stored), applied])
        self._open(group, replica)
        return configuration

    def go_on_with(self, group: GroupId, copy: Iterable[Write]) -> Configuration:
        """As force, with an imported copy in place of what the replica here has."""
        self._store.write(copy)
        return self.force(group)

    def host(self, group: GroupId, replica: ReplicaId, configuration: Configuration) -> None:
        """Have an empty replica that the map does not place here, for a copy to be imported.
        As one that has lived it elects nobody. Between two turns of the runtime only.
        """
        self._store.create_group(group, replica, configuration, amnesic=True, lost=True)
        self._open(group, replica)

    def begin_again(self, group: GroupId) -> None:
        """Give up what the replica here has, which was damaged, and have it fetched from its peers.
        Between two turns of the runtime only; durable with the next flush.
        """
        replica, configuration = self._placed().get(group, (0, None))
        if configuration is None or self._stored().get(group) != replica:
            return  # moved away meanwhile
        log.warning("the replica of shard %d begins again, empty", group)
        self._host.remove_group(group)
        self._replicas.pop(group).stop("this replica was damaged, and is fetched from its peers")
        self._store.remove_group(group)
        self._store.create_group(group, replica, configuration, amnesic=True, lost=True)
        self._open(group, replica)

    async def set_aside(self, replica: Replica, why: str) -> None:
        """Stop a damaged replica for good: it neither votes nor serves, and is not opened again.

        On disk when this returns. Does nothing where that is done. Raises DiskError.
        """

        def stop() -> None:
            there = (replica.group, replica.replica) in self._store.groups()
            if there and not self._store.is_set_aside(replica.group):  # else it was moved meanwhile
                self._host.remove_group(replica.group)
                replica.lead(Leadership())
                self._set_aside(replica, why)

        await self._runtime.between_turns(stop)
        await self._runtime.flushed()

    # ---- inside ----------------------------------------------------------------------------------

    def _set_aside(self, replica: Replica, why: str) -> None:
        log.critical(
            "the replica of shard %d steps aside, it neither votes nor serves: %s. It is fetched "
            "again from its peers once a majority of them is well",
            replica.group,
            why,
        )
        self._store.set_aside(replica.group)
        replica.stop("this replica is damaged and was set aside; see the node's log")

    def _apply_all(self, group: GroupId, machine: StateMachine, stored: StoredLog) -> None:
        """What is in the log counts as committed, known to be or not."""
        applied, view = stored.applied_index, self._store.view(group)
        while applied < stored.last_index:
            found = self._store.log(group).entries(applied + 1, stored.last_index, APPLY_BYTES)
            for entry in found:
                effects = machine.apply(view, entry).effects
                self._store.write([ApplyWrite(group, entry.index, entry.term, effects)])
            applied = found[-1].index

    def _adopted(self) -> None:
        # The level first: this node's copy of the map does not hold it.
        self._store.raise_feature_level(self._view.feature_level)
        self._view.adopted()

    def _stored(self) -> dict[GroupId, ReplicaId]:
        return dict(self._store.groups())

    def _placed(self) -> dict[GroupId, tuple[ReplicaId, Configuration]]:
        mine: dict[GroupId, tuple[ReplicaId, Configuration]] = {}
        for group, configuration in self._view.groups():
            if group == META_GROUP and self._meta is None:
                continue
            members = (*configuration.voters, *configuration.learners)
            [replica] = [each for each in members if node_of(each) == self._view.node]
            mine[group] = (replica, configuration)
        return mine

    def _is_ahead(self, group: GroupId, held: ReplicaId) -> bool:
        """Whether the replica here knows of a membership of its own that the map does not yet."""
        known = self._host.configuration(group)
        return (
            known is not None
            and known.version > self._view.configuration_version(group)
            and held in (*known.voters, *known.learners)
        )

    def _create(self, group: GroupId, replica: ReplicaId, configuration: Configuration) -> None:
        # What may have lived here before looks the same as what is new, but to who saw the map
        # before: consensus finds out what it may have promised.
        amnesic = not self._view.is_new(replica) and (group, replica) not in self._unborn
        self._unborn.discard((group, replica))
        lost = amnesic and self._rebuilds
        self._store.create_group(group, replica, configuration, amnesic=amnesic, lost=lost)
        log.info("shard %d has a new replica, %#x", group, replica)

    def _open(self, group: GroupId, replica: ReplicaId) -> None:
        """One damaged log sets its replica aside, and leaves those of other shards running."""
        opened = self._replicas[group] = self._replica(group, replica)
        try:
            self._host.add_group(now_s(), group, self._store.load(group), self._store.log(group))
        except (LogCorruptError, CorruptionError) as error:
            self._set_aside(opened, str(error))

    def remove(self, group: GroupId) -> None:
        """Give up the replica here. Between two turns of the runtime only."""
        log.info("the replica of shard %d is no member any more: it is removed here", group)
        self._host.remove_group(group)
        removed = self._replicas.pop(group, None)
        if removed is not None:
            removed.stop("this replica was moved to another node")
        self._store.remove_group(group)

    def _replica(self, group: GroupId, replica: ReplicaId) -> Replica:
        machine = self._meta if group == META_GROUP else MailStateMachine()
        assert machine is not None
        return Replica(
            group,
            replica,
            machine,
            self._store.view(group),
            self._store.applied(group)[0],
            wake=lambda: self._runtime.ask(group),
            now=now_s,
            standing=_GroupStanding(self._view, self._host, self._runtime, group),
        )


@dataclass(frozen=True, slots=True)
class _GroupStanding:
    """Implements Standing."""

    view: ClusterView
    host: Host
    runtime: Runtime
    group: GroupId

    def feature_level(self) -> int:
        return self.view.feature_level

    def leader_heard_s(self) -> float:
        return self.host.leader_heard_s(self.group)

    def in_contact(self) -> frozenset[ReplicaId]:
        return self.host.in_contact(self.group)

    def durable(self) -> Mapping[ReplicaId, int]:
        return self.host.match_indexes(self.group)

    def watch_disks(self) -> None:
        self.runtime.watch_disks(self.group)
