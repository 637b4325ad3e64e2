"""InspectService, which reports hot spots and measures a node's disk and network latency."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc

from mailraft.internal.v1 import inspect_service_pb2, inspect_service_pb2_grpc
from mailraft.node.admin.hot_spots import HotSpots, TopCounter
from mailraft.node.common.interfaces import ClusterView, Peer
from mailraft.wire import errors
from mailraft.wire.credentials import AnyCredentials, open_channel
from mailraft.wire.server.call_stats import pseudonymize

HOT_COUNT, HOT_COUNT_MAX = 10, 100
ROUNDS, ROUNDS_MAX = 20, 50
# The pause between two probes, so that measuring a busy node does not add load.
PAUSE_S = 0.01
PING_S_MAX = 2.0
BLOCK = bytes(4096)
PROBE_FILE = "perf-check.tmp"

Context = grpc.aio.ServicerContext[Any, Any]


class InspectService(inspect_service_pb2_grpc.InspectServiceServicer):
    """Implements InspectService of mailraft.internal.v1.

    `account_key` is the key that pseudonymizes account ids, the same one that the log uses.
    """

    def __init__(
        self,
        view: ClusterView,
        hot: HotSpots,
        credentials: AnyCredentials,
        directory: Path,
        account_key: bytes,
    ) -> None:
        self._view, self._hot, self._credentials = view, hot, credentials
        self._directory, self._account_key = directory, account_key
        self._measuring = False

    async def Hot(  # noqa: N802  # the name of the RPC
        self, request: inspect_service_pb2.HotRequest, context: Context
    ) -> inspect_service_pb2.HotResponse:
        hottest = self._build_hottest(
            request.count, lambda name: pseudonymize(name, self._account_key)
        )
        return inspect_service_pb2.HotResponse(hottest=hottest)

    async def HotNamed(  # noqa: N802  # the name of the RPC
        self, request: inspect_service_pb2.HotNamedRequest, context: Context
    ) -> inspect_service_pb2.HotNamedResponse:
        return inspect_service_pb2.HotNamedResponse(hottest=self._build_hottest(request.count, str))

    async def Ping(  # noqa: N802  # the name of the RPC
        self, request: inspect_service_pb2.PingRequest, context: Context
    ) -> inspect_service_pb2.PingResponse:
        return inspect_service_pb2.PingResponse()

    async def Measure(  # noqa: N802  # the name of the RPC
        self, request: inspect_service_pb2.MeasureRequest, context: Context
    ) -> inspect_service_pb2.MeasureResponse:
        if self._measuring:
            await errors.abort(
                context, errors.OverloadedError("another measurement is running on this node")
            )
        self._measuring = True
        rounds = min(request.rounds or ROUNDS, ROUNDS_MAX)
        measured = inspect_service_pb2.MeasureResponse(node_id=self._view.node)
        try:
            measured.sync_us.extend(
                await asyncio.to_thread(measure_synced_writes_us, self._directory, rounds)
            )
            for peer in self._view.peers():
                if peer.node != self._view.node:
                    measured.peers.append(await self._measure_peer(peer, rounds))
        except OSError as error:
            await errors.abort(
                context, errors.DiskFullError(f"the test write failed: {error.strerror}")
            )
        finally:
            self._measuring = False
        return measured

    def _build_hottest(
        self, requested_count: int, name: Callable[[str], str]
    ) -> inspect_service_pb2.Hottest:
        count = min(requested_count or HOT_COUNT, HOT_COUNT_MAX)
        window = self._hot.get_latest_window()

        def top_items(
            top: TopCounter, name: Callable[[str], str] = str
        ) -> list[inspect_service_pb2.HotItem]:
            return [
                inspect_service_pb2.HotItem(name=name(key), count=calls)
                for key, calls in top.counts.most_common(count)
            ]

        return inspect_service_pb2.Hottest(
            node_id=self._view.node,
            interval_ms=round(window.length_s * 1000),
            total=window.total,
            accounts=top_items(window.accounts, name),
            shards=top_items(window.shards),
            methods=top_items(window.methods),
        )

    async def _measure_peer(self, peer: Peer, rounds: int) -> inspect_service_pb2.PeerMeasured:
        measured = inspect_service_pb2.PeerMeasured(node_id=peer.node)
        async with open_channel(peer.address, self._credentials) as channel:
            stub = inspect_service_pb2_grpc.InspectServiceStub(channel)
            request = inspect_service_pb2.PingRequest()
            try:
                # The first call opens the connection and is not timed.
                await stub.Ping(request, timeout=PING_S_MAX)
                for _ in range(rounds):
                    start_ns = time.monotonic_ns()
                    await stub.Ping(request, timeout=PING_S_MAX)
                    measured.round_trip_us.append((time.monotonic_ns() - start_ns) // 1000)
                    await asyncio.sleep(PAUSE_S)
            except grpc.aio.AioRpcError as error:
                measured.error = error.code().name
        return measured


def measure_synced_writes_us(directory: Path, rounds: int) -> list[int]:
    """Return the latency of `rounds` small synced writes, in microseconds.

    The call blocks, and removes its temporary file afterwards.
    """
    path, latencies_us = directory / PROBE_FILE, []
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        for _ in range(rounds):
            start_ns = time.monotonic_ns()
            os.write(file, BLOCK)
            os.fdatasync(file)
            latencies_us.append((time.monotonic_ns() - start_ns) // 1000)
            time.sleep(PAUSE_S)
    finally:
        os.close(file)
        path.unlink()
    return latencies_us
