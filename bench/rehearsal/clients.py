"""The rehearsal's clients, which generate a steady load and verify all data at the end.

Calls are scheduled at fixed times, and latency is measured from the scheduled time. This avoids
coordinated omission, in which blocked clients hide an outage.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from random import Random
from types import TracebackType
from typing import Self

from tests.system.faults.checker import FinalMessage, ViolationKind, check
from tests.system.faults.history import History, Operation, OperationKind, OperationOutcome

from mailraft.client import AsyncClient, Consistency, MailraftError
from mailraft.client.options import MessageOrder
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.wire import errors, tokens

ACCOUNTS = 16
WORKERS = 32  # Two per account, so that each worker sees another's writes.
# Whether each client connects directly. The others must survive a restart of the router.
DIRECT = (True, True, False)
PERIOD_S = 0.6  # Per worker. The total of 53 calls per second is far below capacity.
CALL_DEADLINE_S = 10.0
REACH_DEADLINE_S = 60.0
FINAL_DEADLINE_S = 60.0
FINAL_CONCURRENCY = 16
PAGE, FINAL_PAGE = 8, 500
BODY_BYTES, LARGE_BODY_BYTES, LARGE_EVERY = 1_024, 16_384, 8
KEYWORD = "$rehearsed"
# Delivery n has the internal date EPOCH + n milliseconds, which identifies its message.
EPOCH = datetime(2001, 1, 1, tzinfo=UTC)
EPOCH_MS = int(EPOCH.timestamp() * 1000)


@dataclass(frozen=True, slots=True)
class CallRecord:
    """One recorded client call. `error` is empty unless it failed after all retries."""

    kind: str
    account: str
    direct: bool
    due_s: float
    end_s: float
    error: str

    @property
    def took_s(self) -> float:
        return self.end_s - self.due_s

    def __str__(self) -> str:
        route = "direct" if self.direct else "through the router"
        due = datetime.now(UTC) - timedelta(seconds=time.monotonic() - self.due_s)
        description = f"{self.kind} of {self.account}, {route}, due {due:%H:%M:%S.%f} UTC"
        return f"{description}, {self.took_s:.2f} s{': ' if self.error else ''}{self.error}"


@dataclass(slots=True)
class VerificationResult:
    """The result of comparing the acknowledged writes with the final state."""

    messages: int = 0
    lost: int = 0
    duplicated: int = 0
    wrong: list[str] = field(default_factory=list)


class LoadClients:
    """An async context manager that generates the rehearsal's load and records every call."""

    def __init__(self, cluster: LocalCluster, *, seed: int) -> None:
        self.calls: list[CallRecord] = []
        self._history = History()
        self._cluster, self._seed = cluster, seed
        self._accounts = [f"account-{number}" for number in range(ACCOUNTS)]
        self._shard_of: dict[str, int] = {}
        self._bytes: Counter[int] = Counter()  # by shard
        self._clients: list[AsyncClient] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False
        self._due_s = [0.0] * WORKERS  # The scheduled time of each worker's current or next call.
        # Each worker's deliveries. Only that worker changes the keyword of these messages.
        self._delivered: list[list[Operation]] = [[] for _ in range(WORKERS)]
        # The keyword state by account and message. None means that the outcome is unknown.
        self._flagged: dict[tuple[str, str], bool | None] = {}

    async def __aenter__(self) -> Self:
        self._clients = [
            AsyncClient(
                self._cluster.router_address,
                certs=self._cluster.certs_folder,
                insecure=self._cluster.certs_folder is None,
                deadline_s=CALL_DEADLINE_S,
                direct=direct,
            )
            for direct in DIRECT
        ]
        for account in self._accounts:
            await self._clients[0].create_account(account)
            self._shard_of[account] = (await self._clients[0].locate(account)).shard.id
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for client in self._clients:
            await client.close()

    async def fill(self, messages: int) -> None:
        """Deliver `messages` messages per worker at full speed, so that there is data to move."""

        async def one(worker: int) -> None:
            for _ in range(messages):
                await self._deliver(worker)

        await asyncio.gather(*map(one, range(WORKERS)))

    def start(self) -> None:
        """Begin the steady load."""
        self._tasks = [
            asyncio.create_task(self._run_worker(number), name=f"worker {number}")
            for number in range(WORKERS)
        ]

    def bytes_in(self, shard: int) -> int:
        """Return the uncompressed bytes that have been delivered to a shard."""
        return self._bytes[shard]

    async def wait_for_calls(self, due_s: float) -> None:
        """Wait for all calls scheduled up to `due_s`, and raise any unexpected worker error."""
        async with asyncio.timeout(REACH_DEADLINE_S):
            while min(self._due_s) <= due_s:
                for task in self._tasks:
                    if task.done():
                        task.result()
                await asyncio.sleep(0.1)

    async def stop(self) -> None:
        """Stop the load, and wait for the calls in flight."""
        self._stopping = True
        await asyncio.gather(*self._tasks)

    async def verify(self) -> VerificationResult:
        """Read all messages, bodies and keywords linearizably, and compare them with the
        history.
        """
        verification, final = VerificationResult(), dict[str, list[FinalMessage]]()
        for account in self._accounts:
            final[account] = []
            async for message in self._clients[0].iter_messages(
                account,
                page_size=FINAL_PAGE,
                consistency=Consistency.LINEARIZABLE,
                deadline_s=FINAL_DEADLINE_S,
            ):
                number = message.internal_time_ms - EPOCH_MS
                identity = message.memberships[0].uid, message.created_modseq, message.id
                final[account].append(FinalMessage(number, *identity))
                flagged = self._flagged.get((account, message.id), False)
                if flagged is not None and flagged != (KEYWORD in message.keywords):
                    verification.wrong.append(
                        f"{message.id} of {account}: expected {KEYWORD} = {flagged}"
                    )
        verification.messages = sum(map(len, final.values()))
        for violation in check(self._history, final):
            verification.lost += violation.kind is ViolationKind.LOST
            verification.duplicated += violation.kind is ViolationKind.DOUBLED
            verification.wrong.append(f"{violation.kind.value}: {violation.text}")
        verification.wrong += await self._wrong_bodies()
        return verification

    async def _wrong_bodies(self) -> list[str]:
        delivered = iter([each for many in self._delivered for each in many])
        wrong: list[str] = []

        async def compare(operations: Iterable[Operation]) -> None:
            for each in operations:  # All tasks share one iterator.
                body = await self._clients[0].fetch_body(
                    each.account,
                    each.message_id,
                    consistency=Consistency.LINEARIZABLE,
                    deadline_s=FINAL_DEADLINE_S,
                )
                if body != build_message(each.number):
                    wrong.append(f"{each.message_id} of {each.account} has different content")

        await asyncio.gather(*(compare(delivered) for _ in range(FINAL_CONCURRENCY)))
        return wrong

    async def _run_worker(self, worker: int) -> None:
        """Run one worker.

        Every second call is a delivery, so that write outages are always seen.
        """
        rng = Random(self._seed * 1_000 + worker)
        due_s = time.monotonic() + rng.random() * PERIOD_S
        for iteration in itertools.count():
            self._due_s[worker] = due_s
            await asyncio.sleep(max(0.0, due_s - time.monotonic()))
            if self._stopping:
                return
            kind = rng.choice(("list", "list", "fetch", "flag")) if iteration % 2 else "deliver"
            error = ""
            try:
                await self._call(worker, kind, rng)
            except MailraftError as failed:
                error = repr(failed)
            account, direct = self._accounts[worker % ACCOUNTS], DIRECT[worker % len(DIRECT)]
            self.calls.append(CallRecord(kind, account, direct, due_s, time.monotonic(), error))
            due_s += PERIOD_S

    async def _call(self, worker: int, kind: str, rng: Random) -> None:
        match kind:
            case "deliver":
                await self._deliver(worker)
            case "list":
                await self._list(worker, linearizable=rng.random() < 0.5)
            case "fetch":
                await self._fetch(worker, rng)
            case _:
                await self._flag(worker, rng)

    def _begin(self, worker: int, kind: OperationKind, *, linearizable: bool = False) -> Operation:
        account, session = self._accounts[worker % ACCOUNTS], worker % len(DIRECT)
        return self._history.begin(kind, account, session, level=_level(linearizable))

    async def _deliver(self, worker: int) -> None:
        operation = self._begin(worker, OperationKind.DELIVER)
        received = EPOCH + timedelta(milliseconds=operation.number)
        raw = build_message(operation.number)
        receipt = await self._clients[operation.session].deliver(
            raw, to=[operation.account], internal_time=received
        )
        self._bytes[self._shard_of[operation.account]] += len(raw)
        result = receipt.recipients[0]
        _record_state(operation, result.state)
        operation.uid, operation.message_id = result.memberships[0].uid, result.message_id
        self._delivered[worker].append(operation)

    async def _list(self, worker: int, *, linearizable: bool) -> None:
        operation = self._begin(worker, OperationKind.LIST, linearizable=linearizable)
        page = await self._clients[operation.session].list_messages(
            operation.account,
            order=MessageOrder.UID_DESC,
            page_size=PAGE,
            consistency=_level(linearizable),
        )
        operation.newest_uids = [message.memberships[0].uid for message in page.messages]
        operation.total = page.total_messages
        _record_state(operation, page.state)

    async def _fetch(self, worker: int, rng: Random) -> None:
        """Fetch one of the worker's acknowledged messages, choosing the newest half of the time."""
        delivered, linearizable = self._delivered[worker], rng.random() < 0.5
        wanted = delivered[-1] if rng.random() < 0.5 else rng.choice(delivered)
        operation = self._begin(worker, OperationKind.FETCH, linearizable=linearizable)
        try:
            body = await self._clients[operation.session].fetch_body(
                wanted.account, wanted.message_id, consistency=_level(linearizable)
            )
        except errors.NotFoundError:
            operation.outcome, operation.end_s = OperationOutcome.MISSING, time.monotonic()
            raise
        right = body == build_message(wanted.number)
        operation.outcome = OperationOutcome.DONE if right else OperationOutcome.WRONG
        operation.end_s = time.monotonic()

    async def _flag(self, worker: int, rng: Random) -> None:
        """Toggle the keyword of one of the worker's messages."""
        wanted = rng.choice(self._delivered[worker])
        name = wanted.account, wanted.message_id
        is_set = not self._flagged.get(name, False)
        self._flagged[name] = None
        await self._clients[worker % len(DIRECT)].modify_keywords(
            wanted.account,
            [wanted.message_id],
            add=[KEYWORD] if is_set else [],
            remove=[] if is_set else [KEYWORD],
        )
        self._flagged[name] = is_set


def build_message(number: int) -> bytes:
    """Return the deterministic message of delivery `number`."""
    size_bytes = BODY_BYTES if number % LARGE_EVERY else LARGE_BODY_BYTES
    text = Random(number).randbytes(size_bytes // 2).hex()
    return f"Subject: {number}\r\n\r\n{text}".encode()


def _level(linearizable: bool) -> Consistency:
    return Consistency.LINEARIZABLE if linearizable else Consistency.SESSION


def _record_state(operation: Operation, state: str) -> None:
    operation.end_s = time.monotonic()
    decoded = tokens.decode_state(state)
    operation.incarnation, operation.modseq = decoded.incarnation, decoded.modseq
    operation.outcome = OperationOutcome.DONE
