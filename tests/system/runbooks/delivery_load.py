"""A delivery workload that runs while a runbook is rehearsed, and a tally of its messages."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from mailraft.client import AsyncClient, Consistency
from mailraft.client.ids import request_ids
from mailraft.wire import errors
from recorded_account import now_ms

SENDERS, PAUSE_S = 4, 0.05
# After this timeout, a sender retries with the same request ID, as an SMTP queue would.
ATTEMPT_TIMEOUT_S = 5.0


@dataclass(slots=True)
class SentMessage:
    """A message that the workload sent to an account."""

    account: str
    raw: bytes
    acked_ms: int = 0  # It is 0 until the delivery is acknowledged.


@dataclass(slots=True)
class DeliveryTally:
    """The result of comparing the sent messages with the stored ones."""

    acknowledged: int = 0
    lost: list[SentMessage] = field(default_factory=list)
    doubled: int = 0
    altered: int = 0  # These have different bytes or were never sent.
    unknown: int = 0  # These are stored, but were still unacknowledged when the workload ended.

    def __str__(self) -> str:
        return (
            f"acknowledged={self.acknowledged} lost={len(self.lost)} doubled={self.doubled} "
            f"altered={self.altered} unknown={self.unknown}"
        )


class DeliveryLoad:
    """An async context manager that delivers messages continuously and can be paused."""

    def __init__(
        self, client: Callable[[], AsyncClient], accounts: Sequence[str], seed: int = 11
    ) -> None:
        self._client, self._accounts = client, accounts
        self._rng = random.Random(seed)
        self.messages: list[SentMessage] = []
        self._running: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> DeliveryLoad:
        self.resume()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.pause()

    def resume(self) -> None:
        self._running = [asyncio.create_task(self._send()) for _ in range(SENDERS)]

    async def pause(self) -> None:
        for each in self._running:
            each.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        self._running = []

    @property
    def acknowledged(self) -> int:
        return sum(each.acked_ms > 0 for each in self.messages)

    async def wait_for_more(self, count: int) -> None:
        """Wait until `count` more deliveries have been acknowledged."""
        wanted = self.acknowledged + count
        async with asyncio.timeout(120):
            while self.acknowledged < wanted:  # noqa: ASYNC110  # no event
                await asyncio.sleep(0.05)

    async def _send(self) -> None:
        async with self._client() as client:
            while True:
                account = self._rng.choice(self._accounts)
                body = self._rng.randbytes(400).hex().encode()
                mail = SentMessage(
                    account, b"Subject: %d\r\n\r\n%s\r\n" % (len(self.messages), body)
                )
                self.messages.append(mail)
                request_id = request_ids.next()
                while not mail.acked_ms:
                    with suppress(errors.MailraftError):
                        await client.deliver(
                            mail.raw, [account], request_id=request_id, deadline_s=ATTEMPT_TIMEOUT_S
                        )
                        mail.acked_ms = now_ms()
                await asyncio.sleep(PAUSE_S)


async def tally_messages(
    client: AsyncClient, messages: Sequence[SentMessage], excluded: Collection[bytes] = ()
) -> DeliveryTally:
    """Compare the sent messages with the stored ones by content, ignoring those in `but`."""
    tally = DeliveryTally(acknowledged=sum(each.acked_ms > 0 for each in messages))
    for account in sorted({each.account for each in messages}):
        stored: Counter[bytes] = Counter()
        async for message in client.iter_messages(account, consistency=Consistency.LINEARIZABLE):
            stored[await client.fetch_body(account, message.id)] += 1
        for each in excluded:
            stored.pop(each, None)
        for mail in messages:
            if mail.account != account:
                continue
            copies = stored.pop(mail.raw, 0)
            tally.doubled += max(0, copies - 1)
            if mail.acked_ms and not copies:
                tally.lost.append(mail)
            tally.unknown += bool(copies and not mail.acked_ms)
        tally.altered += stored.total()
    return tally
