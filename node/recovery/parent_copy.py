"""Recovers a shard that has no surviving replica from the shard that it was split off.

A parent keeps the rows of its child until the child is safe. Those rows lack everything that was
written to the child, so any copy of the child itself is preferred.
"""

from __future__ import annotations

import secrets

from mailraft.internal.v1 import recovery_service_pb2, split_pb2
from mailraft.node.common.interfaces import (
    ClusterView,
    CommitFork,
    Configuration,
    GroupId,
    get_node_number,
    replica_id,
)
from mailraft.node.engine import forks
from mailraft.node.engine.records import encode_configuration
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.splits.commands import build_child_row
from mailraft.node.replica import disk_reads
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime
from mailraft.wire import errors

COPY_NAME = "parent"  # Surveys and `unsafe recover --copy` use this name.


class ParentCopies:
    """The children of which this node's replicas still hold all rows."""

    def __init__(self, view: ClusterView, runtime: Runtime, hosting: ReplicaManager) -> None:
        self._view, self._runtime, self._hosting = view, runtime, hosting

    def survey(self) -> list[recovery_service_pb2.SurveyedReplica]:
        """Describe each such child as a copy whose log ranks below that of any replica."""
        return [
            recovery_service_pb2.SurveyedReplica(
                group=child,
                copy=COPY_NAME,
                replica_id=commit.configuration.voters[0],
                stopped=True,
                configuration=encode_configuration(
                    Configuration(self._view.configuration_version(child), ())
                ),
                last_term=1,
                last_index=1,
                clock_ms=ownership.read_split(self._runtime.store.view(parent)).split_time_ms,
                store_bytes=self._runtime.store.approximate_bytes(),
            )
            for child, (parent, commit) in self._list_children().items()
        ]

    def find(self, child: GroupId) -> tuple[GroupId, CommitFork]:
        """Return the parent of a child, and what makes its fork that child."""
        found = self._list_children().get(child)
        if found is None:
            raise errors.JobConflictError(f"no replica on this node has the rows of shard {child}")
        return found

    def begin(self, child: GroupId) -> GroupId:
        """Replace the local replica of a child with a new fork, and return its parent.

        Call this only between Raft steps.
        """
        parent, _ = self.find(child)
        if parent in self._runtime.store.forks.recovering:
            raise errors.JobConflictError(f"shard {parent} is already being copied")
        # The fork is copied once more when it is imported.
        size_bytes = 2 * self._runtime.copy_space.get_replica_size(parent)
        self._runtime.copy_space.admit(parent, 0, received_bytes=0, size_bytes=size_bytes)
        self._hosting.remove(child)
        self._runtime.store.forks.begin(parent, child, secrets.randbits(64) or 1)
        self._runtime.store.forks.recovering.add(parent)
        return parent

    async def copy(self, parent: GroupId) -> None:
        """Copy until the fork of a parent is complete or has been lost."""
        store = self._runtime.store
        while (fork := store.forks.by_parent.get(parent)) and not forks.is_complete(fork):
            self._runtime.copy_space.admit_fork_step(parent)
            await disk_reads.copy_fork_step(store, parent)
            await self._runtime.wait_durable()

    def adopt(self, child: GroupId) -> None:
        """Make the fork a quarantined replica of the child. Call this only between Raft steps."""
        parent, commit = self.find(child)
        if self._runtime.store.forks.find_parent(child) != parent:
            raise errors.JobConflictError(f"shard {parent} was replaced while it was being copied")
        self._hosting.adopt_fork(parent, commit)

    def end(self, parent: GroupId) -> None:
        """Delete the fork of a parent unless it was adopted."""
        self._runtime.store.forks.recovering.discard(parent)
        self._runtime.store.forks.drop(parent)
        self._runtime.copy_space.release(parent)

    def _list_children(self) -> dict[GroupId, tuple[GroupId, CommitFork]]:
        found = {}
        for parent, replica in self._runtime.replicas.items():
            children, members = (
                self._view.list_children(parent),
                self._runtime.host.configuration(parent),
            )
            if not children or members is None or replica.stopped:
                continue
            record = ownership.read_split(replica.view)
            if record.phase != split_pb2.SPLIT_PHASE_COMMITTED:
                continue
            last_slot = record.retained_last_slot
            for slot, child in sorted(((s, each) for each, s in children.items()), reverse=True):
                if record.last_slot < slot <= last_slot:
                    # The child's next history must start above the parent's log index.
                    version = max(members.version, self._view.configuration_version(child))
                    configuration = Configuration(version, (self._choose_replica_id(child),))
                    row = build_child_row(record, slot, last_slot)
                    found[child], last_slot = (
                        (parent, CommitFork(child, configuration, (), (row,))),
                        slot - 1,
                    )
        return found

    def _choose_replica_id(self, child: GroupId) -> int:
        members, node = self._view.members(child), self._view.node
        placed = (*members.voters, *members.learners) if members else ()
        return next((each for each in placed if get_node_number(each) == node), replica_id(node, 0))
