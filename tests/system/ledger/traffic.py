"""Delivers mail through the Python client, and records each attempt in a ledger."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from typing import Self

from tests.system.ledger.attempts import Attempt, Ledger, Outcome
from tests.system.ledger.final_state import read_final_state
from tests.system.ledger.validation import assert_no_violations, check_ledger

from mailraft.client import AsyncClient, Receipt
from mailraft.client.ids import request_ids
from mailraft.wire import errors, tokens

SENDERS = 4
# After this timeout, a sender retries with the same request ID, as an SMTP queue would.
RETRY_TIMEOUT_S = 5.0
PROGRESS_TIMEOUT_S = 120.0
# After any other error, one of the client's own earlier tries may have stored the message.
_PERMANENT_ERRORS = (errors.NotFoundError, errors.InvalidArgumentError)


@contextmanager
def record_outcome(attempt: Attempt) -> Iterator[None]:
    """Acknowledge the attempt if the block succeeds. An error of the block is raised again."""
    try:
        yield
    except _PERMANENT_ERRORS:
        attempt.outcome = Outcome.BOUNCED
        raise
    attempt.acknowledge()


def expect_receipt(attempt: Attempt, receipt: Receipt) -> None:
    """Require the stored message to have the ID, the UID and the MODSEQ of its receipt."""
    [result] = receipt.recipients
    attempt.expected["message_id"] = result.message_id
    attempt.expected["uid"] = result.memberships[0].uid
    attempt.expected["modseq"] = tokens.decode_state(result.state).modseq


async def deliver_until_acknowledged(client: AsyncClient, raw: bytes, account: str) -> Receipt:
    """Deliver a message, and retry after every error."""
    request_id = request_ids.next()
    reported = ""
    while True:
        try:
            return await client.deliver(
                raw, [account], request_id=request_id, deadline_s=RETRY_TIMEOUT_S
            )
        except errors.MailraftError as error:
            # A test that ends without progress must show why.
            if repr(error) != reported:
                reported = repr(error)
                print(f"{time.ctime()} the delivery to {account} is retried: {reported}")


@dataclass(frozen=True, slots=True)
class Sender:
    """A client, and the call with which it delivers one message to one account."""

    connect: Callable[[], AsyncClient]
    deliver: Callable[[AsyncClient, bytes, str], Awaitable[Receipt | None]]
    is_relayed: bool = False


def create_retrying_senders(connect: Callable[[], AsyncClient]) -> list[Sender]:
    """Return senders that never give up, for runs in which the cluster is down for a while."""
    return [Sender(connect, deliver_until_acknowledged)] * SENDERS


class DeliveryLoad:
    """An async context manager that delivers continuously. It may be entered repeatedly."""

    def __init__(
        self,
        senders: Sequence[Sender],
        accounts: Sequence[str],
        *,
        pause_s: float = 0.05,
        keeps_uids: bool = True,
    ) -> None:
        """Create the load. Clear `keeps_uids` if a restore will give messages new UIDs."""
        self.ledger = Ledger()
        self.failures: list[str] = []
        self.durations_s: list[float] = []
        self._senders = senders
        self._accounts = accounts
        self._pause_s = pause_s
        self._keeps_uids = keeps_uids
        self._rng = Random(11)
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False

    async def __aenter__(self) -> Self:
        self._is_stopping = False
        self._tasks = [asyncio.create_task(self._send(each)) for each in self._senders]
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    async def stop(self) -> None:
        """Stop after the calls in flight, which the end of the block would cancel."""
        self._is_stopping = True
        await asyncio.gather(*self._tasks)

    @property
    def acknowledged(self) -> int:
        return self.ledger.count(Outcome.ACKNOWLEDGED)

    async def wait_for_more(self, count: int) -> None:
        """Wait until `count` more deliveries have been acknowledged."""
        wanted = self.acknowledged + count
        async with asyncio.timeout(PROGRESS_TIMEOUT_S):
            while self.acknowledged < wanted:  # noqa: ASYNC110  # no event
                await asyncio.sleep(0.05)

    async def verify(self, client: AsyncClient, *, loss_window_ms: range = range(0)) -> None:
        """Assert that the ledger holds. Mail acknowledged within `loss_window_ms` may be lost."""
        violations = check_ledger(self.ledger, await read_final_state(client, self._accounts))
        lost = sum(each.lost is not None for each in violations)
        print(f"\nacknowledged={self.acknowledged} lost={lost} failed={len(self.failures)}")
        assert_no_violations(
            [e for e in violations if not (e.lost and e.lost.acknowledged_ms in loss_window_ms)]
        )

    async def _send(self, sender: Sender) -> None:
        async with sender.connect() as client:
            while not self._is_stopping:
                started_s = time.monotonic()
                try:
                    await self._deliver(sender, client)
                except errors.MailraftError as error:
                    self.failures.append(f"{time.ctime()} {sender}: {error!r}")
                self.durations_s.append(time.monotonic() - started_s)
                await asyncio.sleep(self._pause_s)

    async def _deliver(self, sender: Sender, client: AsyncClient) -> None:
        account = self._rng.choice(self._accounts)
        body = self._rng.randbytes(400).hex().encode()
        raw = b"Subject: %d\r\n\r\n%s\r\n" % (len(self.ledger.attempts), body)
        attempt = self.ledger.begin(account, raw, is_relayed=sender.is_relayed)
        with record_outcome(attempt):
            receipt = await sender.deliver(client, raw, account)
        if receipt is not None and self._keeps_uids:
            expect_receipt(attempt, receipt)
