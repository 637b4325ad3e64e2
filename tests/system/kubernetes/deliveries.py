"""Delivers mail at a steady rate on each path that a service can take, and audits the result."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from tests.system.kubernetes.network import DOMAIN

from mailraft.client import AsyncClient, Consistency
from mailraft.v1 import address_delivery_pb2
from mailraft.wire.errors import MailraftError, UnavailableError

ROUTER = f"mailraft-router.{DOMAIN}:7400"
ACCOUNTS = [f"user{number}" for number in range(12)]
PAUSE_S = 0.5


class Deliveries:
    """Three senders, which have only the default deadlines and retries of the Python client."""

    def __init__(self, certs: Path) -> None:
        self.acknowledged: set[tuple[str, bytes]] = set()
        self.failures: list[str] = []
        self._certs = certs
        self._numbers = itertools.count()

    async def create_accounts(self) -> None:
        """Create the accounts that receive the mail."""
        async with AsyncClient(ROUTER, certs=self._certs, direct=False) as client:
            for account in ACCOUNTS:
                await client.create_account(account)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Deliver through the routers, to the nodes, and to addresses during the block."""
        stop = asyncio.Event()
        self._durations_s: list[float] = []
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send(_deliver_to_account, stop, direct=False))
            group.create_task(self._send(_deliver_to_account, stop, direct=True))
            group.create_task(self._send(_deliver_to_address, stop, direct=False))
            yield
            stop.set()

    async def measure(self, label: str, step) -> None:
        """Await one step of a scenario, and print the counts of the calls during it."""
        started = time.monotonic()
        acknowledged = len(self.acknowledged)
        failed = len(self.failures)
        self._durations_s.clear()
        await step
        print(
            f"{label:<26} {time.monotonic() - started:4.0f} s"
            f"  acknowledged={len(self.acknowledged) - acknowledged}"
            f"  failed={len(self.failures) - failed}"
            f"  slowest={max(self._durations_s, default=0):.1f} s",
            *self.failures[failed:],
            sep="\n",
            flush=True,
        )
        assert len(self.acknowledged) > acknowledged

    async def audit(self) -> None:
        """Assert that no call has failed, and each acknowledged body is stored exactly once."""
        stored = Counter()
        reads = {"consistency": Consistency.LINEARIZABLE}
        async with AsyncClient(ROUTER, certs=self._certs, reads=reads) as client:
            for account in ACCOUNTS:
                async for message in client.iter_messages(account):
                    body = await client.fetch_body(account, message.id)
                    # A gateway prepends trace fields.
                    stored[account, body[body.index(b"Subject:") :]] += 1
        lost = self.acknowledged - stored.keys()
        duplicates = stored.total() - len(stored)
        print(
            f"total: acknowledged={len(self.acknowledged)} lost={len(lost)} "
            f"duplicates={duplicates} failed={len(self.failures)}"
        )
        assert (lost, duplicates, self.failures) == (set(), 0, [])

    async def _send(self, deliver: Callable, stop: asyncio.Event, *, direct: bool) -> None:
        async with AsyncClient(ROUTER, certs=self._certs, direct=direct) as client:
            while not stop.is_set():
                number = next(self._numbers)
                account = ACCOUNTS[number % len(ACCOUNTS)]
                raw = f"Subject: {number}\r\n\r\n".encode() + b"Line of text\r\n" * 100
                started = time.monotonic()
                try:
                    await deliver(client, raw, account)
                except MailraftError as error:
                    self.failures.append(f"{time.ctime()} {deliver.__name__} {direct=}: {error!r}")
                else:
                    self.acknowledged.add((account, raw))
                self._durations_s.append(time.monotonic() - started)
                await asyncio.sleep(PAUSE_S)


async def _deliver_to_account(client: AsyncClient, raw: bytes, account: str) -> None:
    await client.deliver(raw, to=[account])


async def _deliver_to_address(client: AsyncClient, raw: bytes, account: str) -> None:
    [result] = await client.deliver_to_addresses(raw, f"{account}@example.org")
    if result.status != address_delivery_pb2.ADDRESS_STATUS_DELIVERED:
        raise UnavailableError(f"{result.status_code} {result.detail}")
