"""A reader for each kind of stream, which notes when it learns of a delivery.

The readers with plain stubs follow the manual: after a failure, they resume at their next server.
"""

from __future__ import annotations

import itertools
import json
import re
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, suppress
from typing import Any, NamedTuple

import aiohttp
import grpc

from imap_client import connect_client
from mailraft.client import ChangeCause, MailraftError
from mailraft.v1 import (
    change_pb2,
    cluster_pb2,
    cluster_pb2_grpc,
    feed_pb2,
    feed_pb2_grpc,
    message_service_pb2_grpc,
)
from mailraft.wire import tokens
from push_service import PushDevice

Channels = Sequence[grpc.aio.Channel]


class Notification(NamedTuple):
    """What a stream has reported: one message, or all messages up to a MODSEQ or a UID."""

    time_s: float
    message_id: str = ""
    modseq: int = 0
    uid: int = 0


class StreamReader:
    """Reads one stream with one of its `read_` methods, and records the events of an account."""

    def __init__(self, account: str) -> None:
        self.account = account
        self.is_open = False
        self.notifications: list[Notification] = []
        self.failures_s: list[float] = []

    def find_time_s(self, receipt: Any) -> float | None:
        """Return when the stream first reported a delivery, or None if it has not."""
        modseq = tokens.decode_state(receipt.state).modseq
        for each in self.notifications:
            if each.message_id == receipt.message_id:
                return each.time_s
            if each.modseq >= modseq or each.uid >= receipt.memberships[0].uid:
                return each.time_s
        return None

    async def read_client(self, responses: AsyncIterator[Any]) -> None:
        """Read a stream of AsyncClient."""
        async with aclosing(responses):
            async for response in responses:
                self._record_response(response)

    def read_blocking_client(self, responses: Iterator[Any]) -> None:
        """Read a stream of Client until that client is closed."""
        with suppress(MailraftError):
            for response in responses:
                self._record_response(response)

    async def read_watch(self, channels: Channels) -> None:
        """Read Watch with a plain stub."""
        request = change_pb2.WatchRequest(account_id=self.account, subscribe={})

        async def read(channel: grpc.aio.Channel) -> None:
            call = message_service_pb2_grpc.MessageServiceStub(channel).Watch()
            await call.write(request)
            async for response in call:
                if response.HasField("end"):
                    call.cancel()
                    return
                if response.HasField("change"):
                    request.subscribe.since_state = response.change.state
                    self._record_response(response)

        await self._resume_forever(read, channels)

    async def read_shard(self, channels: Channels, shard: int) -> None:
        """Read WatchShard with a plain stub."""
        request = change_pb2.WatchShardRequest(shard=shard)

        async def read(channel: grpc.aio.Channel) -> None:
            stub = message_service_pb2_grpc.MessageServiceStub(channel)
            async for response in stub.WatchShard(request):
                request.cursor = response.cursor
                self._record_response(response)

        await self._resume_forever(read, channels)

    async def read_feed(self, channels: Channels) -> None:
        """Read WatchFeed with a plain stub, and take a delay to another server if there is one."""
        request = feed_pb2.WatchFeedRequest()

        async def read(channel: grpc.aio.Channel) -> None:
            call = feed_pb2_grpc.FeedServiceStub(channel).WatchFeed(request)
            async for response in call:
                request.cursor = response.cursor
                self._record_response(response)
                if response.delayed and channel is not channels[-1]:
                    call.cancel()
                    return

        await self._resume_forever(read, channels)

    async def read_map(self, channels: Channels) -> None:
        """Read WatchClusterMap with a plain stub. It reports no deliveries."""

        async def read(channel: grpc.aio.Channel) -> None:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            async for _ in stub.WatchClusterMap(cluster_pb2.WatchClusterMapRequest()):
                self.is_open = True

        await self._resume_forever(read, channels)

    async def read_imap(self, port: int, command: str) -> None:
        """Read the responses to IDLE or NOTIFY. No message is expunged, so EXISTS gives the UID."""
        async with connect_client(port, self.account) as imap:
            await imap.ok("SELECT INBOX")
            imap.send(f"wait {command}\r\n")
            async for line in imap.reader:
                self.is_open = True
                if match := re.match(rb"\* (\d+) EXISTS", line):
                    self._record(uid=int(match[1]))

    async def read_event_source(self, http: aiohttp.ClientSession, session: Any) -> None:
        """Read the server-sent events of JMAP."""
        url = session["eventSourceUrl"].format(types="Email", closeafter="no", ping=1)
        async with http.get(url) as response:
            async for line in response.content:
                self.is_open = True
                if b"StateChange" in line:
                    self._record_state_change(json.loads(line.removeprefix(b"data:")))

    async def read_websocket(self, http: aiohttp.ClientSession, session: Any) -> None:
        """Read the pushes on a WebSocket of JMAP."""
        url = session["capabilities"]["urn:ietf:params:jmap:websocket"]["url"]
        async with http.ws_connect(url, protocols=["jmap"]) as socket:
            # An unknown state causes a first push, which shows that push is enabled.
            enable = {"@type": "WebSocketPushEnable", "dataTypes": ["Email"], "pushState": "old"}
            await socket.send_json(enable)
            async for message in socket:
                self.is_open = True
                self._record_state_change(message.json())

    async def read_pushes(
        self, http: aiohttp.ClientSession, session: Any, device: PushDevice
    ) -> None:
        """Create a PushSubscription, and read what its device receives."""

        async def change(**arguments: Any) -> None:
            calls = [["PushSubscription/set", arguments, "0"]]
            request = {"using": ["urn:ietf:params:jmap:core"], "methodCalls": calls}
            async with http.post(session["apiUrl"], json=request) as response:
                [(name, result, _)] = (await response.json())["methodResponses"]
            assert result.get("created") or result.get("updated"), (name, result)

        await change(create={"new": device.describe(types=["Email"])})
        verification = await device.receive()
        patch = {"verificationCode": verification["verificationCode"]}
        await change(update={verification["pushSubscriptionId"]: patch})
        self.is_open = True
        while True:
            self._record_state_change(await device.receive())

    async def _resume_forever(self, read: Callable[[Any], Any], channels: Channels) -> None:
        for channel in itertools.chain(channels, itertools.repeat(channels[-1])):
            try:
                await read(channel)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise
            self.failures_s.append(time.monotonic())

    def _record_response(self, response: Any) -> None:
        self.is_open = True
        if isinstance(response, change_pb2.WatchResponse):
            # The confirmation of a subscription has a state, but announces no change.
            if not response.change.subscribed:
                self._record(modseq=tokens.decode_state(response.change.state).modseq)
        elif isinstance(response, change_pb2.WatchShardResponse):
            for each in response.changes:
                if each.account_id == self.account:
                    self._record(message_id=each.id)
        else:
            for each in response.events:
                if each.account_id == self.account and each.cause == ChangeCause.DELIVERED:
                    self._record(message_id=each.message_id)

    def _record_state_change(self, change: Any) -> None:
        for states in change["changed"].values():
            self._record(modseq=tokens.decode_state(states["Email"]).modseq)

    def _record(self, **fields: Any) -> None:
        self.notifications.append(Notification(time.monotonic(), **fields))
