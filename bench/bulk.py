"""Measure one client's delivery latency during another client's bulk operations.

On one shard, a client first keeps 1,024 deliveries in flight. It then delivers one message every 50
ms: alone, with 5,000 open watches, and while another process runs bulk operations. That process
repeats the most expensive search and the largest delivery, then appends, flags, lists and moves
many messages and deletes their mailbox. Everything runs twice, the second time with one core kept
busy.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import aclosing, asynccontextmanager
from multiprocessing import get_context
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from bench import figures
from bench.harness import Workload, local_cluster, percentile, run
from mailraft.client import AsyncClient, MailboxRole, MessageView
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.metrics import scrape_all
from mailraft.v1 import common_pb2, search_pb2
from mailraft.wire import errors, limits

MESSAGE: Final = b"From: a@example.org\r\nSubject: one of many\r\n\r\nHello\r\n"
SHARD: Final = 1
CONCURRENCY: Final = 4
APPENDED: Final = 256  # messages per call
CHANGED: Final = 1_000
PERIOD_S: Final = 0.05
REPEAT_S: Final = 10.0  # The duration of workloads that have no natural end.
DEADLINE_S: Final = 60.0
SEARCHED: Final = 3_000  # messages
CONDITIONS: Final = 250
WATCHES: Final = 5_000
FLOOD: Final = 1_024
FLOOD_S: Final = 15.0
RECIPIENTS: Final = [f"reader{number}" for number in range(limits.RECIPIENTS_PER_DELIVERY_MAX)]
BUSY: Final = "while True: pass"

Item = TypeVar("Item")


class LatencyRow(NamedTuple):
    """The latencies and failures of single deliveries during one background workload."""

    workload: str
    took_s: float
    p50_ms: float
    p99_ms: float
    longest_ms: float
    failed: int
    elections: int


class FloodResult(NamedTuple):
    """The result of keeping many deliveries in flight."""

    per_s: float
    p99_ms: float
    failed: int
    sent: float  # The mean number of attempts per message.


@asynccontextmanager
async def _busy_core(*, wanted: bool) -> AsyncIterator[None]:
    if not wanted:
        yield
        return
    program = await asyncio.create_subprocess_exec(sys.executable, "-c", BUSY)
    try:
        yield
    finally:
        program.kill()
        await program.wait()


class _BulkClient:
    """The bulk operations of one client, which runs in a separate process."""

    def __init__(self, mail: AsyncClient, messages: int) -> None:
        self._mail, self._messages = mail, messages

    async def append(self) -> None:
        await self._mail.create_account("bulk")
        sizes = (
            min(APPENDED, self._messages - done) for done in range(0, self._messages, APPENDED)
        )
        await _call_concurrently(sizes, lambda size: self._mail.append("bulk", [MESSAGE] * size))

    async def flag(self) -> None:
        await _call_concurrently(
            await self._parts(), lambda part: self._mail.modify_keywords("bulk", part, add=["$x"])
        )

    async def list(self) -> None:
        async for _ in self._mail.iter_messages(
            "bulk", page_size=limits.PAGE_SIZE_MAX, view=MessageView.FULL
        ):
            pass

    async def move(self) -> None:
        to = await self._mail.create_mailbox("bulk", "Archive", role=MailboxRole.ARCHIVE)
        await _call_concurrently(
            await self._parts(), lambda part: self._mail.move_messages("bulk", part, to.id)
        )

    async def delete(self) -> None:
        await self._mail.delete_mailbox("bulk", MailboxRole.ARCHIVE, force=True)
        await asyncio.sleep(REPEAT_S)  # The messages are removed in the background.

    async def search(self) -> None:
        """Repeat a sorted search, which scans every message, on an account that receives mail."""
        words = (
            search_pb2.TextMatch(field=search_pb2.TEXT_FIELD_SUBJECT, value=f"word {number}")
            for number in range(CONDITIONS)
        )
        some = search_pb2.FilterList(
            filters=(search_pb2.MessageFilter(text=each) for each in words)
        )
        only = search_pb2.MessageFilter(any_of=some)
        sort = [search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_SUBJECT)]
        await _call_concurrently(
            _repeat_until_deadline(), lambda _: self._mail.search_messages("other", only, sort=sort)
        )

    async def deliver(self) -> None:
        for _ in _repeat_until_deadline():
            await self._mail.deliver(MESSAGE, to=RECIPIENTS)

    async def _parts(self) -> Iterator[common_pb2.UidSet]:
        """Split the INBOX into UID ranges that one call may change."""
        inbox = await self._mail.get_mailbox("bulk", "INBOX")
        return (
            common_pb2.UidSet(
                mailbox_id=inbox.id,
                uid_validity=inbox.uid_validity,
                ranges=[first, min(inbox.uid_next, first + CHANGED) - 1],
            )
            for first in range(1, inbox.uid_next, CHANGED)
        )


def _repeat_until_deadline() -> Iterator[None]:
    end_s = time.monotonic() + REPEAT_S
    while time.monotonic() < end_s:
        yield


async def _call_concurrently(
    parts: Iterator[Item], call: Callable[[Item], Awaitable[object]]
) -> None:
    """Call `call` for each item, with CONCURRENCY calls in flight."""

    async def some() -> None:
        for part in parts:
            await call(part)

    await asyncio.gather(*(some() for _ in range(CONCURRENCY)))


WORKLOADS: Final = {
    f"sorted searches of {CONDITIONS} conditions": _BulkClient.search,
    f"deliveries to {len(RECIPIENTS):,} accounts": _BulkClient.deliver,
    "appending {:,} messages": _BulkClient.append,
    "flagging these messages": _BulkClient.flag,
    "listing them, 1,000 per page": _BulkClient.list,
    "moving them": _BulkClient.move,
    "deleting their mailbox": _BulkClient.delete,
}


def _run_workload(name: str, router: str, certs: Path | None, messages: int) -> None:
    """Run the named bulk workload. This is the entry point of the second process."""

    async def work() -> None:
        async with AsyncClient(
            router, certs=certs, insecure=certs is None, deadline_s=DEADLINE_S
        ) as mail:
            await WORKLOADS[name](_BulkClient(mail, messages))

    asyncio.run(work())


class LatencyProbe:
    def __init__(self, cluster: LocalCluster, mail: AsyncClient) -> None:
        self._cluster, self._mail = cluster, mail

    async def measure_during(self, workload: str, work: Awaitable[object]) -> LatencyRow:
        """Deliver a message every PERIOD_S until `work` completes, and return the latencies."""
        took_ms: list[float] = []
        failed = 0

        async def one() -> None:
            nonlocal failed
            start_s = time.perf_counter()
            try:
                await self._mail.deliver(MESSAGE, to=["other"])
            except errors.MailraftError:
                failed += 1
            took_ms.append((time.perf_counter() - start_s) * 1000)

        before, start_s = await self._term(), time.perf_counter()
        working = asyncio.ensure_future(work)
        singles = []
        while not working.done():
            singles.append(asyncio.create_task(one()))
            await asyncio.sleep(PERIOD_S)
        took_s = time.perf_counter() - start_s
        await working
        await asyncio.gather(*singles)
        p50_ms, p99_ms = percentile(took_ms, 0.5), percentile(took_ms, 0.99)
        elections = await self._term() - before
        row = LatencyRow(workload, took_s, p50_ms, p99_ms, max(took_ms), failed, elections)
        print(*(round(each) if isinstance(each, float) else each for each in row), flush=True)
        return row

    async def rows(self, messages: int) -> AsyncIterator[LatencyRow]:
        yield await self.measure_during("nothing", asyncio.sleep(REPEAT_S))
        async with self._open_watches():
            yield await self.measure_during(f"{WATCHES:,} open watches", asyncio.sleep(REPEAT_S))
        loop, certs = asyncio.get_running_loop(), self._cluster.certs_folder
        with ProcessPoolExecutor(1, get_context("spawn")) as other:
            await loop.run_in_executor(other, int)  # Wait until the process has started.
            for name in WORKLOADS:
                work = loop.run_in_executor(
                    other, _run_workload, name, self._cluster.router_address, certs, messages
                )
                yield await self.measure_during(name.format(messages), work)

    @asynccontextmanager
    async def _open_watches(self) -> AsyncIterator[None]:
        begun = asyncio.Semaphore(0)

        async def watch(account: str) -> None:
            async with aclosing(self._mail.watch([account])) as events:
                async for _ in events:
                    begun.release()

        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(watch(RECIPIENTS[each % len(RECIPIENTS)]))
                for each in range(WATCHES)
            ]
            async with asyncio.timeout(DEADLINE_S):
                for _ in tasks:
                    await begun.acquire()
            yield
            for task in tasks:
                task.cancel()

    async def _term(self) -> int:
        return (await self._cluster.hints())[SHARD].term

    async def flood(self) -> FloodResult:
        """Keep FLOOD deliveries in flight, and return the throughput and latency."""
        before = await self._recipients()

        async def one(task: int) -> int:
            await self._mail.deliver(MESSAGE, to=[RECIPIENTS[task % len(RECIPIENTS)]])
            return 1

        done = await run(Workload(FLOOD, one), FLOOD_S, (errors.MailraftError,))
        sent = (await self._recipients() - before) / (done.units + done.failed)
        result = FloodResult(done.per_s, done.p99_ms, done.failed, sent)
        print(f"{FLOOD:,} in flight: {result.per_s:,.0f} per second", flush=True)
        return result

    async def _recipients(self) -> float:
        names = [self._cluster.metrics_address(f"n{node.id}") for node in self._cluster.map.nodes]
        scrapes = await scrape_all(names)
        return sum(
            each.total("mailraft_rpc_items_total", item="recipient") for each in scrapes.values()
        )


async def _measure(messages: int, *, busy: bool) -> tuple[list[LatencyRow], FloodResult]:
    async with (
        local_cluster(shards=1) as cluster,
        cluster.client(deadline_s=DEADLINE_S) as mail,
        _busy_core(wanted=busy),
    ):
        await asyncio.gather(*map(mail.create_account, ["other", *RECIPIENTS]))
        for _ in range(SEARCHED // APPENDED):
            await mail.append("other", [MESSAGE] * APPENDED)
        bench = LatencyProbe(cluster, mail)
        flood = await bench.flood()
        return [row async for row in bench.rows(messages)], flood


def main(options: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench bulk", description=__doc__)
    parser.add_argument("--mails", type=int, default=100_000)
    parser.add_argument("--quick", action="store_true", help="use 8,000 messages; record nothing")
    parsed = parser.parse_args(options)
    messages = min(parsed.mails, 8_000) if parsed.quick else parsed.mails
    lines = [figures.format_provenance("make bench NAME=bulk"), ""]
    floods = []
    for busy in (False, True):
        rows, flood = asyncio.run(_measure(messages, busy=busy))
        floods.append(flood)
        heads = [
            "background work, one core busy" if busy else "background work",
            "duration, s",
            "p50, ms",
            "p99, ms",
            "longest, ms",
            "failed",
            "elections",
        ]
        cells = [
            [row.workload, f"{row.took_s:.1f}", *(f"{each:,.0f}" for each in row[2:])]
            for row in rows
        ]
        lines += [*figures.table(heads, cells), ""]
    heads = [
        f"{FLOOD:,} deliveries in flight",
        "per second",
        "p99, ms",
        "failed",
        "attempts per message",
    ]
    lines += figures.table(
        heads,
        (
            [
                name,
                f"{each.per_s:,.0f}",
                f"{each.p99_ms:,.0f}",
                str(each.failed),
                f"{each.sent:.2f}",
            ]
            for name, each in zip(("quiet", "one core busy"), floods, strict=True)
        ),
    )
    print(*lines, sep="\n")
    if not parsed.quick:
        figures.write("bulk", lines)
    return 0
