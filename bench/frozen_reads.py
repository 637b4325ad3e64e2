"""Measure the longest time of each kind of read while one of three nodes is frozen with SIGSTOP.

Plain stubs call a router. Each node is frozen in turn, so the figures include the loss of the
leader and that of a follower. All kinds of call run at once, each in several loops, from before the
freeze until after the election. The benchmark fails if a call fails, or if a read takes more than
twice as long as the slowest write.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import time
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any

import grpc

from bench import figures
from bench.harness import local_cluster
from mailraft.client import AsyncClient
from mailraft.client.ids import RequestIdGenerator
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.router.core.methods import METHODS, ApiMethod
from mailraft.v1 import common_pb2
from mailraft.wire.credentials import open_channel

ACCOUNT = "anna@example.org"
MAIL = b"From: bob@example.org\r\nSubject: Printer\r\n\r\nIt jams.\r\n"
WRITE = "DeliverMessages"
RATIO_MAX = 2.0
ROUNDS = 3
LOOPS = 2
PAUSE_S = 0.25
WARM_UP_S = 2.0
FROZEN_S = 5.0
DEADLINE_S = 60.0  # The service config has this timeout for lists and batches.
LEVELS = {
    "default": common_pb2.CONSISTENCY_UNSPECIFIED,
    "LOCAL": common_pb2.CONSISTENCY_LOCAL,
    "LINEARIZABLE": common_pb2.CONSISTENCY_LINEARIZABLE,
}
_METHODS = {each.name: each for each in METHODS.values()}


async def _list_reads(mail: AsyncClient) -> dict[str, dict[str, Any]]:
    """Store a message, and return the fields of each kind of read by the name of its method."""
    await mail.create_account(ACCOUNT)
    await mail.deliver(MAIL, to=[ACCOUNT])
    page = await mail.query_messages(ACCOUNT)
    message = (await mail.list_messages(ACCOUNT)).messages[0]
    own = {"account_id": ACCOUNT}
    named = own | {"message_id": message.id}
    return {
        "ListMailboxes": own,
        "GetMessage": named,
        "ListChanges": own | {"since_state": page.state},
        "QueryMessages": own,
        "ListQueryChanges": own | {"since_state": page.state},
        "SearchMessages": own,
        "GetDisplayMessage": named,
        "DownloadBlob": named,
        "ListAccounts": {},
    }


class _Calls:
    """The calls of plain stubs, and the longest time of each by its method and level."""

    def __init__(self, channel: grpc.aio.Channel, reads: dict[str, dict[str, Any]]) -> None:
        self._channel = channel
        self._reads = reads
        self._ids = RequestIdGenerator()
        self.longest_s = defaultdict[tuple[str, str], float](float)

    async def run_until(self, end_s: float) -> None:
        """Repeat all kinds of call until the given time, and wait for the last ones."""
        kinds = [(name, level) for name in self._reads for level in LEVELS]
        kinds.append((WRITE, ""))
        await asyncio.gather(*(self._repeat(*kind, end_s) for kind in kinds * LOOPS))

    async def _repeat(self, name: str, level: str, end_s: float) -> None:
        while (start_s := time.monotonic()) < end_s:
            if name == WRITE:
                await self._deliver()
            else:
                options = {"consistency": LEVELS[level]}
                await self._call(_METHODS[name], read_options=options, **self._reads[name])
            duration_s = time.monotonic() - start_s
            self.longest_s[name, level] = max(self.longest_s[name, level], duration_s)
            await asyncio.sleep(PAUSE_S)

    async def _deliver(self) -> None:
        delivery = {
            "request_id": self._ids.next(),
            "content": {"raw": MAIL},
            "recipients": [{"account_id": ACCOUNT}],
        }
        response = await self._call(_METHODS[WRITE], deliveries=[delivery])
        result = response.results[0].recipients[0]
        if result.code:
            raise RuntimeError(f"a delivery has failed: {result.message}")

    async def _call(self, method: ApiMethod, **fields: Any) -> Any:
        stub = getattr(self._channel, method.kind)(
            method.path, method.request.SerializeToString, method.response.FromString
        )
        call = stub(method.request(**fields), timeout=DEADLINE_S)
        return [each async for each in call] if method.server_streaming else await call


async def _freeze(cluster: LocalCluster, node: int, calls: _Calls) -> None:
    pid = cluster.pid_of(node)
    freeze = partial(os.kill, pid, signal.SIGSTOP)
    timer = asyncio.get_running_loop().call_later(WARM_UP_S, freeze)
    try:
        await calls.run_until(time.monotonic() + WARM_UP_S + FROZEN_S)
    finally:
        timer.cancel()
        os.kill(pid, signal.SIGCONT)
    await cluster.wait_ready()


async def _measure(rounds: int) -> dict[tuple[str, str], float]:
    async with (
        local_cluster(3, 1) as cluster,
        cluster.client(deadline_s=DEADLINE_S) as mail,
        open_channel(cluster.router_address, cluster.credentials("client")) as channel,
    ):
        calls = _Calls(channel, await _list_reads(mail))
        for _ in range(rounds):
            leader = await cluster.leader_of(0)
            # The leader comes last, because the followers would otherwise change.
            for node in sorted(cluster.nodes, key=lambda each: each == leader):
                await _freeze(cluster, node, calls)
        return calls.longest_s


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark, and return 1 if a read is more than RATIO_MAX times as slow as a write."""
    parser = argparse.ArgumentParser(prog="bench frozen-reads", description=__doc__)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="the freezes of each node")
    parser.add_argument("--quick", action="store_true", help="only check that the benchmark works")
    options = parser.parse_args(arguments)
    longest_s = asyncio.run(_measure(1 if options.quick else max(1, options.rounds)))
    write_s = longest_s.pop((WRITE, ""))
    rows = []
    for name in sorted({name for name, _ in longest_s}):
        times_s = [longest_s[name, level] for level in LEVELS]
        ratio = max(times_s) / write_s
        rows.append([name, *(f"{each:.2f}" for each in times_s), f"{ratio:.2f}"])
    print("\n".join(figures.table(["longest time, s", *LEVELS, "ratio to a write"], rows)))
    print(f"The longest write took {write_s:.2f} s.")
    is_too_slow = max(longest_s.values()) > RATIO_MAX * write_s
    if is_too_slow:
        print(f"error: a read took more than {RATIO_MAX:g} times as long as a write")
    return int(is_too_slow and not options.quick)
