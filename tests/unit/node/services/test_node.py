"""An in-process node for the tests of the RPC handlers.

This module contains no tests.

It has real handlers behind a real gRPC server, and real replicas and state machines. Consensus and
the disk are replaced by a fake that commits every proposal immediately.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import grpc
from google.protobuf import message_factory

from dict_view import DictView
from mailraft.common import pacing
from mailraft.internal.v1 import command_pb2
from mailraft.node import services
from mailraft.node.common.interfaces import Configuration, DeleteBody, Entry, Peer, replica_id
from mailraft.node.consensus.quorum_reads import ReplicaPosition
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.replica.shard import Leadership, Replica
from mailraft.node.services.accounts import first_ids
from mailraft.v1 import (
    account_pb2,
    batch_pb2,
    blob_pb2,
    change_pb2,
    cluster_pb2,
    common_pb2,
    delivery_pb2,
    mailbox_pb2,
    message_service_pb2,
)
from mailraft.wire import errors, feature_levels, limits
from mailraft.wire.server.interceptor import Interceptor
from mailraft.wire.server.rate_limits import CallerLimiter, CallerLimits
from mailraft.wire.slots import SLOTS, compute_slot

NODE = 7
OTHER_NODE = 8
SHARDS = 3  # The last shard has its only replica on the other node.
LOCAL_SHARDS = (0, 1)
START_MS = 1_750_000_000_000
# These are the first numbers of an account that is created at that time.
FIRST_MESSAGE = START_MS * first_ids.MESSAGES_PER_MS
FIRST_MAILBOX = first_ids.FIRST_MAILBOX_MIN + START_MS % first_ids.MAILBOX_CYCLE_MS
MAIL = (
    b"From: Bob <bob@example.org>\r\nSubject: hello\r\nMessage-ID: <1@example.org>\r\n\r\nBody\r\n"
)

_numbers = iter(range(1, 1 << 60))


def request_id(time_ms: int = START_MS) -> bytes:
    """Return a new, unique UUIDv7 (RFC 9562 section 5.7) with the given timestamp."""
    return time_ms.to_bytes(6) + b"\x70\x00\x80" + next(_numbers).to_bytes(7)


class FakeShard:
    """A leader replica whose proposals are committed in the next event loop iteration."""

    def __init__(self, group: int) -> None:
        self.view = DictView()
        self.bodies: dict[tuple[int, int], bytes] = {}
        self.stalled = False
        self.entries = 0
        self.heard_s = 0.0
        self.others: dict[int, int] = {}  # The durable log index of each other voter.
        self.silent: set[int] = set()
        self.positions: list[ReplicaPosition] = []  # The positions that the other voters report.
        self.watched = False
        self._last = 1
        self.replica = Replica(
            group,
            replica_id(NODE, group + 1),
            MailStateMachine(),
            self.view,
            1,
            wake=self._wake,
            now=time.monotonic,
            consensus=self,
        )
        self.lead()

    # ---- The state of the Raft group, whose voters are this replica and `others` -----------------

    def leader_heard_s(self) -> float:
        return self.heard_s

    def lease_index(self) -> int:
        return 0

    def in_contact(self) -> frozenset[int]:
        return frozenset({self.replica.replica, *self.others} - self.silent)

    def durable(self) -> dict[int, int]:
        if not self.replica.leadership.leading:
            return {}
        return {self.replica.replica: self._last, **self.others}

    def feature_level(self) -> int:
        return feature_levels.LEVEL

    def watch_durability(self) -> None:
        self.watched = True

    # ---- Controls for tests ----------------------------------------------------------------------

    def position(self, **changes: Any) -> ReplicaPosition:
        """Return this replica's log position, with the given fields replaced."""
        replica = self.replica
        own = ReplicaPosition(
            replica.replica,
            replica.applied_index,
            self._last,
            1,
            (replica.replica, *self.others),
        )
        return dataclasses.replace(own, **changes)

    def on_disk(self, other: int, index: int) -> None:
        """Simulate another voter reporting that its log is durable up to `index`."""
        self.others[other] = index
        self.watched = self.replica.on_durable(self.durable())

    def lead(self) -> None:
        self.replica.set_leadership(Leadership(self.replica.replica, 1, leading=True))

    def follow(self, leader: int) -> None:
        self.replica.set_leadership(Leadership(leader, 2, leading=False))
        self.heard_s = time.monotonic()

    def _wake(self) -> None:
        asyncio.get_running_loop().call_soon(self.step)

    def step(self) -> None:
        if not self.stalled and (read := self.replica.next_read()) is not None:
            if self.replica.leadership.leading:
                self.replica.on_read_index(read, self.replica.applied_index)
            else:  # Simulate an unreachable leader.
                self.replica.on_read_rejected(read)
        while not self.stalled and (proposed := self.replica.next_entry()) is not None:
            self._last += 1
            self.entries += 1
            entry = Entry(self._last, 1, proposed.kind, proposed.payload, proposed.bodies)
            self.replica.on_appended(proposed.token, entry.index, entry.term)
            applied = self.replica.machine.apply(self.view, entry)
            self.view.apply(applied.effects)
            for ordinal, compressed in enumerate(entry.bodies):
                self.bodies[entry.index, ordinal] = compressed
            for effect in applied.effects:
                if isinstance(effect, DeleteBody):
                    del self.bodies[effect.index, effect.ordinal]
            self.replica.on_applied(entry, applied)


class FakeCluster:
    """A fake ClusterView with a fixed cluster map."""

    cluster_id = "test-cluster"
    node = NODE
    epoch = 5
    feature_level = feature_levels.LEVEL

    def restore_feature_level(self, level: int) -> None:
        """Do nothing, because the fake has no data directory."""

    def peers(self) -> list[Peer]:
        return []

    def groups(self) -> list[tuple[int, Configuration]]:
        return []

    def shard_of_slot(self, slot: int) -> int:
        return slot % SHARDS

    def configuration_version(self, _: int) -> int:
        return 1

    def members(self, _: int) -> None:
        """Return None, because the fake knows no Raft groups."""

    def is_new(self, _: int) -> bool:
        return False

    def is_saved_map_intact(self) -> bool:
        return True

    needs_saving = False

    def rewrite_saved_map(self) -> None:
        """Do nothing, because this view has no file."""

    def save_adopted(self) -> None:
        """Do nothing, because this view has no file."""

    def mark_adopted(self) -> None:
        """Do nothing, because the fake's cluster map never changes."""

    async def wait_newer(self, _: int, timeout_s: float) -> None:
        await asyncio.sleep(timeout_s)


class FakeNode:
    """A fake node that implements the Shards and Maps interfaces."""

    node_name = "node-7"
    cold_reader = SimpleNamespace(is_configured=False)

    def __init__(self) -> None:
        self.cluster = FakeCluster()
        self.shards = {group: FakeShard(group) for group in LOCAL_SHARDS}
        self.meta_shard: FakeShard | None = None
        self.map = _make_cluster_map()
        self.stopping: asyncio.Event | None = None
        self.port = 0
        self.time_ms = START_MS

    def replica_for_account(self, account_id: str) -> Replica:
        group = self.cluster.shard_of_slot(compute_slot(account_id))
        if group not in self.shards:
            raise errors.StaleRouteError(f"shard {group} has no replica on this node")
        return self.shards[group].replica

    def replicas(self) -> Iterable[Replica]:
        return [shard.replica for shard in self.shards.values()]

    def witnesses(self) -> Iterable[Replica]:
        return []

    @property
    def meta(self) -> Replica | None:
        return self.meta_shard.replica if self.meta_shard is not None else None

    def body(self, group: int, index: int, ordinal: int) -> bytes | None:
        return self.shards[group].bodies.get((index, ordinal))

    def digests(self, group: int) -> list[tuple[int, bytes]]:
        return [(self.shards[group].replica.applied_index, bytes(16))]

    def differing(self, group: int) -> frozenset[int]:
        return frozenset()

    def position(self, group: int) -> ReplicaPosition | None:
        return self.shards[group].position()

    async def other_positions(
        self, _own: ReplicaPosition, group: int, count: int, *, deadline_s: float
    ) -> list[ReplicaPosition]:
        assert deadline_s > self.now_s()
        return self.shards[group].positions[:count]

    def policy(self) -> cluster_pb2.LevelPolicy:
        return self.map.policy

    def now_s(self) -> float:
        return time.monotonic()

    def wall_ms(self) -> int:
        return self.time_ms

    def stamp_ms(self) -> int:
        return self.time_ms

    def settle(self, command: command_pb2.Command) -> None:
        command.undelete_window_ms = self.map.policy.undelete_window_ms

    def admit(self, replica: Replica, command: command_pb2.Command) -> None:
        """Admit every command, as if the disk had unlimited free space."""

    def current(self) -> cluster_pb2.ClusterMap:
        return self.map

    async def wait_newer(self, epoch: int, timeout_s: float) -> None:
        await asyncio.sleep(min(timeout_s, 0.02))

    # ---- Helpers for tests -----------------------------------------------------------------------

    def shard_of(self, account_id: str) -> FakeShard:
        return self.shards[self.cluster.shard_of_slot(compute_slot(account_id))]

    def rows(self) -> dict[int, dict[bytes, bytes]]:
        """Return a copy of all account rows by shard, to check that a call changed nothing."""
        clock = b"\xff\xff"
        return {
            group: {key: value for key, value in shard.view.rows.items() if key[:2] != clock}
            for group, shard in self.shards.items()
        }


def account_in(shard: int, name: str = "user") -> str:
    """Return an account id that hashes to the given shard."""
    return next(
        account_id
        for account_id in (f"{name}{number}" for number in range(10_000))
        if compute_slot(account_id) % SHARDS == shard
    )


ALICE, BOB, REMOTE_ACCOUNT = account_in(0, "alice"), account_in(1, "bob"), account_in(2, "eve")


def stub(channel: grpc.aio.Channel, module: Any, name: str) -> Any:
    """Return a stub for the methods of a service that take a single request."""
    service = module.DESCRIPTOR.services_by_name[name]
    methods = SimpleNamespace()
    for method in service.methods:
        if not method.client_streaming:
            make = channel.unary_stream if method.server_streaming else channel.unary_unary
            call = make(
                f"/{service.full_name}/{method.name}",
                request_serializer=message_factory.GetMessageClass(
                    method.input_type
                ).SerializeToString,
                response_deserializer=message_factory.GetMessageClass(
                    method.output_type
                ).FromString,
            )
            setattr(methods, method.name, call)
    return methods


class ServiceStubs:
    """The stubs of all services, with shortcuts for the calls that most tests need."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.accounts = stub(channel, account_pb2, "AccountService")
        self.mailboxes = stub(channel, mailbox_pb2, "MailboxService")
        self.messages = stub(channel, message_service_pb2, "MessageService")
        self.blobs = stub(channel, blob_pb2, "BlobService")
        self.batch = stub(channel, batch_pb2, "BatchService")
        self.cluster = stub(channel, cluster_pb2, "ClusterService")
        self.channel = channel
        self.watch: Any = channel.stream_stream(
            "/mailraft.v1.MessageService/Watch",
            request_serializer=change_pb2.WatchRequest.SerializeToString,
            response_deserializer=change_pb2.WatchResponse.FromString,
        )

    async def create(self, account_id: str, **quota: int) -> account_pb2.CreateAccountResponse:
        request = account_pb2.CreateAccountRequest(account_id=account_id, request_id=request_id())
        if quota:
            request.account.quota.CopyFrom(account_pb2.Quota(**quota))
        response: account_pb2.CreateAccountResponse = await self.accounts.CreateAccount(request)
        return response

    async def deliver(self, *deliveries: delivery_pb2.Delivery) -> list[Any]:
        """Send deliveries in one call, and return the recipient results of each delivery."""
        request = delivery_pb2.DeliverMessagesRequest(deliveries=deliveries)
        response = await self.messages.DeliverMessages(request)
        return [list(each.recipients) for each in response.results]

    async def append(
        self, account_id: str, *items: delivery_pb2.AppendItem, **options: Any
    ) -> delivery_pb2.AppendMessagesResponse:
        request = delivery_pb2.AppendMessagesRequest(
            account_id=account_id, request_id=request_id(), messages=items, **options
        )
        response: delivery_pb2.AppendMessagesResponse
        response = await self.messages.AppendMessages(request)
        return response

    async def fetch(self, account_id: str, message_id: str) -> bytes:
        """Download a complete message with DownloadBlob."""
        request = blob_pb2.DownloadBlobRequest(account_id=account_id, message_id=message_id)
        return b"".join([part.chunk.data async for part in self.blobs.DownloadBlob(request)])


def delivery(raw: bytes, *recipients: str, request: bytes = b"") -> delivery_pb2.Delivery:
    """Return a delivery of one message to the INBOX of each recipient."""
    return delivery_pb2.Delivery(
        request_id=request or request_id(),
        content=delivery_pb2.Content(raw=raw),
        recipients=[delivery_pb2.Recipient(account_id=each) for each in recipients],
    )


def item(raw: bytes, **fields: Any) -> delivery_pb2.AppendItem:
    """Return an AppendItem with the given raw content."""
    return delivery_pb2.AppendItem(content=delivery_pb2.Content(raw=raw), **fields)


async def expect_error(call: Any) -> errors.MailraftError:
    """Await a call that must fail, and return its API error, which must have an ErrorInfo."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        failed = error
    else:
        raise AssertionError("the call succeeded but was expected to fail")
    api_error = errors.from_rpc_error(failed)
    assert api_error.reason, f"no ErrorInfo: {failed}"
    assert api_error.code is failed.code()
    return api_error


async def fetch_all_pages(call: Any, request: Any) -> list[Any]:
    """Call a paginated RPC until its last page, and return all responses."""
    responses = []
    while True:
        response = await call(request)
        responses.append(response)
        if not response.next_page_token:
            return responses
        request.page_token = response.next_page_token


@asynccontextmanager
async def start_fake_node() -> AsyncIterator[tuple[FakeNode, ServiceStubs]]:
    """Start a fake node, and yield it with its stubs.

    Time slices are made very long so that page boundaries do not depend on the machine's speed.
    """
    with patch.object(pacing, "TIME_SLICE_S", 60.0):
        async with _running() as found:
            yield found


@asynccontextmanager
async def _running() -> AsyncIterator[tuple[FakeNode, ServiceStubs]]:
    node = FakeNode()
    stopping = node.stopping = asyncio.Event()
    size = [(f"grpc.max_{way}_message_length", limits.RPC_MAX_BYTES) for way in ("send", "receive")]
    server = grpc.aio.server(
        options=size, interceptors=[Interceptor(lambda _: None, CallerLimiter(CallerLimits()))]
    )
    await services.register(server, node, node, "0.0.0", stopping)
    port = node.port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=size) as channel:
        yield node, ServiceStubs(channel)
    await server.stop(None)


def make_read_options(
    level: common_pb2.Consistency.ValueType, **more: Any
) -> common_pb2.ReadOptions:
    """Return ReadOptions with the given consistency level, which may be an invalid value."""
    return common_pb2.ReadOptions(consistency=level, **more)


def _make_cluster_map() -> cluster_pb2.ClusterMap:
    cluster_map = cluster_pb2.ClusterMap(
        cluster_id=FakeCluster.cluster_id, epoch=5, slot_count=SLOTS
    )
    for shard in range(SHARDS):
        node = NODE if shard in LOCAL_SHARDS else OTHER_NODE
        cluster_map.shards.add(id=shard).replicas.add(
            replica_id=replica_id(node, shard + 1), node_id=node
        )
    cluster_map.nodes.add(id=NODE, name="node-7", address="127.0.0.1:1")
    cluster_map.nodes.add(id=OTHER_NODE, name="node-8", address="127.0.0.1:2")
    return cluster_map
