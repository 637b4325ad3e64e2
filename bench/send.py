"""Measures the rate and the CPU time of mail that is sent through the API.

The workload "local" is the action "send" of `mailraft load-test`, in which random accounts write to
each other. The other workloads send to an SMTP relay.

A mail counts when it has left the queue. The CPU time is that of three nodes, the router and the
gateway, and excludes the callers and the relay. With --against, the rounds alternate with those of
another checkout.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench import figures
from bench.compare.daemon import make_directory
from bench.compare.deferred import IdleCost, measure_idle_cost, wait_for_deferred_work
from bench.compare.interface import require_count
from bench.compare.mailraft_server import MailraftServer
from bench.compare.other_tree import OtherTree
from bench.harness import cpu_s
from bench.pairing import divide, format_ratio, order_for_round, parse_rounds
from mailraft.accounts.queue.entries import LOCAL_SUBMIT_KIND, PREFIX, list_shards, now_ms
from mailraft.accounts.submissions.limits import set_limits
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.loadtest.messages import MessageFactory
from mailraft.wire.submissions import LOAD_TEST_DOMAIN

ROUNDS = 4
DRAIN_DEADLINE_S = 300.0
LOCAL_POLL_S = 0.05  # The servers' CPU time includes these polls.
HOUR_MS = 3_600_000
TEXT = "Your order has been shipped, and will arrive within three days.\n" * 16


class SendingLoad(NamedTuple):
    """Callers that each send one mail after another, and the mails of one round."""

    title: str
    accounts: int
    callers: int
    mails: int
    is_local: bool = False


WORKLOADS = {
    "service": SendingLoad("1 account, 32 callers", 1, 32, 640),
    "accounts": SendingLoad("32 accounts, 32 callers", 32, 32, 640),
    "single": SendingLoad("1 account, 1 caller", 1, 1, 100),
    "local": SendingLoad("200 local accounts, 32 callers", 200, 32, 640, is_local=True),
}


class RoundResult(NamedTuple):
    """The mails per second of one round, and its costs per mail."""

    rate: float
    cpu_ms: float
    nodes_ms: float
    gateway_ms: float
    completed_cpu_ms: float  # This includes deferred work, such as indexing the Sent copies.
    log_entries: float
    connections: float


class CountingRelay:
    """An SMTP server that accepts and counts every message."""

    def __init__(self) -> None:
        self.connections = 0
        self.messages = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection."""
        self.connections += 1
        writer.write(b"220 relay\r\n")
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            while (command := (await reader.readuntil(b"\r\n"))[:4]) != b"QUIT":
                if command == b"EHLO":
                    writer.write(b"250-relay\r\n250-SIZE\r\n250-8BITMIME\r\n250-DSN\r\n")
                    writer.write(b"250-PIPELINING\r\n")
                elif command == b"DATA":
                    writer.write(b"354 continue\r\n")
                    await reader.readuntil(b"\r\n.\r\n")
                    self.messages += 1
                writer.write(b"250 ok\r\n")
        writer.close()


class SendingSite:
    """A cluster with its relay, and a client of its router."""

    def __init__(self, tree: Path | None) -> None:
        self._tree = tree
        self._relay = CountingRelay()
        self._messages = MessageFactory()
        self._local_mails = 0
        self.idle = IdleCost()

    async def start(self, stack: AsyncExitStack, directory: Path) -> None:
        """Start the servers, which `stack` stops, and create the accounts."""
        listener = await asyncio.start_server(self._relay.serve, "127.0.0.1", 0)
        stack.callback(listener.close)
        relay = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        self.server: MailraftServer | OtherTree
        if self._tree is None:
            self.server = MailraftServer(tls=True, mail_log=True, smtp_relay=relay)
        else:
            self.server = OtherTree(self._tree, tls=True, mail_log=True, smtp_relay=relay)
        stack.push_async_callback(self.server.stop)
        await self.server.start(make_directory(directory / self.server.name))
        address = self.server.address
        target = address["target"]
        # As with plain stubs, every call passes the router.
        client = AsyncClient(target, certs=address["certs"], direct=False, deadline_s=120)
        self._client = await stack.enter_async_context(client)
        admin = AsyncClient(target, certs=address["certs"], name="admin")
        self._admin = await stack.enter_async_context(admin)
        for account in _list_accounts(WORKLOADS["accounts"]):
            await admin.create_account(account)
            await set_limits(admin, account, {"per_hour": 10**9, "per_day": 10**9})

    async def prepare_local_accounts(self, workload: SendingLoad) -> None:
        """Create the accounts of a local workload, each with its mailbox for sent mail."""
        for account in _list_accounts(workload):
            await self._admin.create_account(account)
            await self._send_locally(account, account)
        await self._wait_for_local_queue()
        await wait_for_deferred_work(self.server, idle=self.idle)

    async def run_round(self, workload: SendingLoad) -> RoundResult:
        """Send the mails of a workload, and wait until the queue is empty."""
        accounts = _list_accounts(workload)
        numbers = iter(range(workload.mails))

        async def call(account: str) -> None:
            for number in numbers:
                if workload.is_local:
                    await self._send_locally(random.choice(accounts), random.choice(accounts))
                else:
                    recipient = f"customer{number}@example.com"
                    await self._client.send(account, to=[recipient], subject="Shipped", text=TEXT)

        pids = self.server.pids()
        groups = (pids, self.server.node_pids(), pids[-1:])
        entries = await self._count_log_entries(accounts)
        connections = self._relay.connections
        expected = self._relay.messages + (0 if workload.is_local else workload.mails)
        before_s = [cpu_s(each) for each in groups]
        start_s = time.monotonic()
        await asyncio.gather(*(call(accounts[n % len(accounts)]) for n in range(workload.callers)))
        if workload.is_local:
            await self._wait_for_local_queue()
        else:
            await self._wait_for_queue(accounts, expected)
        took_s = time.monotonic() - start_s
        total_s, nodes_s, gateway_s = (
            cpu_s(each) - old_s for each, old_s in zip(groups, before_s, strict=True)
        )
        deferred = await wait_for_deferred_work(self.server, idle=self.idle)
        if not deferred.finished:
            raise TimeoutError(f"{self.server.title}: the deferred work has not finished")
        if self._relay.messages != expected:
            raise RuntimeError(f"{self.server.title}: the relay has received duplicates")
        if workload.is_local:
            await self._verify_local_mail(accounts)
        costs_s = (total_s, nodes_s, gateway_s, total_s + deferred.cpu_s)
        total_ms, nodes_ms, gateway_ms, completed_ms = (1000 * s / workload.mails for s in costs_s)
        return RoundResult(
            workload.mails / took_s,
            total_ms,
            nodes_ms,
            gateway_ms,
            completed_ms,
            (await self._count_log_entries(accounts) - entries) / workload.mails,
            (self._relay.connections - connections) / workload.mails,
        )

    async def _send_locally(self, sender: str, recipient: str) -> None:
        self._local_mails += 1
        raw = self._messages.build(recipient, self._local_mails, sender, self._local_mails)
        await self._client.send(sender, raw)

    async def _wait_for_local_queue(self) -> None:
        async with asyncio.timeout(DRAIN_DEADLINE_S):
            for shard in await list_shards(self._admin):
                while await self._has_local_entries(shard):  # noqa: ASYNC110
                    await asyncio.sleep(LOCAL_POLL_S)

    async def _has_local_entries(self, shard: int) -> bool:
        listing = self._admin.list_due_documents(
            shard,
            [PREFIX + LOCAL_SUBMIT_KIND],
            due_by_time_ms=now_ms() + HOUR_MS,  # A claimed entry is due in the future.
            page_size=1,
            consistency=Consistency.LEASE,
        )
        async with aclosing(listing):
            return await anext(listing, None) is not None

    async def _verify_local_mail(self, accounts: Sequence[str]) -> None:
        """Raise RuntimeError unless each mail has a Sent copy and a delivered copy."""
        stored = 0
        for account in accounts:
            found = await self._admin.get_account(account, consistency=Consistency.LEASE)
            stored += found.usage.messages
        require_count(self.server.title, stored, 2 * self._local_mails)

    async def _wait_for_queue(self, accounts: Sequence[str], messages: int) -> None:
        async with asyncio.timeout(DRAIN_DEADLINE_S):
            while self._relay.messages < messages:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            for account in accounts:
                while [_ async for _ in self._client.list_documents(account, PREFIX)]:  # noqa: ASYNC110
                    await asyncio.sleep(0.005)

    async def _count_log_entries(self, accounts: Sequence[str]) -> int:
        indexes = {}
        for account in accounts:
            page = await self._client.list_messages(
                account, page_size=1, consistency=Consistency.LINEARIZABLE
            )
            indexes[page.served.shard] = page.served.index
        return sum(indexes.values())


Samples = Mapping[tuple[SendingLoad, SendingSite], Sequence[RoundResult]]


def _list_accounts(workload: SendingLoad) -> list[str]:
    # A gateway delivers the mail of this domain itself, although it has a relay.
    domain = LOAD_TEST_DOMAIN if workload.is_local else "example.org"
    return [f"sender{number}@{domain}" for number in range(workload.accounts)]


async def _measure(
    directory: Path, sites: Sequence[SendingSite], workloads: Sequence[SendingLoad], rounds: int
) -> Samples:
    samples = defaultdict(list)
    async with AsyncExitStack() as stack:
        for site in sites:
            await site.start(stack, directory)
            await site.run_round(WORKLOADS["accounts"]._replace(mails=96))  # This fills the caches.
            site.idle = await measure_idle_cost(site.server)
        for workload in workloads:
            if workload.is_local:
                for site in sites:
                    await site.prepare_local_accounts(workload)
            for number in range(rounds):
                for site in order_for_round(sites, number):
                    samples[workload, site].append(await site.run_round(workload))
    return samples


def _format_tables(samples: Samples, sites: Sequence[SendingSite]) -> list[str]:
    columns = ["workload", "server", "mails/s", "CPU per mail, ms", "nodes", "gateway"]
    columns += ["including deferred work", "log entries", "connections"]
    medians = (
        [load.title, site.server.title, *(f"{median(x):.2f}" for x in zip(*results, strict=True))]
        for (load, site), results in samples.items()
    )
    lines = list(figures.table(columns, medians))
    if len(sites) == 1:
        return lines
    ratios = []
    for workload in dict.fromkeys(each for each, _ in samples):
        row = [workload.title]
        for name in ("rate", "cpu_ms", "completed_cpu_ms"):
            own, other = ([getattr(x, name) for x in samples[workload, site]] for site in sites)
            row.append(format_ratio(divide(own, other)))
        ratios.append(row)
    title = f"divided by {sites[1].server.title}"
    columns = [title, "rate", "CPU per mail", "including deferred work"]
    return [*lines, "", *figures.table(columns, ratios)]


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench send", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="only check that the benchmark works")
    parser.add_argument("--against", type=Path, help="another mailraft checkout to compare with")
    parser.add_argument("--only", choices=WORKLOADS, action="append", help="run this workload")
    parser.add_argument(
        "--rounds", type=parse_rounds, help="only an even number balances the order"
    )
    parsed = parser.parse_args(arguments)
    workloads = [WORKLOADS[name] for name in dict.fromkeys(parsed.only or WORKLOADS)]
    rounds = parsed.rounds or ROUNDS
    if parsed.quick:
        workloads = [each._replace(mails=each.mails // 10) for each in workloads]
        rounds = 2
    sites = [SendingSite(None)]
    if parsed.against:
        sites.append(SendingSite(parsed.against))
    with tempfile.TemporaryDirectory(prefix="mailraft-send-") as directory:
        samples = asyncio.run(_measure(Path(directory), sites, workloads, rounds))
    print(figures.format_provenance("make bench NAME=send"), f"Rounds: {rounds}.", "", sep="\n")
    print(*_format_tables(samples, sites), sep="\n")
    return 0
