"""Decides when the committed entries of a replica are passed on to be applied.

A write is acknowledged once it is durable on the followers and applied on the leader, so no writer
waits for a follower to apply it. A follower that has no readers therefore collects committed
entries and applies them in batches, which takes less CPU time than applying each one by itself. It
also informs its leader, which then sends fewer messages that carry only the commit index.

Safety does not depend on this module's timing: a read that needs an index waits for that index.

Followers could batch between reads too, if routers sent the reads of a recently written account to
the leader. That would not help callers without a router, and it would move read load to the
leaders.
"""

from __future__ import annotations

import math

from mailraft.node.common.interfaces import META_GROUP, Entry
from mailraft.node.consensus.raft import FOLLOWER, Raft, environment


class ApplyQueue:
    """The committed entries of one replica that have not been applied yet."""

    def __init__(self, raft: Raft) -> None:
        self._raft, self._settings = raft, raft.settings
        self.is_watched = False  # Whether a watch is subscribed to this replica.
        self._term = -1
        self._prompt_until_s = self._next_batch_s = -math.inf
        self.restart_at(raft.released_index)

    def restart_at(self, index: int) -> None:
        """Continue after `index`, because the stored state contains all entries up to it."""
        self.applied_index = index  # The last index that the caller has reported as applied.
        self._taken_index = index  # The last index that was passed to the caller.
        self._deferred_index, self._deferred_bytes = index, 0

    def on_applied(self, index: int) -> None:
        # A higher index comes from an earlier incarnation of this replica.
        if index <= self._taken_index:
            self.applied_index = max(self.applied_index, index)

    def suspend_batching(self) -> None:
        """Apply entries as soon as they are committed, for the next `apply_promptly_s` seconds."""
        self._prompt_until_s = environment.now + self._settings.apply_promptly_s

    @property
    def is_batching(self) -> bool:
        """Whether committed entries may be deferred, because nothing is waiting for them."""
        raft = self._raft
        return raft.is_witness or (
            raft.role == FOLLOWER
            and raft.term == self._term
            and environment.now >= self._prompt_until_s
            and not (self.is_watched or raft.shutting_down or raft.journal.rejoining)
            and raft.journal.configuration_index <= self._taken_index
            and raft.group != META_GROUP  # Each node waits for changes of the cluster map.
        )

    @property
    def has_committed_more(self) -> bool:
        """Whether there are committed entries that have not been passed to the caller yet."""
        return self._taken_index < self._raft.released_index

    @property
    def has_backlog(self) -> bool:
        """Whether so many committed entries are unapplied that this replica should not lead."""
        unapplied = self._raft.commit_index - self.applied_index
        return unapplied > self._settings.apply_backlog_entries and not self._raft.is_witness

    @property
    def deferred_entries(self) -> int:
        """The number of committed entries that wait only for the next batch."""
        return self._deferred_index - self._taken_index

    def deadline_s(self) -> float:
        """Return the time at which the deferred entries must be applied."""
        return self._next_batch_s if self._deferred_index > self._taken_index else math.inf

    def take(self) -> tuple[Entry, ...]:
        """Return the entries to apply now. There are none until the earlier ones are applied."""
        raft = self._raft
        # Around an election, this replica may become the leader, and callers may be waiting for
        # the outcome of the entries that it proposed as a leader.
        if raft.term != self._term or raft.leader_node is None or raft.awaited_commits:
            self._term = raft.term
            self.suspend_batching()
        if self._taken_index > self.applied_index or not self.has_committed_more or self._defer():
            return ()
        entries = raft.journal.entries(
            self._taken_index + 1, raft.released_index, self._settings.apply_bytes
        )
        self._taken_index = self._deferred_index = entries[-1].index
        self._deferred_bytes = 0
        self._next_batch_s = environment.now + self._settings.apply_batch_s
        return tuple(entries)

    def _defer(self) -> bool:
        """Add the newly committed entries to the batch, and return whether it can still wait."""
        settings, committed = self._settings, self._raft.released_index
        if environment.now >= self._next_batch_s or not self.is_batching:
            return False
        if committed - self._taken_index >= settings.apply_batch_entries:
            return False
        added = self._raft.journal.entries(
            self._deferred_index + 1, committed, settings.apply_batch_bytes
        )
        self._deferred_index += len(added)
        self._deferred_bytes += sum(entry.size_bytes for entry in added)
        return self._deferred_bytes < settings.apply_batch_bytes
