"""Delivers mail at a steady rate on each path that a service can take, and audits the result."""

import time
from functools import partial
from pathlib import Path

from tests.system.kubernetes.kubelets import DOMAIN
from tests.system.ledger.traffic import DeliveryLoad, Sender

from mailraft.client import AsyncClient, Receipt
from mailraft.v1 import address_delivery_pb2
from mailraft.wire.errors import UnavailableError

ROUTER = f"mailraft-router.{DOMAIN}:7400"
ACCOUNTS = [f"user{number}" for number in range(12)]
PAUSE_S = 0.5


class Deliveries(DeliveryLoad):
    """Three senders, which have only the default deadlines and retries of the Python client."""

    def __init__(self, certs: Path) -> None:
        self._connect = partial(AsyncClient, ROUTER, certs=certs)
        routed = partial(self._connect, direct=False)
        direct = partial(self._connect, direct=True)
        senders = [
            Sender(routed, _deliver_to_account),
            Sender(direct, _deliver_to_account),
            Sender(routed, _deliver_to_address, is_relayed=True),
        ]
        super().__init__(senders, ACCOUNTS, pause_s=PAUSE_S)

    async def create_accounts(self) -> None:
        """Create the accounts that receive the mail."""
        async with self._connect(direct=False) as client:
            for account in ACCOUNTS:
                await client.create_account(account)

    async def measure(self, label: str, step) -> None:
        """Await one step of a scenario, and print the counts of the calls during it."""
        started = time.monotonic()
        acknowledged = self.acknowledged
        failed = len(self.failures)
        self.durations_s.clear()
        await step
        print(
            f"{label:<26} {time.monotonic() - started:4.0f} s"
            f"  acknowledged={self.acknowledged - acknowledged}"
            f"  failed={len(self.failures) - failed}"
            f"  slowest={max(self.durations_s, default=0):.1f} s",
            *self.failures[failed:],
            sep="\n",
            flush=True,
        )
        assert self.acknowledged > acknowledged

    async def audit(self, *, may_have_failed: bool = False) -> None:
        """Assert that each acknowledged body is stored exactly once, and no call has failed."""
        async with self._connect() as client:
            await self.verify(client)
        assert may_have_failed or not self.failures


async def _deliver_to_account(client: AsyncClient, raw: bytes, account: str) -> Receipt:
    return await client.deliver(raw, to=[account])


async def _deliver_to_address(client: AsyncClient, raw: bytes, account: str) -> None:
    [result] = await client.deliver_to_addresses(raw, f"{account}@example.org")
    if result.status != address_delivery_pb2.ADDRESS_STATUS_DELIVERED:
        raise UnavailableError(f"{result.status_code} {result.detail}")
