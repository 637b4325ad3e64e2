"""Delivers the demo's messages, records the acknowledgements, and kills a leader midway."""

from __future__ import annotations

import asyncio
import hashlib
import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from mailraft.client import AsyncClient, MailraftError
from mailraft.cluster.errors import CorpusError
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.migrate.corpus import Corpus, CorpusMessage
from mailraft.wire.limits import MESSAGE_MAX_BYTES

IN_FLIGHT_MAX = 64
# A small corpus uses less concurrency, so that the kill can still occur midway.
IN_FLIGHT_SHARE = 16
# This is long enough for several failed elections and a successful one.
DELIVER_DEADLINE_S = 60.0

# At these fractions of all acknowledgements a leader is chosen, killed and restarted.
CHOOSE_AT, KILL_AT, RESTART_AT = 0.3, 0.4, 0.7
# Acknowledgements that were in flight when the leader died may arrive this much later.
IN_FLIGHT_S = 0.25


@dataclass(frozen=True, slots=True)
class DeliveryPlan:
    """A corpus with its repeat count, its totals, and the messages that must be skipped."""

    corpus: Corpus
    repeats: int
    messages: int
    size_bytes: int
    skipped: tuple[str, ...]

    @classmethod
    def from_corpus(cls, corpus: Corpus, at_least: int) -> DeliveryPlan:
        """Build a plan for at least `at_least` deliveries, or raise CorpusError if there are
        none.
        """
        count = size_bytes = 0
        skipped = []
        for message in corpus:
            if is_deliverable(message):
                count += 1
                size_bytes += len(message.raw)
            else:
                skipped.append(f"{message.name} ({len(message.raw)} bytes)")
        if not count:
            raise CorpusError(f"there is no message in {corpus.path} that can be delivered")
        repeats = max(1, -(-at_least // count))
        return cls(corpus, repeats, count * repeats, size_bytes * repeats, tuple(skipped))

    def __iter__(self) -> Iterator[CorpusMessage]:
        for _ in range(self.repeats):
            yield from filter(is_deliverable, self.corpus)


def is_deliverable(message: CorpusMessage) -> bool:
    """Return whether a message is non-empty and within the size limit."""
    return 0 < len(message.raw) <= MESSAGE_MAX_BYTES


@dataclass(frozen=True, slots=True)
class SentMessage:
    """One delivery. A corpus message may be delivered several times."""

    name: str
    account: str
    size_bytes: int
    sha256: bytes


@dataclass(slots=True)
class DeliveryLog:
    """The record of all deliveries and their outcomes."""

    sent: int = 0
    size_bytes: int = 0
    acknowledged: int = 0
    # The acknowledged deliveries, by account and message ID.
    stored: defaultdict[str, dict[str, SentMessage]] = field(
        default_factory=lambda: defaultdict(dict)
    )
    unacknowledged: list[tuple[SentMessage, str]] = field(default_factory=list)
    # Deliveries that received the message ID of an earlier one, which means that one was lost.
    collided: list[SentMessage] = field(default_factory=list)
    # The acknowledgement times in ascending order and the highest log index, by shard.
    times_s: defaultdict[int, list[float]] = field(default_factory=lambda: defaultdict(list))
    last_index: Counter[int] = field(default_factory=Counter)
    start_s: float = 0.0
    end_s: float = 0.0
    _over_imap: dict[SentMessage, SentMessage] = field(default_factory=dict)

    def send(self, name: str, account: str, raw: bytes) -> SentMessage:
        """Record the start of a delivery."""
        self.sent += 1
        self.size_bytes += len(raw)
        converted = raw.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n").replace(b"\0", b"\x80")
        sent, over_imap = (
            SentMessage(name, account, len(each), hashlib.sha256(each).digest())
            for each in (raw, converted)
        )
        self._over_imap[sent] = over_imap
        return sent

    def convert_for_imap(self) -> DeliveryLog:
        """Return a copy with bare LF as CRLF and NUL as 0x80, as IMAP returns the messages."""
        stored = self.stored.copy()
        for account, by_id in self.stored.items():
            stored[account] = {each: self._over_imap[sent] for each, sent in by_id.items()}
        unacknowledged = [(self._over_imap[sent], reason) for sent, reason in self.unacknowledged]
        return replace(self, stored=stored, unacknowledged=unacknowledged)

    @property
    def completed(self) -> int:
        return self.acknowledged + len(self.unacknowledged)

    @property
    def per_second(self) -> float:
        return self.acknowledged / max(self.end_s - self.start_s, 1e-9)

    def busiest_shard(self) -> int:
        """Return the shard with the most acknowledgements so far."""
        return max(self.times_s, key=lambda shard: (len(self.times_s[shard]), shard))

    def longest_gap_s(self, shards: list[int], since_s: float) -> float | None:
        """Return the longest gap between acknowledgements on any of `shards` around `since_s`.

        Return None if none of the shards acknowledged a delivery afterwards.
        """
        gaps = []
        for shard in shards:
            times = self.times_s[shard]
            gaps += [
                after - before
                for before, after in zip([self.start_s, *times], times, strict=False)
                if after > since_s and before < since_s + IN_FLIGHT_S
            ]
        return max(gaps, default=None)


@dataclass(slots=True)
class LeaderKill:
    """The record of the injected fault, in which a shard leader is killed and later restarted."""

    node: int = 0
    shard: int = 0
    shards: list[int] = field(default_factory=list)
    at_s: float = 0.0
    acknowledged: int = 0  # The number of acknowledgements at the time of the kill.
    restarted: bool = False


class Deliveries:
    """Delivers the messages of a plan and kills a leader midway."""

    def __init__(
        self,
        plan: DeliveryPlan,
        accounts: list[str],
        cluster: LocalCluster,
        rng: random.Random,
        *,
        progress: Callable[[int], None],
        note: Callable[[str], None],
    ) -> None:
        self.plan, self.accounts, self.cluster, self.rng = plan, accounts, cluster, rng
        self.ledger, self.kill = DeliveryLog(), LeaderKill()
        self._progress, self._note = progress, note
        self._choosing: asyncio.Task[None] | None = None

    async def run(self, client: AsyncClient) -> None:
        """Deliver all messages, and return when all have completed and the node is restarted."""
        messages = iter(self.plan)
        workers = max(1, min(IN_FLIGHT_MAX, self.plan.messages // IN_FLIGHT_SHARE))
        self.ledger.start_s = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for _ in range(workers):
                group.create_task(self._run_worker(client, messages))
        self.ledger.end_s = time.monotonic()
        if self._choosing is not None:
            await self._choosing
        self._restart_node()

    async def _run_worker(self, client: AsyncClient, messages: Iterator[CorpusMessage]) -> None:
        for message in messages:
            account = self.rng.choice(self.accounts)
            sent = self.ledger.send(message.name, account, message.raw)
            try:
                receipt = await client.deliver(
                    message.raw, to=[account], deadline_s=DELIVER_DEADLINE_S
                )
            except MailraftError as error:
                self.ledger.unacknowledged.append((sent, f"{error.name or error.code}: {error}"))
            else:
                result = receipt.recipients[0]
                self._acknowledge(sent, result.message_id, result.served.shard, result.served.index)
            self._progress(self.ledger.completed)

    def _acknowledge(self, sent: SentMessage, message_id: str, shard: int, index: int) -> None:
        ledger = self.ledger
        ledger.acknowledged += 1
        if ledger.stored[sent.account].setdefault(message_id, sent) is not sent:
            ledger.collided.append(sent)
        ledger.times_s[shard].append(time.monotonic())
        ledger.last_index[shard] = max(ledger.last_index[shard], index)
        self._advance_fault(ledger.acknowledged / self.plan.messages)

    def _advance_fault(self, part: float) -> None:
        """Choose, kill or restart the leader once the fraction `part` has been acknowledged."""
        if part >= CHOOSE_AT and self._choosing is None:
            self._choosing = asyncio.create_task(self._choose())
        if part >= KILL_AT and self.kill.node and not self.kill.at_s:
            self._kill()
        if part >= RESTART_AT and self.kill.at_s:
            self._restart_node()

    async def _choose(self) -> None:
        while not self.kill.node:
            leaders = await self.cluster.leaders()
            shard = self.ledger.busiest_shard()
            if node := leaders.get(shard):
                self.kill.shard, self.kill.node = shard, node
                self.kill.shards = [each for each, leader in leaders.items() if leader == node]

    def _kill(self) -> None:
        self.cluster.kill_soon(self.kill.node)
        self.kill.at_s = time.monotonic()
        self.kill.acknowledged = self.ledger.acknowledged
        self._note(
            f"killed n{self.kill.node} (SIGKILL), leader of shard {self.kill.shard}"
            f" and {len(self.kill.shards) - 1} more,"
            f" after {self.kill.acknowledged / self.plan.messages:.0%} of the acknowledgements"
        )

    def _restart_node(self) -> None:
        if self.kill.at_s and not self.kill.restarted:
            self.kill.restarted = True
            self.cluster.kill(self.kill.node)  # The process is already dead, and this reaps it.
            self.cluster.start(self.kill.node)
            part = self.ledger.acknowledged / self.plan.messages
            self._note(f"started n{self.kill.node} again at {part:.0%}")
