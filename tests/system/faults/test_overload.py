"""Fault test with ten times as many callers as the cluster admits."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import grpc
import pytest
from tests.system.faults.rows import ROWS

from mailraft.client.ids import request_ids
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.router.core.methods import METHODS
from mailraft.v1 import delivery_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import open_channel

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

ACCOUNTS = tuple(f"account-{number}" for number in range(8))
# The router admits this many calls, so this many callers saturate it without being rejected.
CALLS_MAX = 48
TIMES = 10
WARM_S, MEASURED_S = 3.0, 10.0
GOODPUT_MIN = 0.8
GROWTH_MAX_MIB = 64.0
_DELIVER = METHODS["/mailraft.v1.MessageService/DeliverMessages"]


class LimitedCluster(LocalCluster):
    """A cluster whose router admits only a few concurrent calls."""

    def _make_router(self) -> ChildProcess:
        child = super()._make_router()
        with (self.folder / "router" / "router.toml").open("a", encoding="utf-8") as settings:
            settings.write(f"calls_max = {CALLS_MAX}\n")
        return child


@pytest.fixture
async def small(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes and a router with a low admission limit."""
    async with LimitedCluster(tmp_path / "cluster", LocalOptions(shards=4)) as running:
        await running.wait_ready()
        yield running


@dataclass
class Callers:
    """Callers that send unbatched deliveries continuously and honor the retry-after hint."""

    deliver: Any
    begun: count[int] = field(default_factory=count)
    done: int = 0
    rejected: int = 0
    slowest_s: float = 0.0
    unexpected_errors: list[str] = field(default_factory=list)

    async def call(self) -> None:
        while True:
            account = ACCOUNTS[next(self.begun) % len(ACCOUNTS)]
            delivery = delivery_pb2.Delivery(
                request_id=request_ids.next(),
                content=delivery_pb2.Content(raw=b"Subject: hello\r\n\r\nbody"),
                recipients=[delivery_pb2.Recipient(account_id=account)],
            )
            request = delivery_pb2.DeliverMessagesRequest(deliveries=[delivery])
            started_s = time.monotonic()
            try:
                reply = await self.deliver(request, timeout=10.0)
            except grpc.aio.AioRpcError as failed:
                error = errors.from_rpc_error(failed)
                if isinstance(error, errors.OverloadedError) and error.retry_after_ms:
                    self.rejected += 1
                    await asyncio.sleep(error.retry_after_ms / 1000)
                else:
                    self.unexpected_errors.append(repr(error))
                continue
            if code := reply.results[0].recipients[0].code:
                self.unexpected_errors.append(f"{code} {reply.results[0].recipients[0].message}")
            else:
                self.done += 1
                self.slowest_s = max(self.slowest_s, time.monotonic() - started_s)

    async def measure_rate(self, callers: int) -> float:
        """Run this many callers and return the deliveries per second after a warm-up."""
        tasks = [asyncio.create_task(self.call()) for _ in range(callers)]
        await asyncio.sleep(WARM_S)
        self.done, self.rejected, self.slowest_s = 0, 0, 0.0
        started_s = time.monotonic()
        await asyncio.sleep(MEASURED_S)
        rate = self.done / (time.monotonic() - started_s)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        return rate


def resident_mib(cluster: LocalCluster) -> float:
    """Return the total resident memory of the cluster's processes in MiB."""
    total = 0.0
    for child in cluster.children():
        for line in Path(f"/proc/{child.pid}/status").read_text("ascii").splitlines():
            if line.startswith("VmRSS:"):
                total += int(line.split()[1]) / 1024
    return total


async def test_ten_times_as_many_callers(small: LocalCluster) -> None:
    """Under overload, goodput stays at 80% of the peak or more and memory stays bounded.

    Rejected calls get a retry-after hint.
    """
    async with small.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
    async with open_channel(small.router_address, small.credentials()) as channel:
        deliver = channel.unary_unary(
            _DELIVER.path,
            request_serializer=_DELIVER.request.SerializeToString,
            response_deserializer=_DELIVER.response.FromString,
        )
        callers = Callers(deliver)
        # The peak is measured before and after, because other load on the machine varies.
        peaks = [await callers.measure_rate(CALLS_MAX)]
        assert not callers.rejected
        before_mib = resident_mib(small)
        goodput = await callers.measure_rate(TIMES * CALLS_MAX)
        done, rejected, slowest_s = callers.done, callers.rejected, callers.slowest_s
        grown_mib = resident_mib(small) - before_mib
        peaks.append(await callers.measure_rate(CALLS_MAX))
        peak = sum(peaks) / len(peaks)
    remark = (
        f"peak {peak:.0f}/s, at {TIMES} times the callers {goodput:.0f}/s "
        f"({goodput / peak:.0%}), {rejected / MEASURED_S:.0f}/s rejected, slowest "
        f"{slowest_s:.2f} s, {grown_mib:+.0f} MiB"
    )
    counts = (done + rejected, done, done, 0, 0, "-", remark)
    ROWS.append(("ten times the callers", *map(str, counts)))
    assert not callers.unexpected_errors, callers.unexpected_errors[:3]
    assert done >= 1_000, "inconclusive: too few samples"
    assert rejected > 100, "inconclusive: too few calls were rejected"
    assert goodput >= GOODPUT_MIN * peak, remark
    assert grown_mib < GROWTH_MAX_MIB, remark
