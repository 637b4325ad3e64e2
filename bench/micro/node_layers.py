"""Microbenchmarks of a node's layers: preparation, handler, consensus, apply and storage."""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench.micro.inputs import ACCOUNTS, BATCH, account, requests
from mailraft.client.ids import request_ids
from mailraft.internal.v1 import command_pb2, raft_pb2
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    Configuration,
    Entry,
    EntryKind,
    Proposal,
    replica_id,
)
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.messages import AppliedUpTo, Event, FrameReceived, PeerUp, Propose
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.replica.proposals import CommitResult
from mailraft.node.replica.shard import Leadership
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.writing.content import DecompressionBudget, prepare
from mailraft.node.services.writing.delivery import DeliverMessages
from mailraft.v1 import cluster_pb2, delivery_pb2
from mailraft.wire import bodies, feature_levels

GROUP = 1
NODES = (1, 2, 3)
_START_MS = time.time_ns() // 1_000_000


class PrepareLayer:
    """Measures decompressing and hashing incoming messages and parsing their headers."""

    def __init__(self) -> None:
        self._requests = requests()

    async def run(self) -> int:
        request = delivery_pb2.DeliverMessagesRequest.FromString(next(self._requests))
        budget = DecompressionBudget()
        for delivery in request.deliveries:
            await prepare(delivery.content, None, budget, "content", bodies.MAIL_DICTIONARY)
        return BATCH


class HandlerLayer:
    """Measures the DeliverMessages handler with a trivial message and a shard that commits at
    once.
    """

    def __init__(self) -> None:
        self._requests = requests()
        shards: Any = _FakeNode()
        self._node = shards
        self._plain = delivery_pb2.Content(raw=b"Subject: nothing\r\n\r\n")

    async def run(self) -> int:
        request = delivery_pb2.DeliverMessagesRequest.FromString(next(self._requests))
        for delivery in request.deliveries:
            delivery.content.CopyFrom(self._plain)
        response = await DeliverMessages(request, HandlerCall(self._node, time.monotonic() + 10.0))
        assert not response.results[0].recipients[0].code, response.results[0]
        return BATCH


class _FakeNode:
    """A fake that stands in for both the node and its replica in the request handlers."""

    node_name, group, replica, epoch = "n1", GROUP, replica_id(1, 1), 1
    leadership = Leadership(replica, 1, leading=True)

    def __init__(self) -> None:
        self.cluster = self
        self._policy = cluster_pb2.LevelPolicy()
        self.feature_level = feature_levels.LEVEL
        self._reply = command_pb2.Reply()
        one = self._reply.deliver.recipients.add()
        one.message.message, one.state.modseq = 7, 9
        one.message.memberships.add(mailbox=1, uid=7, uid_validity=1)

    def replica_for_account(self, _: str) -> _FakeNode:
        return self

    def policy(self) -> cluster_pb2.LevelPolicy:
        return self._policy

    def stamp_ms(self) -> int:
        return _START_MS

    def admit(self, *_: object) -> None:
        """Admit every request."""

    def settle(self, command: object) -> None:
        """Leave the command unchanged."""

    async def propose_all(
        self, proposals: Sequence[Proposal], *, deadline_s: float
    ) -> list[CommitResult]:
        assert deadline_s
        return [CommitResult(self._reply, 7) for _ in proposals]


async def proposals() -> list[list[Proposal]]:
    """Return batches of BATCH delivery proposals, as the handlers would build them."""
    batches = []
    for encoded in itertools.islice(requests(), 8):
        request = delivery_pb2.DeliverMessagesRequest.FromString(encoded)
        budget, batch = DecompressionBudget(), []
        for delivery in request.deliveries:
            content = await prepare(
                delivery.content, None, budget, "content", bodies.MAIL_DICTIONARY
            )
            command = command_pb2.Command(
                request_id=delivery.request_id, time_ms=_START_MS, fingerprint=content.sha256
            )
            content.fill(command.deliver, ordinal=0)
            for each in delivery.recipients:
                command.deliver.recipients.add(account_id=each.account_id)
            batch.append(Proposal(command, (content.compressed,)))
        batches.append(batch)
    return batches


class ApplyLayer:
    """Measures how the state machine computes the effects of a log entry."""

    def __init__(self, store: NodeStore, batches: Sequence[Sequence[Proposal]]) -> None:
        self._store, self._machine = store, MailStateMachine()
        self._view = store.view(GROUP)
        self._batches = itertools.cycle(batches)
        self._index = _last(store)
        self._commit(create_accounts())

    async def run(self) -> int:
        index, batch = self._index + 1, next(self._batches)
        for proposal in batch:
            command = proposal.command
            assert isinstance(command, command_pb2.Command)
            command.request_id = request_ids.next()
        payload, bodies = self._machine.encode(batch)
        entry = Entry(index, 1, EntryKind.COMMAND, payload, bodies)
        self._machine.apply(self._view, entry)
        return BATCH

    def _commit(self, commands: Sequence[Proposal]) -> None:
        payload, bodies = self._machine.encode(commands)
        self._index += 1
        entry = Entry(self._index, 1, EntryKind.COMMAND, payload, bodies)
        self._store.write([AppendEntries(GROUP, (entry,))])
        done = self._machine.apply(self._view, entry)
        self._store.write([ApplyWrite(GROUP, entry.index, entry.term, done.effects)])


class EngineLayer:
    """Measures writing and flushing a log entry with its bodies, and writing its effects."""

    def __init__(self, store: NodeStore, batches: Sequence[Sequence[Proposal]]) -> None:
        self._store = store
        apply = ApplyLayer(store, batches)
        self._index = apply._index
        machine = MailStateMachine()
        self._entries = []
        for batch in batches:
            payload, bodies = machine.encode(batch)
            entry = Entry(self._index + 1, 1, EntryKind.COMMAND, payload, bodies)
            self._entries.append((payload, bodies, machine.apply(store.view(GROUP), entry).effects))
        self._next = itertools.cycle(self._entries)

    async def run(self) -> int:
        self._index += 1
        payload, bodies, effects = next(self._next)
        entry = Entry(self._index, 1, EntryKind.COMMAND, payload, bodies)
        self._store.write([AppendEntries(GROUP, (entry,))])
        self._store.flush()
        self._store.write([ApplyWrite(GROUP, entry.index, entry.term, effects)])
        return BATCH


def create_accounts() -> list[Proposal]:
    """Return the proposals that create the benchmark's accounts."""
    return [
        Proposal(
            command_pb2.Command(
                request_id=request_ids.next(),
                time_ms=_START_MS,
                create_account=command_pb2.CreateAccount(account_id=account(number)),
            )
        )
        for number in range(ACCOUNTS)
    ]


def _last(store: NodeStore) -> int:
    return store.load(GROUP).last_index


def new_store(directory: Path, node: int = 1) -> NodeStore:
    """Open a store that contains one new Raft group with three voters."""
    store = NodeStore.open(directory / f"n{node}", cluster_id="bench", node=node)
    voters = tuple(replica_id(each, 1) for each in NODES)
    store.create_group(GROUP, replica_id(node, 1), Configuration(1, voters))
    return store


class _TermOnlyLog:
    """A LogReader for a log that is never written, which reports the current term for every
    entry.
    """

    def __init__(self, host: RaftHost) -> None:
        self._host = host

    def entries(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        raise AssertionError(f"unexpected read of log entries {first} to {last}")

    def term(self, index: int) -> int | None:
        found = self._host.status(GROUP)
        return found.term if found is not None else None


class ConsensusLayer:
    """Measures replicating and committing an entry among three in-process hosts without disks."""

    def __init__(self, directory: Path, batches: Sequence[Sequence[Proposal]]) -> None:
        machine = MailStateMachine()
        self._entries = itertools.cycle([machine.encode(batch) for batch in batches])
        self._now_s = 1_000.0
        self._hosts: dict[int, RaftHost] = {}
        self._inboxes: dict[int, list[Event]] = {each: [] for each in NODES}
        self._durable = dict.fromkeys(NODES, 0)
        self._stores = [new_store(directory, node) for node in NODES]
        self._token = 0
        self.leader = 0
        for node, store in zip(NODES, self._stores, strict=True):
            host = self._hosts[node] = RaftHost(node, seed=node)
            host.add_group(self._now_s, GROUP, store.load(GROUP), _TermOnlyLog(host))
            self._inboxes[node] += [PeerUp(peer) for peer in NODES if peer != node]
        while not self.leader:
            self._now_s += 0.05
            self._step_hosts()

    async def run(self) -> int:
        self._token += 1
        payload, bodies = next(self._entries)
        self._inboxes[self.leader].append(
            Propose(GROUP, self._token, EntryKind.COMMAND, payload, bodies)
        )
        while self.leader not in self._step_hosts():
            self._now_s += 0.001
        return BATCH  # The followers learn of the commit with the next entry.

    def _step_hosts(self) -> set[int]:
        """Step each host once, and return the nodes that committed a command."""
        found: set[int] = set()
        for node in NODES:
            inbox, self._inboxes[node] = self._inboxes[node], []
            ready = self._hosts[node].step(self._now_s, inbox, self._durable[node])
            self._durable[node] = ready.sequence
            for peer, frame in ready.messages:
                sent = raft_pb2.ExchangeRequest.FromString(frame.SerializeToString())
                self._inboxes[peer].append(FrameReceived(node, 1, sent))
            for each in ready.committed:
                self._inboxes[node].append(AppliedUpTo(GROUP, each.entries[-1].index))
                if any(entry.kind is EntryKind.COMMAND for entry in each.entries):
                    found.add(node)
            for status in ready.changed:
                if status.leading:
                    self.leader = node
        return found

    def close(self) -> None:
        for store in self._stores:
            store.close()
