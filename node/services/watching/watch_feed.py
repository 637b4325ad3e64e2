"""The WatchFeedRange RPC, from whose streams router/server/feed.py assembles the cluster's feed."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import suppress

from mailraft.internal.v1 import command_pb2
from mailraft.node.consensus import forcing
from mailraft.node.mailstore import feed_records
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.shard import Replica
from mailraft.node.services import read_levels, staleness, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.watching.feed_reader import FeedReader
from mailraft.node.services.watching.shard_streams import check_running, wait_for_wakeup
from mailraft.v1 import common_pb2
from mailraft.v1 import feed_pb2 as pb
from mailraft.wire import errors, feature_levels, feed
from mailraft.wire.server import access
from mailraft.wire.slots import SLOTS

CHECK_INTERVAL_S = 1.0
CONFIRM_TIMEOUT_S = 3.0
# A stream that has caught up pauses for this long, so that a busy shard sends few, large pages.
BATCH_PAUSE_S = 0.05


class FeedHandler:
    def __init__(self, stopping: asyncio.Event) -> None:
        self._stopping = stopping

    def WatchFeed(
        self, _request: pb.WatchFeedRequest, _call: HandlerCall
    ) -> AsyncIterator[pb.WatchFeedResponse]:
        """Reject the call. It arrives here only in a node that is embedded without its router."""
        raise errors.MethodNotAllowedError(
            "this node forwards no calls; send WatchFeed to a router"
        )

    async def WatchFeedRange(
        self, request: pb.WatchFeedRangeRequest, call: HandlerCall
    ) -> AsyncIterator[pb.WatchFeedRangeResponse]:
        """Stream the events of some slots until a split moves one of those slots."""
        event_filter = feed.EventFilter(request.filter, access.get_scope())
        feature_levels.require(event_filter.required_level, call.node.cluster.feature_level)
        if not request.first_slot <= request.last_slot < SLOTS:
            raise validate.bad_field_error("last_slot", f"must be from first_slot to {SLOTS - 1}")
        slots = range(request.first_slot, request.last_slot + 1)
        replica = read_levels.find_shard_replica(
            request.shard, request.read_options.require_replica, call
        )
        await _confirm_current(replica, call)
        if not request.position and not feed_records.read_next_sequence(replica.view):
            await _start_feed(replica, call)
        if not self._can_serve(replica, slots):
            return
        history = forcing.history_number(replica.applied_index)
        reader = FeedReader(replica.view, history, slots, event_filter, _choose_start_ms(call))
        if request.position:
            reader.seek(replica.view, request.position)
        wakeup = asyncio.Event()
        stop_listening = replica.listen(lambda _: wakeup.set())
        try:
            yield pb.WatchFeedRangeResponse(position=reader.encode_position())
            heartbeat_sent_s = call.node.now_s()
            while self._can_serve(replica, slots):
                reader.check_history(forcing.history_number(replica.applied_index))
                if call.node.now_s() - heartbeat_sent_s >= feed.HEARTBEAT_S:
                    yield pb.WatchFeedRangeResponse(position=reader.encode_position())
                    heartbeat_sent_s = call.node.now_s()
                elif reader.has_more(replica.view):
                    page = reader.read_page(replica.view)
                    pause_s = 0 if reader.has_more(replica.view) else BATCH_PAUSE_S
                    if page.events or page.account_deletions:
                        yield page
                    await asyncio.sleep(pause_s)
                else:
                    await wait_for_wakeup(wakeup, CHECK_INTERVAL_S)
                await staleness.require_current(replica, call.node)
        finally:
            stop_listening()

    def _can_serve(self, replica: Replica, slots: range) -> bool:
        """Return whether the shard still owns the slots, or raise SHUTTING_DOWN.

        After a split, both sides assign the same sequence numbers, so a later position of the
        parent would skip changes in the child. No await may separate this check from a read.
        """
        check_running(replica, self._stopping)
        owned = ownership.read_slots(replica.view)
        return slots[0] in owned and slots[-1] in owned


async def _confirm_current(replica: Replica, call: HandlerCall) -> None:
    """Fail if the replica is cut off from its majority, which must not look like an idle shard."""
    deadline_s = call.node.now_s() + CONFIRM_TIMEOUT_S
    await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)


async def _start_feed(replica: Replica, call: HandlerCall) -> None:
    command = command_pb2.Command(time_ms=call.node.stamp_ms())
    command.start_feed.feed_id = secrets.randbits(64)
    await replica.propose(command, deadline_s=call.node.now_s() + CONFIRM_TIMEOUT_S)


def _choose_start_ms(call: HandlerCall) -> int:
    """Return the current time, or 0, with which a new consumer follows all renames."""
    # Nodes of release 0.8.0 refuse a position that has this time.
    if call.node.cluster.feature_level >= feature_levels.RENAME_HISTORY:
        with suppress(errors.NoLeaderError):  # A wrong clock must not stop the feed.
            return call.node.stamp_ms()
    return 0
