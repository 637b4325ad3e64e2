"""A random sequential workload on an account that records the expected contents per step."""

from __future__ import annotations

import asyncio
import hashlib
import random
import time
from collections import Counter
from dataclasses import dataclass, field

from mailraft.client import AsyncClient
from mailraft.client.options import Consistency

INBOX = "INBOX"
KEYWORDS = ("$seen", "$flagged", "mine", "todo")
# A multiset with (mailbox, sha256, keywords) per message and (name, "", ()) per mailbox.
AccountContents = Counter[tuple[str, str, tuple[str, ...]]]


@dataclass(frozen=True, slots=True)
class RecordedStep:
    """One operation: when it was sent and acknowledged, and the account's contents afterwards."""

    start_ms: int
    acked_ms: int
    contents: AccountContents


@dataclass(slots=True)
class _RecordedMessage:
    sha256: str
    mailbox: str
    keywords: tuple[str, ...] = ()


@dataclass(slots=True)
class RecordedAccount:
    """An account with a recorded history of operations. Nothing else may modify the account."""

    client: AsyncClient
    account: str
    rng: random.Random
    steps: list[RecordedStep] = field(default_factory=list)
    _messages: dict[str, _RecordedMessage] = field(default_factory=dict)
    _mailboxes: dict[str, str] = field(default_factory=dict)  # mailbox IDs by name
    _count: int = 0

    async def create(self) -> None:
        """Create the account and record its INBOX."""
        start_ms = now_ms()
        await self.client.create_account(self.account)
        self._mailboxes[INBOX] = (await self.client.get_mailbox(self.account, INBOX)).id
        self._record_step(start_ms)

    async def run(self, pause_s: float) -> None:
        """Perform random operations one after another until cancelled."""
        while True:
            start_ms = now_ms()
            await self._step()
            self._record_step(start_ms)
            await asyncio.sleep(self.rng.uniform(0, 2 * pause_s))

    def get_contents_at(self, time_ms: int) -> list[AccountContents]:
        """Return the contents that the account may have had at `time_ms`.

        These are the results of the last acknowledged operation and of any operation in flight.
        """
        known = [step for step in self.steps if step.acked_ms <= time_ms]
        in_flight = [step for step in self.steps if step.start_ms <= time_ms < step.acked_ms]
        return [step.contents for step in (known[-1:] + in_flight)]

    def since(self, time_ms: int) -> list[AccountContents]:
        """Return the account's contents at `time_ms` and after every later operation."""
        later = [step.contents for step in self.steps if step.acked_ms > time_ms]
        return [*self.get_contents_at(time_ms)[:1], *later]

    def _record_step(self, start_ms: int) -> None:
        contents: AccountContents = Counter((name, "", ()) for name in self._mailboxes)
        contents.update(
            (mail.mailbox, mail.sha256, mail.keywords) for mail in self._messages.values()
        )
        self.steps.append(RecordedStep(start_ms, now_ms(), contents))

    async def _step(self) -> None:
        kind = self.rng.random()
        if kind < 0.6 or not self._messages:
            await self._deliver()
            return
        message = self.rng.choice(list(self._messages))
        mail = self._messages[message]
        if kind < 0.75:
            count = self.rng.randrange(len(KEYWORDS))
            words = tuple(sorted(self.rng.sample(KEYWORDS, count)))
            await self.client.modify_keywords(self.account, [message], replace=words)
            mail.keywords = words
        elif kind < 0.9:
            await self._move(message, mail)
        elif kind < 0.97 or len(self._mailboxes) > 8:
            await self.client.expunge_messages(self.account, [message])
            del self._messages[message]
        else:
            name = f"box-{len(self._mailboxes)}"
            self._mailboxes[name] = (await self.client.create_mailbox(self.account, name)).id

    async def _deliver(self) -> None:
        self._count += 1
        head = b"Subject: %d of %s\r\n\r\n" % (self._count, self.account.encode())
        raw = head + self.rng.randbytes(self.rng.randrange(3_000))
        receipt = await self.client.deliver(raw, to=[self.account])
        message = receipt.recipients[0].message_id
        self._messages[message] = _RecordedMessage(hashlib.sha256(raw).hexdigest(), INBOX)

    async def _move(self, message: str, mail: _RecordedMessage) -> None:
        to = self.rng.choice(list(self._mailboxes))
        source = self._mailboxes[mail.mailbox]
        if to != mail.mailbox:
            await self.client.move_messages(
                self.account, [message], self._mailboxes[to], source=source
            )
            mail.mailbox = to


async def read_contents(client: AsyncClient, account: str) -> AccountContents:
    """Read an account's current contents, fetching and hashing every message body."""
    contents: AccountContents = Counter()
    for mailbox in await client.list_mailboxes(account, consistency=Consistency.LINEARIZABLE):
        contents[mailbox.name, "", ()] += 1
        async for each in client.iter_messages(account, mailbox.id, page_size=1000):
            raw = await client.fetch_body(account, each.id)
            contents[mailbox.name, hashlib.sha256(raw).hexdigest(), tuple(each.keywords)] += 1
    return contents


def now_ms() -> int:
    """Return the wall-clock time, which is also used to timestamp commands."""
    return time.time_ns() // 1_000_000
