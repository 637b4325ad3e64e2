"""Streams end when their replica cannot confirm that it is current, on a clock that tests move."""

from __future__ import annotations

import asyncio
import math
from contextlib import aclosing

import pytest
from tests.unit.node.services.test_node import ALICE, BOB, OTHER_NODE, FakeShard, start_fake_node

from mailraft.client.watching import AccountWatchProgress, WatchList
from mailraft.node.common.interfaces import replica_id
from mailraft.node.replica.shard import Leadership
from mailraft.node.services import staleness
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.cluster import ClusterHandler
from mailraft.node.services.watching import watch
from mailraft.node.services.watching.watch_feed import FeedHandler
from mailraft.node.services.watching.watch_shard import WatchShardHandler
from mailraft.v1 import change_pb2, cluster_pb2, feed_pb2
from mailraft.wire import errors, feed

LEADER = replica_id(OTHER_NODE, 1)


class SteppedNode:
    """A fake node with alice in shard 0 and bob in shard 1, and with one Watch stream."""

    def __init__(self, node):
        self.node = node
        self.now_s = float(math.ceil(node.now_s()))
        node.now_s = lambda: self.now_s
        node.meta_shard = FakeShard(9)
        for shard in (*node.shards.values(), node.meta_shard):
            shard.replica._now = node.now_s
        self.call = HandlerCall(node, math.inf)

    async def subscribe(self, *accounts, has_map=False):
        """Open the stream, and read the confirmations."""

        async def generate_requests():
            for each in accounts:
                yield change_pb2.WatchRequest(account_id=each, subscribe={})

        self.stream = watch._AccountWatchStream(
            self.node, watch._WatchHub(), caller_has_map=has_map
        )
        await self.stream.read(generate_requests())
        return list(iter(self.stream.next_response, None))

    async def run(self, seconds):
        """Let time pass, in which followers hear their leader, and return the responses."""
        responses = []
        for _ in range(seconds):
            self.now_s += 1
            for shard in self.node.shards.values():
                if shard.replica.leadership.leader:
                    shard.heard_s = self.now_s
            responses += iter(self.stream.next_response, None)
            for shard in self.node.shards.values():
                shard.step()
        return responses


@pytest.fixture
async def stepped():
    """The node, with both accounts."""
    async with start_fake_node() as (node, calls):
        await calls.create(ALICE)
        await calls.create(BOB)
        yield SteppedNode(node)


def lose_leader(shard):
    """Leave a replica without a leader."""
    shard.replica.set_leadership(Leadership())


def lose_followers(shard):
    """Let a replica go on leading, although no follower responds."""
    shard.stalled = True


def follow_deposed_leader(shard):
    """Give a replica a leader that sends heartbeats, but obtains no read index."""
    shard.follow(LEADER)


def stop_applying(shard):
    """Give a replica a working leader, whose entries it does not apply."""
    replica = shard.replica
    shard.follow(LEADER)
    replica.on_read_rejected = lambda token: replica.on_read_index(token, replica.applied_index + 1)


@pytest.mark.parametrize(
    "fail", [lose_leader, lose_followers, follow_deposed_leader, stop_applying]
)
async def test_only_the_subscriptions_of_a_stale_replica_end(stepped, fail):
    """The account of another shard stays subscribed."""
    await stepped.subscribe(ALICE, BOB)
    assert await stepped.run(20) == []
    fail(stepped.node.shards[0])
    [ended] = await stepped.run(6)
    assert (ended.account_id, ended.end.reason) == (ALICE, errors.ReplicaLaggingError.reason)
    assert await stepped.run(20) == []


@pytest.mark.parametrize(("timeout_ms", "election_s"), [(0, 3), (4_000, 8)])
async def test_an_election_ends_no_subscription(stepped, timeout_ms, election_s):
    """The tolerated time grows with the election timeout."""
    stepped.node.policy = lambda: cluster_pb2.LevelPolicy(election_timeout_ms=timeout_ms)
    await stepped.subscribe(ALICE)
    await stepped.run(10)
    lose_leader(stepped.node.shards[0])
    assert await stepped.run(election_s) == []
    stepped.node.shards[0].lead()
    assert await stepped.run(20) == []


async def test_an_idle_shard_needs_few_read_indexes(stepped):
    """A replica needs none if it has a lease or no stream."""
    watched = stepped.node.shards[0]
    replicas = [watched.replica, stepped.node.shards[1].replica]
    await stepped.subscribe(ALICE)
    first, second = (each._token for each in replicas)
    await stepped.run(20)
    watched.lease_index = lambda: 1
    await stepped.run(20)
    assert replicas[0]._token - first <= 10
    assert replicas[1]._token == second


@pytest.mark.parametrize(
    ("has_map", "reason"), [(True, 0), (False, errors.ReplicaLaggingError.reason)]
)
async def test_an_isolated_node_ends_and_refuses_streams(stepped, has_map, reason):
    """Only an error without a reason makes a client of release 0.8.0 turn to another node."""
    await stepped.subscribe(ALICE, has_map=has_map)
    for shard in stepped.node.shards.values():
        follow_deposed_leader(shard)
    with pytest.raises(errors.UnavailableError) as caught:
        await stepped.run(6)
    assert caught.value.reason == reason
    with pytest.raises(errors.UnavailableError):
        await stepped.subscribe(ALICE)


async def test_a_client_renews_only_the_stale_subscription(stepped):
    """It resumes from its last state, and lists the account as interrupted until then."""
    accounts = WatchList()
    accounts.add(ALICE)
    accounts.add(BOB)
    progress = AccountWatchProgress(accounts, ())
    progress.build_initial_requests()
    confirmations = await stepped.subscribe(ALICE, BOB, has_map=True)
    lose_leader(stepped.node.shards[0])
    for response in (*confirmations, *await stepped.run(6)):
        progress.process(response)
    [renewal] = progress.poll_requests()
    assert renewal.subscribe.since_state == confirmations[0].change.state
    assert (renewal.account_id, accounts.interrupted, progress.broken) == (ALICE, {ALICE}, False)
    progress.process(confirmations[0])
    assert not accounts.interrupted


async def test_the_streams_of_a_shard_and_of_the_map_end(stepped):
    """Neither sends a further heartbeat."""
    node = stepped.node
    shards = WatchShardHandler(asyncio.Event())
    cluster = ClusterHandler(node, node, "test")
    for shard, stream in (
        (node.shards[0], shards.WatchShard(change_pb2.WatchShardRequest(), stepped.call)),
        (
            node.meta_shard,
            cluster.WatchClusterMap(cluster_pb2.WatchClusterMapRequest(), stepped.call),
        ),
    ):
        async with aclosing(stream):
            await anext(stream)
            lose_leader(shard)
            stepped.now_s += staleness.UNCONFIRMED_MAX_S
            with pytest.raises(errors.ReplicaLaggingError):
                await anext(stream)


async def test_the_feed_of_a_stale_replica_ends(stepped, monkeypatch):
    """Further heartbeats would tell the consumer that it has missed nothing."""
    monkeypatch.setattr(feed, "HEARTBEAT_S", 0)
    request = feed_pb2.WatchFeedRangeRequest()
    stream = FeedHandler(asyncio.Event()).WatchFeedRange(request, stepped.call)
    async with aclosing(stream):
        first = await anext(stream)
        assert await anext(stream) == first
        lose_leader(stepped.node.shards[0])
        stepped.now_s += staleness.UNCONFIRMED_MAX_S
        with pytest.raises(errors.ReplicaLaggingError):
            await anext(stream)
