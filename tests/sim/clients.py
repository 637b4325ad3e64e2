"""Clients of a simulated cluster, which send a request, wait, retry elsewhere and finally give
up.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from tests.sim.world import SimNode, World

from mailraft.node.common.interfaces import Entry, EntryKind
from mailraft.node.consensus.messages import (
    ChangeRejected,
    Outcome,
    ProposalAppended,
    ProposalDiscarded,
    ProposalRejected,
    Propose,
    ReadIndex,
    ReadReady,
    ReadRejected,
)

ATTEMPT_S = (0.3, 1.5)  # The range of the timeout for one attempt.
PAUSE_S = (0.02, 0.2)  # The range of the pause before the next attempt.
GIVE_UP_S = 8.0
FOLLOWER_READS = 0.4
LEASE_READS = 0.5  # The share of LEASE reads, if the clocks are within the bound for leases.
# The share of LEASE reads that go to a deposed leader, if one still believes that it leads.
OLD_LEADER_READS = 0.5
UNKNOWN = float("inf")


@dataclass(slots=True)
class Operation:
    """One client call, with its start and its result.

    A call without an end may have taken effect.
    """

    number: int
    group: int
    account: bytes
    value: bytes | None  # None means a read.
    invoked: float
    completed: float = UNKNOWN
    index: int = 0  # The log index of the append, or the applied index that a read saw.
    seen: bytes = b""
    attempts: int = 0
    node: int = 0  # The node that received the last attempt.
    at_lease: bool = False  # Whether a read has the level LEASE instead of LINEARIZABLE.
    under_lease: bool = False  # Whether a lease supplied its read index.


@dataclass(slots=True)
class _PendingOperations:
    """The operations that are pending on one node."""

    waiting: dict[int, Operation] = field(default_factory=dict)  # By token.
    placed: dict[tuple[int, int], tuple[int, Operation]] = field(default_factory=dict)
    # Each item is (read index, whether a lease supplied it, operation).
    reading: list[tuple[int, bool, Operation]] = field(default_factory=list)
    # The LEASE reads that arrived while the node was paused.
    unread: list[Operation] = field(default_factory=list)


class SimClients:
    """Simulates `count` clients that each run one operation at a time until `stop_s`."""

    def __init__(
        self,
        world: World,
        *,
        count: int,
        accounts: Sequence[bytes],
        stop_s: float,
        reads: float = 0.3,
        think_s: float = 0.04,
    ) -> None:
        self.world, self.accounts, self.stop_s = world, accounts, stop_s
        self.reads, self.think_s = reads, think_s
        self.operations: list[Operation] = []
        self._tokens = 0
        self._pending: dict[int, _PendingOperations] = {
            number: _PendingOperations() for number in world.nodes
        }
        world.clients = self
        for _ in range(count):
            world.after(1.0 + self._pause(), self._next)

    def _pause(self) -> float:
        return self.world.rng.expovariate(1 / self.think_s)

    def _next(self) -> None:
        if self.world.now > self.stop_s:
            return
        rng = self.world.rng
        value = None if rng.random() < self.reads else b"v%d" % len(self.operations)
        group = rng.choice(list(self.world.groups))
        self.begin(group, rng.choice(list(self.accounts)), value)

    # ---- one operation ---------------------------------------------------------------------------

    def begin(self, group: int, account: bytes, value: bytes | None) -> Operation:
        operation = Operation(len(self.operations), group, account, value, self.world.now)
        if value is None and self.world.watch.checks_leases:
            operation.at_lease = self.world.rng.random() < LEASE_READS
        self.operations.append(operation)
        self._attempt(operation)
        return operation

    def _attempt(self, operation: Operation) -> None:
        world = self.world
        if operation.index or world.now > max(operation.invoked + GIVE_UP_S, self.stop_s):
            return
        operation.attempts += 1
        attempt = operation.attempts
        operation.node = self._choose(operation)
        world.after(world.rng.uniform(*ATTEMPT_S), lambda: self._retry(operation, attempt))
        node = world.nodes[operation.node]
        if not operation.at_lease:
            self._submit(node, operation)
        elif node.stopped:
            self._pending[node.number].unread.append(operation)
        else:
            self._read_at_lease(node, operation)

    def _read_at_lease(self, node: SimNode, operation: Operation) -> None:
        """Serve a read under the node's lease without a Raft step, or fall back to ReadIndex."""
        index = self.world.lease_index(node, operation.group)
        if index:
            self._pending[node.number].reading.append((index, True, operation))
            self._serve_reads(node, operation.group)
        else:
            self._submit(node, operation)

    def _submit(self, node: SimNode, operation: Operation) -> None:
        self._tokens += 1
        self._pending[node.number].waiting[self._tokens] = operation
        if operation.value is None:
            self.world.deliver_event(node.number, ReadIndex(operation.group, self._tokens))
        else:
            payload = operation.account + b":" + operation.value
            self.world.deliver_event(
                node.number, Propose(operation.group, self._tokens, EntryKind.COMMAND, payload)
            )

    def _choose(self, operation: Operation) -> int:
        """Choose the node for an attempt: normally the leader, and sometimes a random node."""
        world = self.world
        random_node = world.rng.choice(sorted(world.nodes))
        random_probability = FOLLOWER_READS if operation.value is None else 0.1
        if operation.attempts % 3 == 0 or world.rng.random() < random_probability:
            return random_node
        if operation.at_lease and world.rng.random() < OLD_LEADER_READS:
            return world.leader(operation.group, choose=min) or random_node
        return world.leader(operation.group) or random_node

    def _retry(self, operation: Operation, attempt: int) -> None:
        """Retry an operation after a rejection or a timeout, with the same value as its request
        id.
        """
        if operation.attempts != attempt or operation.index:
            return
        if self.world.now > max(operation.invoked + GIVE_UP_S, self.stop_s):
            self._finish()
        else:
            self._attempt(operation)

    def _finish(self) -> None:
        self.world.after(self._pause(), self._next)

    def _complete(self, operation: Operation, index: int, seen: bytes = b"") -> None:
        if operation.index:
            return  # An earlier attempt has already succeeded.
        operation.completed, operation.index, operation.seen = self.world.now, index, seen
        self._finish()

    # ---- callbacks from the nodes ----------------------------------------------------------------

    def on_outcome(self, node: SimNode, on_outcome: Outcome) -> None:
        pending = self._pending[node.number]
        operation = pending.waiting.get(on_outcome.token)
        if operation is None:
            return
        match on_outcome:
            case ProposalAppended(_, group, index, term):
                pending.placed[group, index] = (term, operation)
            case ReadReady(token, group, index):
                del pending.waiting[token]
                pending.reading.append((index, False, operation))
                self._serve_reads(node, group)
            case ProposalRejected() | ProposalDiscarded() | ReadRejected() | ChangeRejected():
                attempt = operation.attempts
                pause_s = self.world.rng.uniform(*PAUSE_S)
                self.world.after(pause_s, lambda: self._retry(operation, attempt))

    def on_applied(self, node: SimNode, group: int, entry: Entry, value: int) -> None:
        placed = self._pending[node.number].placed.pop((group, entry.index), None)
        if placed is not None and placed[0] == entry.term:
            self._complete(placed[1], value)
        self._serve_reads(node, group)

    def on_crash(self, node: SimNode) -> None:
        self._pending[node.number] = _PendingOperations()

    def on_resume(self, node: SimNode) -> None:
        """Serve the reads that waited for a paused node, before it learns what it has missed."""
        pending = self._pending[node.number]
        unread, pending.unread = pending.unread, []
        for operation in unread:
            self._read_at_lease(node, operation)

    def _serve_reads(self, node: SimNode, group: int) -> None:
        pending = self._pending[node.number]
        applied_index = node.disk.applied(group)[0]
        waiting, pending.reading = pending.reading, []
        for index, under_lease, operation in waiting:
            if operation.group == group and index <= applied_index:
                if not operation.index:
                    operation.under_lease = under_lease
                seen = node.disk.view(group).get(operation.account) or b""
                self._complete(operation, applied_index, seen)
            else:
                pending.reading.append((index, under_lease, operation))
