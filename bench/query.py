"""Measure a page of 50 threads with its total, in mailboxes of up to a million messages.

Plain stubs call one node through a router, with TLS. The calls go to the mailboxes in rotation.
A thread has three messages on average, and one message in a hundred belongs to one long thread.

With --against, only the first sorts by text after a restart are measured, in pairs with another
checkout. This module then also runs under the interpreter of each tree.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from email.utils import formatdate
from functools import partial
from pathlib import Path
from subprocess import PIPE

import grpc

from bench import figures
from bench.harness import cpu_s, local_cluster
from mailraft.client import AsyncClient, NewMessage
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.node.query_index.saver import ROUND_INTERVAL_S
from mailraft.v1 import common_pb2, mailbox_pb2, mailbox_pb2_grpc, query_pb2, query_pb2_grpc
from mailraft.v1 import search_pb2 as search
from mailraft.wire.credentials import open_channel

SIZES = (1_000, 10_000, 100_000, 1_000_000)
ROUNDS, PAGE, APPENDED = 40, 50, 250
DEADLINE_S = 300.0
PAIRS = 5
PAIRED_ORDERS = ("by subject", "by sender")
IDLE_CPU_SHARE = 0.03
ORDERS = {
    "newest first": search.SORT_PROPERTY_RECEIVED_TIME,
    "by Date": search.SORT_PROPERTY_SENT_TIME,
    "by size": search.SORT_PROPERTY_SIZE,
    "by UID": search.SORT_PROPERTY_UID,
    "by sender": search.SORT_PROPERTY_FROM,
    "by subject": search.SORT_PROPERTY_SUBJECT,
}


class ThreadedInbox:
    """An account whose INBOX is filled with `size` messages."""

    def __init__(self, mail: AsyncClient, channel: grpc.aio.Channel, size: int) -> None:
        self.size, self._mail, self._account = size, mail, f"with-{size}"
        self._queries = query_pb2_grpc.QueryServiceStub(channel)
        self._mailboxes = mailbox_pb2_grpc.MailboxServiceStub(channel)
        self._random, self._count, self._state = random.Random(size), 0, ""

    async def fill(self) -> None:
        await self._mail.create_account(self._account)
        while self._count < self.size:
            count = min(2 * APPENDED, self.size - self._count)
            await asyncio.gather(*map(self.append, filter(None, (count // 2, count - count // 2))))
        print(f"stored {self.size:,} messages", file=sys.stderr)

    async def append(self, count: int) -> None:
        await self._mail.append(self._account, [self._make_message() for _ in range(count)])

    async def read_page(self, query: query_pb2.MessageQuery, position: int = 0) -> None:
        request = query_pb2.QueryMessagesRequest(
            account_id=self._account, query=query, position=position, limit=PAGE
        )
        end_s = time.monotonic() + DEADLINE_S
        while True:
            try:
                response = await self._queries.QueryMessages(request, timeout=DEADLINE_S)
                break
            except grpc.aio.AioRpcError as error:
                # A server works on one call for at most a minute, and the next call continues.
                if error.code() != grpc.StatusCode.DEADLINE_EXCEEDED or time.monotonic() > end_s:
                    raise
        assert len(response.rows) == PAGE
        self._state = response.state

    async def read_changes(self, query: query_pb2.MessageQuery) -> None:
        request = query_pb2.ListQueryChangesRequest(
            account_id=self._account, query=query, since_state=self._state
        )
        response = await self._queries.ListQueryChanges(request, timeout=DEADLINE_S)
        assert response.added
        self._state = response.state

    async def connect(self) -> None:
        """Make a call without the query index, so that the next one waits for no connection."""
        request = mailbox_pb2.ListMailboxesRequest(account_id=self._account, thread_counts=False)
        await self._mailboxes.ListMailboxes(request, timeout=DEADLINE_S)

    async def count_threads(self) -> None:
        request = mailbox_pb2.ListMailboxesRequest(account_id=self._account, thread_counts=True)
        response = await self._mailboxes.ListMailboxes(request, timeout=DEADLINE_S)
        assert response.mailboxes[0].total_threads

    def _make_message(self) -> NewMessage:
        rng, self._count = self._random, self._count + 1
        thread = self._count // 3 + rng.randint(1, 20) if self._count % 100 else 0
        sender, sent_s = rng.randrange(2_000), 1_600_000_000 + 60 * self._count + rng.randrange(900)
        raw = (
            f"From: Sender {sender} <sender{sender}@example.org>\r\nTo: user@example.org\r\n"
            f"Subject: Re: Topic {thread * 7919 % 1_000_003}\r\nDate: {formatdate(sent_s)}\r\n"
            f"Message-ID: <{self._count}@example.org>\r\nReferences: <t{thread}@example.org>\r\n"
            f"\r\n{'Some text. ' * rng.randint(5, 40)}\r\n"
        )
        return NewMessage(raw.encode(), ["$seen"] if rng.random() < 0.8 else [])


async def _measure(
    inboxes: Sequence[ThreadedInbox],
    call: Callable[[ThreadedInbox], Awaitable[None]],
    rounds: int = ROUNDS,
    *,
    after_write: bool = False,
) -> list[str]:
    """Return the median time of a call for each inbox, and the ratio of the last to the first."""
    took_ms: dict[ThreadedInbox, list[float]] = {each: [] for each in inboxes}
    for number in range(rounds):
        for inbox in reversed(inboxes) if number % 2 else inboxes:
            if after_write:
                await inbox.append(1)
            await asyncio.sleep(0.01)  # A call would otherwise wait for the previous one's share.
            start_s = time.perf_counter()
            await call(inbox)
            took_ms[inbox].append(1000 * (time.perf_counter() - start_s))
    medians = [statistics.median(each) for each in took_ms.values()]
    cells = [f"{each:,.{int(each < 100)}f}" for each in medians]
    return [*cells, f"{medians[-1] / medians[0]:.1f}" if rounds > 1 else ""]


async def _measure_all(inboxes: Sequence[ThreadedInbox]) -> list[list[str]]:
    pages, others, first_calls = [], [], []
    inbox = partial(
        query_pb2.MessageQuery, mailbox_role=common_pb2.MAILBOX_ROLE_INBOX, collapse_threads=True
    )
    lists = {
        name: inbox(sort=[search.SortKey(property=each, descending=True)])
        for name, each in ORDERS.items()
    }
    lists["unread, newest first"] = inbox(filter=search.MessageFilter(not_keyword="$seen"))
    for number, (name, query) in enumerate(lists.items()):
        read = partial(ThreadedInbox.read_page, query=query)
        label = f"first call, {name}" if number else f"first call after a restart, {name}"
        first_calls.append([label, *await _measure(inboxes, read, 1)])
        pages.append([name, *await _measure(inboxes, read)])
        print(*first_calls[-1], *pages[-1], sep="  ", file=sys.stderr)
        if number < 2:
            pages.append(
                [f"{name}, last page", *await _measure(inboxes, partial(read, position=-PAGE))]
            )
            pages.append(
                [f"{name}, after a delivery", *await _measure(inboxes, read, after_write=True)]
            )
    for name, call in (
        ("list changes after a delivery", partial(ThreadedInbox.read_changes, query=inbox())),
        ("thread counts after a delivery", ThreadedInbox.count_threads),
    ):
        others.append([name, *await _measure(inboxes, call, after_write=True)])
    return pages + others + first_calls


async def _restart_node(cluster: LocalCluster) -> None:
    cluster.kill(1)
    cluster.start(1)
    await cluster.wait_ready(DEADLINE_S)


async def _wait_for_saved_tables(cluster: LocalCluster) -> None:
    """Wait until the node has been idle for a whole interval of the task that saves tables."""
    pids = [cluster.children()[0].pid]
    interval_s = ROUND_INTERVAL_S + 2
    while True:
        start_cpu_s = cpu_s(pids)
        await asyncio.sleep(interval_s)
        if cpu_s(pids) - start_cpu_s < IDLE_CPU_SHARE * interval_s:
            return


@asynccontextmanager
async def _fill_cluster(
    sizes: Sequence[int],
) -> AsyncIterator[tuple[LocalCluster, list[ThreadedInbox]]]:
    async with (
        local_cluster(1, 1) as cluster,
        cluster.client(deadline_s=DEADLINE_S) as mail,
        open_channel(cluster.router_address, cluster.credentials("client")) as channel,
    ):
        # The node would otherwise index the text of the new mail during the measurement.
        cluster.children()[0].settings["search_index"] = "false"
        await _restart_node(cluster)
        inboxes = [ThreadedInbox(mail, channel, each) for each in sizes]
        for each in reversed(inboxes):
            await each.fill()
        await _wait_for_saved_tables(cluster)
        yield cluster, inboxes


async def _run(sizes: Sequence[int]) -> list[str]:
    async with _fill_cluster(sizes) as (cluster, inboxes):
        await _restart_node(cluster)
        await inboxes[0].connect()
        rows = await _measure_all(inboxes)
    return figures.table(["ms", *(f"{each:,}" for each in sizes), "ratio"], rows)


async def _serve_first_sorts(messages: int) -> None:
    """For each order on standard input, restart the node and print the first call's time in ms."""
    async with _fill_cluster([messages]) as (cluster, [inbox]):
        print("ready", flush=True)
        while order := (await asyncio.to_thread(sys.stdin.readline)).strip():
            query = query_pb2.MessageQuery(
                mailbox_role=common_pb2.MAILBOX_ROLE_INBOX,
                collapse_threads=True,
                sort=[search.SortKey(property=ORDERS[order], descending=True)],
            )
            await _restart_node(cluster)
            await inbox.connect()
            start_s = time.perf_counter()
            await inbox.read_page(query)
            print(1000 * (time.perf_counter() - start_s), flush=True)


async def _read_line(process: asyncio.subprocess.Process) -> bytes:
    assert process.stdout is not None
    line = await process.stdout.readline()
    if not line:
        raise RuntimeError("the cluster of one tree has exited; see its output above")
    return line


async def _measure_pairs(
    trees: Sequence[asyncio.subprocess.Process], order: str, pairs: int
) -> list[str]:
    took_ms: dict[asyncio.subprocess.Process, list[float]] = {each: [] for each in trees}
    for number in range(pairs):
        for tree in reversed(trees) if number % 2 else trees:
            assert tree.stdin is not None
            tree.stdin.write(f"{order}\n".encode())
            took_ms[tree].append(float(await _read_line(tree)))
    here, there = took_ms.values()
    ratios = [other / own for own, other in zip(here, there, strict=True)]
    return [
        f"{statistics.median(each):,.1f} ({min(each):,.1f} to {max(each):,.1f})"
        for each in (here, there, ratios)
    ]


async def _compare(other_python: Path, messages: int, pairs: int) -> list[str]:
    async with AsyncExitStack() as stack:
        trees = []
        for python in (sys.executable, str(other_python)):
            tree = await asyncio.create_subprocess_exec(
                python,
                "-m",
                "bench.query",
                str(messages),
                cwd=figures.ROOT,
                stdin=PIPE,
                stdout=PIPE,
            )
            stack.push_async_callback(tree.communicate, b"\n")
            trees.append(tree)
        for tree in trees:
            await _read_line(tree)
        rows = [[each, *await _measure_pairs(trees, each, pairs)] for each in PAIRED_ORDERS]
    title = f"first sort of {messages:,} after a restart"
    return figures.table([title, "here, ms", "there, ms", "ratio of speeds"], rows)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench query", description=__doc__)
    parser.add_argument(
        "--messages", type=int, default=SIZES[-1], help="size of the largest mailbox"
    )
    parser.add_argument("--quick", dest="messages", action="store_const", const=SIZES[1])
    parser.add_argument("--against", type=Path, help="another mailraft checkout to compare with")
    parser.add_argument("--rounds", type=int, default=PAIRS, help="pairs of calls, with --against")
    parsed = parser.parse_args(arguments)
    messages = max(SIZES[0], parsed.messages)
    if parsed.against:
        python = parsed.against.resolve() / ".venv" / "bin" / "python"
        if not python.exists():
            parser.error(f"{python} is missing; run `make venv` in that checkout")
        print("\n".join(asyncio.run(_compare(python, messages, max(1, parsed.rounds)))))
        return 0
    lines = asyncio.run(_run([each for each in SIZES if each < messages] + [messages]))
    print("\n".join(lines))
    if messages == SIZES[-1]:
        figures.write("query", [figures.format_provenance("make bench NAME=query"), "", *lines])
    return 0


if __name__ == "__main__":
    asyncio.run(_serve_first_sorts(int(sys.argv[1])))
