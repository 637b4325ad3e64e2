"""The cursor of the feed, and the merging of streams from scripted shards."""

import asyncio
import itertools
from contextlib import aclosing
from unittest import mock

import pytest

from mailraft.cluster.control.topology import mapfile
from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.core.feed_cursor import FeedCursor, compute_partition_slots
from mailraft.router.server import feed
from mailraft.v1 import cluster_pb2
from mailraft.v1 import feed_pb2 as pb
from mailraft.wire import errors
from mailraft.wire.slots import SLOTS

ALL = range(SLOTS)


def make_cursor(cluster_id="cluster", filter_digest=0, slots=ALL):
    """Return an encoded cursor with one range."""
    cursor = FeedCursor.parse("", cluster_id, filter_digest, slots)
    cursor.positions[slots] = b"0"
    return cursor.encode()


def test_a_damaged_cursor_is_refused():
    """No character can be changed, removed or added."""
    text = make_cursor()
    damaged = {
        text[:at] + new + text[at + 1 :]
        for at in range(len(text) + 1)
        for new in ("", "A", "é", "\n")
    }
    damaged |= {text[:at] for at in range(1, len(text))}
    for each in damaged - {text}:
        with pytest.raises(errors.BadFieldError, match=r"damaged.*resynchronize"):
            FeedCursor.parse(each, "cluster", 0, ALL)


def test_a_cursor_can_be_narrowed_but_not_widened():
    """Another cluster, filter or partition would miss events."""
    half = compute_partition_slots(1, 2)
    quarter = compute_partition_slots(3, 4)
    assert FeedCursor.parse(make_cursor(slots=half), "cluster", 5, quarter).positions == {
        quarter: b"0"
    }
    with pytest.raises(errors.BadFieldError, match="another partition"):
        FeedCursor.parse(make_cursor(slots=quarter), "cluster", 0, half)
    with pytest.raises(errors.BadFieldError, match="another filter"):
        FeedCursor.parse(make_cursor(filter_digest=5), "cluster", 0, ALL)
    with pytest.raises(errors.StateTooOldError, match="another cluster"):
        FeedCursor.parse(make_cursor(), "restored", 0, ALL)


@pytest.mark.parametrize("count", [1, 3, 7, 1_024])
def test_each_slot_has_one_partition(count):
    """This holds even if the count does not divide the number of slots."""
    assert [slot for each in range(count) for slot in compute_partition_slots(each, count)] == [
        *ALL
    ]


class ScriptedShards:
    """A dispatcher for two shards with endless events, whose streams break after `pages` pages."""

    def __init__(self):
        node = cluster_pb2.Node(id=1, name="n1", address="127.0.0.1:1", weight_milli=1000)
        self.nodes = AsyncClusterView(mapfile.make([node], 2), mock.Mock())
        self.nodes.refresh = mock.AsyncMock()
        self.table = self.nodes.table
        self.down = set()
        self.pages = 3
        self.sent = 0

    async def stream(self, _method, request):
        if request.shard in self.down:
            raise errors.NoLeaderError
        first = int(request.position or b"0")
        yield pb.WatchFeedRangeResponse(position=b"%d" % first)
        for number in itertools.islice(itertools.count(first), self.pages):
            self.sent += 1
            event = pb.FeedEvent(account_id=str(request.shard), time_ms=number)
            yield pb.WatchFeedRangeResponse(position=b"%d" % (number + 1), events=[event])
        raise errors.ShuttingDownError


@pytest.fixture
def shards(monkeypatch):
    """Return scripted shards, and remove the waits of the merger."""
    monkeypatch.setattr(feed, "REOPEN_PAUSE_S", 0)
    monkeypatch.setattr(feed, "DELAYED_AFTER_S", 0)
    return ScriptedShards()


async def test_a_failed_shard_is_reported_and_holds_back_no_other(shards):
    """Its events follow later, and no broken stream repeats or skips one."""
    shards.down = {2}
    request = pb.WatchFeedRequest(cursor=make_cursor(shards.table.topology.cluster_id))
    seen = {"1": [], "2": []}
    async with aclosing(feed.watch_feed(shards, request)) as responses:
        while len(seen["2"]) < 10:
            response = await anext(responses)
            assert response.delayed or not shards.down
            for event in response.events:
                seen[event.account_id].append(event.time_ms)
            if len(seen["1"]) > 10:
                shards.down.clear()
    assert all(each == [*range(len(each))] for each in seen.values())


async def test_a_new_feed_needs_every_shard(shards, monkeypatch):
    """A cursor without one shard's position would miss its changes until it is reached."""
    monkeypatch.setattr(feed, "START_TIMEOUT_S", 0.05)
    shards.down = {2}
    with pytest.raises(errors.NoLeaderError, match="cannot start"):
        await anext(feed.watch_feed(shards, pb.WatchFeedRequest()))


async def test_a_stalled_consumer_stops_the_reads(shards):
    """The merger holds its queue and one page for each shard."""
    shards.pages = 1_000
    async with aclosing(feed.watch_feed(shards, pb.WatchFeedRequest())) as responses:
        assert not (await anext(responses)).events
        for _ in range(100):
            await asyncio.sleep(0)
        assert shards.sent == feed.QUEUED_PAGES_MAX + 2


async def test_the_feed_needs_its_feature_level(shards):
    """An older node could not apply StartFeed."""
    shards.table.topology.feature_level = 5
    with pytest.raises(errors.FeatureNotEnabledError):
        await anext(feed.watch_feed(shards, pb.WatchFeedRequest()))
