"""Locust users that load any cluster. `make bench NAME=load` starts its own cluster.

    export MAILRAFT_SERVER=mail.example.org:7400 MAILRAFT_CERTS=/etc/mailraft/certs
    export LOCUST_SKIP_MONKEY_PATCH=1
    .venv/bin/locust -f bench/locustfile.py --headless -u 64 -r 64 -t 30s

Writes use QUORUM and reads use SESSION. Every 100 requests consist of:

    30 deliver   deliver a message of 4.3 KB on average to a random account
    16 list      list the newest 50 messages of an INBOX with their envelopes
    40 fetch     fetch the body of a message from the last listed page
     8 flag      mark a message from that page as seen or flagged
     2 search    find the newest 20 flagged messages of an INBOX
     4 watch     deliver to a watched account and wait until the watch reports the change

A user sends one request after another without pausing, so -u is the number of requests in flight.
More users increase the latency, not the throughput. To measure latency at a given load, set
`wait_time` to Locust's `constant_throughput`. The users of a process share one client and watch.

The client retries until its deadline. The user then retries temporary errors for five minutes,
honouring the server's retry delay, as a service with a queue would. Only then does a request count
as failed. Both kinds of retry are counted and printed at the end.

One Locust process uses one core, so start one worker per core, on as many machines as needed. Each
needs this file and `mailraft[bench]`. The master has no users and runs without
LOCUST_SKIP_MONKEY_PATCH. Its port 5557 is not encrypted, so keep it on a private network.

    locust -f locustfile.py --headless --master --expect-workers 8 -u 1024 -r 256 --stop-timeout 30
    locust -f locustfile.py --headless --worker --master-host collector.example.org

    MAILRAFT_SERVER    workers  address of a router or node (default 127.0.0.1:7400)
    MAILRAFT_CERTS     workers  certificate directory (default .mailraft/certs; empty disables TLS)
    MAILRAFT_REQUESTS  master   stop after this many requests in total
    MAILRAFT_SECONDS   master   time limit, used together with MAILRAFT_REQUESTS
    MAILRAFT_OUTCOME   master   JSON output file for retries and failures

Users are greenlets, but AsyncClient needs an event loop in its own thread. gevent's monkey patches
would replace that thread with a greenlet, so workers need LOCUST_SKIP_MONKEY_PATCH.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, ClassVar, TypeVar, cast
from uuid import uuid4

import gevent  # type: ignore[import-untyped]
import uvloop
from gevent.event import AsyncResult  # type: ignore[import-untyped]
from gevent.monkey import is_module_patched  # type: ignore[import-untyped]
from locust import User, constant, events, runners, task
from locust.env import Environment
from locust.runners import MasterRunner, WorkerRunner

from mailraft.client import AsyncClient, MailraftError
from mailraft.client.ids import request_ids
from mailraft.client.options import MessageOrder, MessageView
from mailraft.v1 import search_pb2
from mailraft.wire import tokens
from mailraft.wire.errors import AccountExistsError

# A worker may miss this many one-second heartbeats, because a saturated machine delays them.
runners.HEARTBEAT_LIVENESS = 30

SERVER = os.environ.get("MAILRAFT_SERVER", "127.0.0.1:7400")
CERTS = os.environ.get("MAILRAFT_CERTS", ".mailraft/certs")
REQUESTS = int(os.environ.get("MAILRAFT_REQUESTS", "0"))
SECONDS = float(os.environ.get("MAILRAFT_SECONDS", "inf"))
OUTCOME_FILE = os.environ.get("MAILRAFT_OUTCOME", "")
ACCOUNTS = 1_000
BODY_BYTES_MEAN = 4_300  # This matches common mail benchmark corpora.
BODIES = 256
WATCHED = 20  # accounts per process
PAGE, MATCHES = 50, 20
FLAGGED = search_pb2.MessageFilter(has_keyword="$flagged")
DEADLINE_S = 20.0
RETRY_TIMEOUT_S = 300.0  # A user keeps retrying for this long after the client gives up.
PAUSE_MIN_S, PAUSE_MAX_S = 0.1, 10.0
NOTIFICATION_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.5

T = TypeVar("T")


def _bodies() -> list[str]:
    """Return message bodies that compress to about half their size, as real mail does."""
    rng = random.Random(1)
    sizes = (rng.expovariate(1 / BODY_BYTES_MEAN) for _ in range(BODIES))
    return [rng.randbytes(int(size) // 2 + 1).hex() for size in sizes]


class AsyncBridge:
    """Runs an asyncio event loop in a thread on behalf of the creating thread's greenlets."""

    def __init__(self) -> None:
        self._loop = uvloop.new_event_loop()
        self._done: deque[tuple[AsyncResult, asyncio.Task[Any]]] = deque()
        self._wakeup = gevent.get_hub().loop.async_()
        self._wakeup.start(self._wake)
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the event loop and return its result, blocking only this greenlet."""
        waiting = AsyncResult()
        self._loop.call_soon_threadsafe(self._begin, work, waiting)
        done: asyncio.Task[T] = waiting.get()
        return done.result()

    def _begin(self, work: Coroutine[Any, Any, T], waiting: AsyncResult) -> None:
        def end(done: asyncio.Task[T]) -> None:
            self._done.append((waiting, done))
            self._wakeup.send()  # This is gevent's only thread-safe call.

        self._loop.create_task(work).add_done_callback(end)

    def _wake(self) -> None:
        while self._done:
            waiting, done = self._done.popleft()
            waiting.set(done)


class SharedState:
    """The client and state that all Locust users of one process share."""

    bridge: ClassVar[AsyncBridge]
    mail: ClassVar[AsyncClient | None] = None
    push: ClassVar[ChangeWatcher]
    bodies: ClassVar[list[str]] = _bodies()
    known: ClassVar[set[str]] = set()  # accounts that are known to exist
    retries: ClassVar[Counter[str]] = Counter()  # retries by users, keyed by error reason

    @classmethod
    def open(cls) -> None:
        if is_module_patched("threading"):
            raise SystemExit("users need threads: set LOCUST_SKIP_MONKEY_PATCH=1")
        cls.bridge = AsyncBridge()
        cls.bridge.run(cls._connect())

    @classmethod
    async def _connect(cls) -> None:
        certs = CERTS or None
        cls.mail = AsyncClient(SERVER, certs=certs, insecure=certs is None, deadline_s=DEADLINE_S)
        cls.push = ChangeWatcher(cls.mail)

    @classmethod
    def all_retries(cls) -> Counter[str]:
        """Return the retries by the client and by the users since the process started."""
        dispatcher = cls.mail._transport.dispatcher if cls.mail is not None else None
        of_client = {} if dispatcher is None else dispatcher.nodes.balancer.retries.reasons
        retry_counts = Counter({f"client {reason}": count for reason, count in of_client.items()})
        retry_counts.update({f"user {reason}": count for reason, count in cls.retries.items()})
        return retry_counts

    @classmethod
    async def ensure(cls, account: str) -> None:
        if account not in cls.known:
            with contextlib.suppress(AccountExistsError):  # Another process created it.
                assert cls.mail is not None
                await cls.mail.create_account(account)
            cls.known.add(account)


class ChangeWatcher:
    """Watches the changes of accounts to which only this process delivers."""

    def __init__(self, mail: AsyncClient) -> None:
        # The last state that the watch reported for each account.
        self._states = dict.fromkeys((f"watched-{uuid4()}" for _ in range(WATCHED)), "")
        self._changed = asyncio.Condition()
        self._mail = mail
        self._listening: asyncio.Task[None] | None = None

    async def account(self, rng: random.Random) -> str:
        """Return a random watched account once its watch is established."""
        if self._listening is None:
            self._listening = asyncio.create_task(self._listen())
        account = rng.choice(list(self._states))
        await self._until(lambda: bool(self._states[account]))
        return account

    async def wait_for_state(self, account: str, state: str) -> None:
        """Wait until the watch reports `state` or a later one, or raise TimeoutError."""
        wanted = tokens.decode_state(state)
        await self._until(lambda: tokens.decode_state(self._states[account]) >= wanted)

    async def _until(self, true: Callable[[], bool]) -> None:
        async with asyncio.timeout(NOTIFICATION_TIMEOUT_S), self._changed:
            await self._changed.wait_for(true)

    async def _listen(self) -> None:
        for account in self._states:
            await SharedState.ensure(account)
        async for response in self._mail.watch(list(self._states)):
            if response.WhichOneof("event") == "change":
                self._states[response.account_id] = response.change.state
                async with self._changed:
                    self._changed.notify_all()


class MailUser(User):
    """A Locust user that sends the request mix, one request at a time."""

    wait_time = constant(0)
    _numbers = itertools.count(1)

    def on_start(self) -> None:
        self.rng = random.Random(f"{os.getpid()} {next(self._numbers)}")
        assert SharedState.mail is not None
        self.mail = SharedState.mail
        self.page = ("", [""])  # The last listed account and its message IDs.

    @task(30)
    def deliver(self) -> None:
        account, raw, request_id = self._account(), self._raw(), request_ids.next()
        self._measure(
            "deliver",
            lambda: self.mail.deliver(raw, to=[account], request_id=request_id),
            lambda _: len(raw),
        )

    @task(16)
    def list_(self) -> None:
        account = self._account()
        page = self._measure(
            "list",
            lambda: self.mail.list_messages(
                account, page_size=PAGE, order=MessageOrder.UID_DESC, view=MessageView.ENVELOPE
            ),
        )
        if page is not None and page.messages:
            self.page = account, [message.id for message in page.messages]

    @task(40)
    def fetch(self) -> None:
        account, message = self._listed()
        if message:
            self._measure("fetch", lambda: self.mail.fetch_body(account, message), len)

    @task(8)
    def flag(self) -> None:
        account, message = self._listed()
        request_id, keyword = request_ids.next(), self.rng.choice(("$seen", "$flagged"))
        if message:
            self._measure(
                "flag",
                lambda: self.mail.modify_keywords(
                    account, [message], add=[keyword], request_id=request_id
                ),
            )

    @task(2)
    def search(self) -> None:
        account = self._account()
        self._measure(
            "search", lambda: self.mail.search_messages(account, FLAGGED, page_size=MATCHES)
        )

    @task(4)
    def watch(self) -> None:
        account = SharedState.bridge.run(SharedState.push.account(self.rng))
        raw, request_id = self._raw(), request_ids.next()

        async def deliver_and_wait() -> None:
            receipt = await self.mail.deliver(raw, to=[account], request_id=request_id)
            await SharedState.push.wait_for_state(account, receipt.recipients[0].state)

        self._measure("watch", deliver_and_wait, lambda _: len(raw))

    def _account(self) -> str:
        account = f"load-{self.rng.randrange(ACCOUNTS)}"
        if account not in SharedState.known:
            SharedState.bridge.run(SharedState.ensure(account))
        return account

    def _listed(self) -> tuple[str, str]:
        account, messages = self.page
        return account, self.rng.choice(messages)

    def _raw(self) -> bytes:
        """Return a message with a unique subject."""
        subject, body = self.rng.getrandbits(64), self.rng.choice(SharedState.bodies)
        return f"Subject: load {subject:x}\r\n\r\n{body}\r\n".encode()

    def _measure(
        self,
        name: str,
        call: Callable[[], Awaitable[T]],
        size: Callable[[T], int] = lambda _: 0,
    ) -> T | None:
        """Run a call, and report its latency, including retries, and its size to Locust."""
        start_s, failed, response = time.perf_counter(), None, None
        try:
            response = SharedState.bridge.run(_call_with_retries(call))
        except (MailraftError, TimeoutError) as error:
            failed = error
        self.environment.events.request.fire(
            request_type="grpc",
            name=name,
            response_time=(time.perf_counter() - start_s) * 1000,
            response_length=0 if failed is not None else size(cast("T", response)),
            exception=failed,
        )
        return response


async def _call_with_retries(call: Callable[[], Awaitable[T]]) -> T:
    end_s, pause_s = time.monotonic() + RETRY_TIMEOUT_S, PAUSE_MIN_S
    while True:
        try:
            return await call()
        except MailraftError as error:
            if not error.retryable or time.monotonic() > end_s:
                raise
            SharedState.retries[error.name] += 1
            await asyncio.sleep(max(pause_s, (error.retry_after_ms or 0) / 1000))
            pause_s = min(2 * pause_s, PAUSE_MAX_S)


# ---- The following hooks limit the run's length and collect the retries of all workers. ----------

_worker_retries: dict[str, Counter[str]] = {}  # by worker


def _begin(environment: Environment, **_: Any) -> None:
    if not isinstance(environment.runner, MasterRunner):
        SharedState.open()
    if REQUESTS and not isinstance(environment.runner, WorkerRunner):
        gevent.spawn(_stop_after, environment, REQUESTS)


def _stop_after(environment: Environment, requests: int) -> None:
    end_s = time.monotonic() + SECONDS
    while environment.stats.total.num_requests < requests and time.monotonic() < end_s:
        gevent.sleep(POLL_INTERVAL_S)
    assert environment.runner is not None
    environment.runner.stop()  # This waits for requests in flight.
    gevent.sleep(2 * runners.WORKER_REPORT_INTERVAL)  # Wait for the final worker reports.
    environment.runner.quit()


def _send_retries(data: dict[str, Any], **_: Any) -> None:
    data["retries"] = dict(SharedState.all_retries())


def _receive_retries(client_id: str, data: dict[str, Any], **_: Any) -> None:
    _worker_retries[client_id] = Counter(data["retries"])


def _report(environment: Environment, **_: Any) -> None:
    if isinstance(environment.runner, WorkerRunner):
        return
    retry_counts = (
        sum(_worker_retries.values(), Counter()) if _worker_retries else SharedState.all_retries()
    )
    print(
        "retries:",
        ", ".join(f"{count:,} {reason}" for reason, count in retry_counts.items()) or "none",
    )
    failed: Counter[str] = Counter()
    for error in environment.stats.errors.values():
        failed[f"{error.name}: {error.error}"] += error.occurrences
    if OUTCOME_FILE:
        Path(OUTCOME_FILE).write_text(
            json.dumps({"retries": retry_counts, "failed": failed}), "utf-8"
        )


for _hook, _listener in (
    (events.init, _begin),
    (events.report_to_master, _send_retries),
    (events.worker_report, _receive_retries),
    (events.quitting, _report),
):
    _hook.add_listener(_listener)  # type: ignore[no-untyped-call]
