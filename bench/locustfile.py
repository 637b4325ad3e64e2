"""Locust users that load any cluster. `make bench NAME=load` starts its own cluster.

    export MAILRAFT_SERVER=mail.example.org:7400 MAILRAFT_CERTS=/etc/mailraft/certs
    export LOCUST_SKIP_MONKEY_PATCH=1
    .venv/bin/locust -f bench/locustfile.py --headless -u 64 -r 64 -t 30s

Calls use the default options, through the Python client or through plain gRPC stubs. Each process
creates its own accounts, named load-RANDOM-N, and deletes them when Locust exits.

Every 100 requests consist of:

    30 deliver   deliver a message of 4.3 KB on average to a random account
    16 list      query the newest 50 threads of an INBOX, with their total
    40 fetch     fetch the body of a message from the last listed page
     8 flag      mark a message from that page as seen or flagged
     2 search    find the newest 20 flagged messages of an INBOX
     4 watch     deliver to a watched account and wait until the watch reports the change

A user sends one request after another without pausing, so -u is the number of requests in flight.
More users increase the latency, not the throughput. To measure latency at a given load, set
`wait_time` to Locust's `constant_throughput`. The users of a process share one client and watch.

The client or router retries until the deadline. The user then retries temporary errors for five
minutes, honouring the server's retry delay, as a service with a queue would. Only then does a
request count as failed. The retries of the client and the user are printed at the end.

One Locust process uses one core, so start one worker per core, on as many machines as needed. Each
needs this file and `mailraft[bench]`. The master has no users and runs without
LOCUST_SKIP_MONKEY_PATCH. Its port 5557 is not encrypted, so keep it on a private network.

    locust -f locustfile.py --headless --master --expect-workers 8 -u 1024 -r 256 --stop-timeout 30
    locust -f locustfile.py --headless --worker --master-host collector.example.org

    MAILRAFT_SERVER    workers  address of a router or node (default 127.0.0.1:7400)
    MAILRAFT_CERTS     workers  certificate directory (default .mailraft/certs; empty disables TLS)
    MAILRAFT_STUBS     workers  1 uses plain gRPC stubs instead of the Python client
    MAILRAFT_KEEP      workers  1 keeps the accounts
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
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, TypeVar, cast
from uuid import uuid4

import gevent  # type: ignore[import-untyped]
import grpc
import uvloop
from gevent.event import AsyncResult  # type: ignore[import-untyped]
from gevent.monkey import is_module_patched  # type: ignore[import-untyped]
from locust import User, constant, events, runners, task
from locust.env import Environment
from locust.runners import MasterRunner, WorkerRunner

from mailraft.client import AsyncClient, MailraftError
from mailraft.client.ids import request_ids
from mailraft.v1 import (
    blob_pb2,
    blob_pb2_grpc,
    change_pb2,
    common_pb2,
    delivery_pb2,
    message_service_pb2,
    message_service_pb2_grpc,
    query_pb2,
    query_pb2_grpc,
    search_pb2,
)
from mailraft.wire import errors, tokens
from mailraft.wire.credentials import Credentials, Insecure, open_channel

# A worker may miss this many one-second heartbeats, because a saturated machine delays them.
runners.HEARTBEAT_LIVENESS = 30

SERVER = os.environ.get("MAILRAFT_SERVER", "127.0.0.1:7400")
CERTS = os.environ.get("MAILRAFT_CERTS", ".mailraft/certs")
REQUESTS = int(os.environ.get("MAILRAFT_REQUESTS", "0"))
SECONDS = float(os.environ.get("MAILRAFT_SECONDS", "inf"))
OUTCOME_FILE = os.environ.get("MAILRAFT_OUTCOME", "")
USES_STUBS = os.environ.get("MAILRAFT_STUBS") == "1"
KEEPS_ACCOUNTS = os.environ.get("MAILRAFT_KEEP") == "1"
ACCOUNTS = 500  # per process
CONCURRENT_DELETIONS = 16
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


class ClientCalls:
    """The measured requests, as calls of the Python client."""

    def __init__(self, mail: AsyncClient) -> None:
        self._mail = mail

    async def deliver(self, account: str, raw: bytes, request_id: bytes) -> str:
        receipt = await self._mail.deliver(raw, to=[account], request_id=request_id)
        return receipt.recipients[0].state

    async def query_inbox(self, account: str) -> query_pb2.QueryMessagesResponse:
        return await self._mail.query_messages(account, collapse_threads=True, limit=PAGE)

    async def fetch(self, account: str, message: str) -> bytes:
        return await self._mail.fetch_body(account, message)

    async def flag(self, account: str, message: str, keyword: str, request_id: bytes) -> None:
        await self._mail.modify_keywords(account, [message], add=[keyword], request_id=request_id)

    async def search(self, account: str) -> None:
        await self._mail.search_messages(account, FLAGGED, page_size=MATCHES)

    def watch(self, accounts: list[str]) -> AsyncIterator[change_pb2.WatchResponse]:
        return self._mail.watch(accounts)


class StubCalls:
    """The same requests, as calls of the generated stubs."""

    def __init__(self) -> None:
        self.channel = open_channel(SERVER, Credentials(CERTS, "client") if CERTS else Insecure())
        self._messages = message_service_pb2_grpc.MessageServiceStub(self.channel)
        self._queries = query_pb2_grpc.QueryServiceStub(self.channel)
        self._blobs = blob_pb2_grpc.BlobServiceStub(self.channel)

    async def deliver(self, account: str, raw: bytes, request_id: bytes) -> str:
        request = delivery_pb2.DeliverMessagesRequest()
        delivery = request.deliveries.add(request_id=request_id, content={"raw": raw})
        delivery.recipients.add(account_id=account)
        response = await self._messages.DeliverMessages(request, timeout=DEADLINE_S)
        result = response.results[0].recipients[0]
        if result.code:
            raise errors.by_reason(result.reason, result.message)
        return result.state

    async def query_inbox(self, account: str) -> query_pb2.QueryMessagesResponse:
        query = query_pb2.MessageQuery(
            mailbox_role=common_pb2.MAILBOX_ROLE_INBOX, collapse_threads=True
        )
        request = query_pb2.QueryMessagesRequest(account_id=account, query=query, limit=PAGE)
        return await self._queries.QueryMessages(request, timeout=DEADLINE_S)

    async def fetch(self, account: str, message: str) -> bytes:
        request = blob_pb2.GetBlobRequest(account_id=account, message_id=message)
        return (await self._blobs.GetBlob(request, timeout=DEADLINE_S)).content.raw

    async def flag(self, account: str, message: str, keyword: str, request_id: bytes) -> None:
        request = message_service_pb2.ModifyKeywordsRequest(
            account_id=account, request_id=request_id, add=[keyword]
        )
        request.messages.ids.ids.append(message)
        await self._messages.ModifyKeywords(request, timeout=DEADLINE_S)

    async def search(self, account: str) -> None:
        request = search_pb2.SearchMessagesRequest(
            account_id=account, filter=FLAGGED, page_size=MATCHES
        )
        await self._messages.SearchMessages(request, timeout=DEADLINE_S)

    async def watch(self, accounts: list[str]) -> AsyncIterator[change_pb2.WatchResponse]:
        while True:
            stream = self._messages.Watch()
            try:
                for each in accounts:
                    await stream.write(change_pb2.WatchRequest(account_id=each, subscribe={}))
                async for response in stream:
                    if response.HasField("end"):
                        break
                    yield response
            except (grpc.RpcError, asyncio.InvalidStateError):  # The stream has ended.
                SharedState.retries["WATCH_ENDED"] += 1
            finally:
                stream.cancel()
            await asyncio.sleep(POLL_INTERVAL_S)


class SharedState:
    """The client and state that all Locust users of one process share."""

    bridge: ClassVar[AsyncBridge]
    mail: ClassVar[AsyncClient | None] = None
    calls: ClassVar[ClientCalls | StubCalls]
    prefix: ClassVar[str]  # It is random, so that no account of anyone else is used or deleted.
    push: ClassVar[ChangeWatcher]
    bodies: ClassVar[list[str]] = _bodies()
    creations: ClassVar[dict[str, asyncio.Task[object]]] = {}  # by account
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
        cls.calls = StubCalls() if USES_STUBS else ClientCalls(cls.mail)
        cls.prefix = f"load-{uuid4().hex[:12]}-"
        cls.push = ChangeWatcher()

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
        if account not in cls.creations:
            assert cls.mail is not None
            create = partial(cls.mail.create_account, account, request_id=request_ids.next())
            cls.creations[account] = asyncio.create_task(_call_with_retries(create))
        await asyncio.shield(cls.creations[account])

    @classmethod
    async def delete_accounts(cls) -> None:
        """Delete the accounts of this process, including those that are still being created."""
        cls.push.stop()
        pending = list(cls.creations.items())

        async def delete_pending() -> None:
            assert cls.mail is not None
            while pending:
                account, creation = pending.pop()
                await asyncio.wait([creation], timeout=DEADLINE_S)
                creation.cancel()
                with contextlib.suppress(errors.AccountNotFoundError):
                    await cls.mail.delete_account(account, force=True)

        await asyncio.gather(*(delete_pending() for _ in range(CONCURRENT_DELETIONS)))


class ChangeWatcher:
    """Watches the changes of accounts to which only this process delivers."""

    def __init__(self) -> None:
        # The last state that the watch reported for each account.
        self._states = dict.fromkeys(
            (f"{SharedState.prefix}{ACCOUNTS + each}" for each in range(WATCHED)), ""
        )
        self._changed = asyncio.Condition()
        self._listening: asyncio.Task[None] | None = None

    def stop(self) -> None:
        if self._listening is not None:
            self._listening.cancel()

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
        async for response in SharedState.calls.watch(list(self._states)):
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
        self.calls = SharedState.calls
        self.page = ("", [""])  # The last listed account and its message IDs.
        self.recipient = self._account()  # The account of the last delivery.

    @task(30)
    def deliver(self) -> None:
        account, raw, request_id = self._account(), self._raw(), request_ids.next()
        self.recipient = account
        self._measure(
            "deliver", lambda: self.calls.deliver(account, raw, request_id), lambda _: len(raw)
        )

    @task(16)
    def list_(self) -> None:
        # Most accounts are empty at first, and a user without a page cannot fetch or flag.
        account = self._account() if self.page[0] else self.recipient
        page = self._measure("list", lambda: self.calls.query_inbox(account))
        if page is not None and page.rows:
            self.page = account, [row.message.id for row in page.rows]

    @task(40)
    def fetch(self) -> None:
        account, message = self._listed()
        if message:
            self._measure("fetch", lambda: self.calls.fetch(account, message), len)

    @task(8)
    def flag(self) -> None:
        account, message = self._listed()
        request_id, keyword = request_ids.next(), self.rng.choice(("$seen", "$flagged"))
        if message:
            self._measure("flag", lambda: self.calls.flag(account, message, keyword, request_id))

    @task(2)
    def search(self) -> None:
        account = self._account()
        self._measure("search", lambda: self.calls.search(account))

    @task(4)
    def watch(self) -> None:
        account = SharedState.bridge.run(SharedState.push.account(self.rng))
        raw, request_id = self._raw(), request_ids.next()

        async def deliver_and_wait() -> None:
            state = await self.calls.deliver(account, raw, request_id)
            await SharedState.push.wait_for_state(account, state)

        self._measure("watch", deliver_and_wait, lambda _: len(raw))

    def _account(self) -> str:
        account = f"{SharedState.prefix}{self.rng.randrange(ACCOUNTS)}"
        if account not in SharedState.creations or not SharedState.creations[account].done():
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
        except Exception as error:  # noqa: BLE001  # Locust would only log it.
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
        except (MailraftError, grpc.RpcError) as raised:
            error = raised if isinstance(raised, MailraftError) else errors.from_rpc_error(raised)
            if not error.retryable or time.monotonic() > end_s:
                raise error from None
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


def _clean_up(environment: Environment, **_: Any) -> None:
    if not SharedState.creations:
        return
    assert environment.runner is not None
    environment.runner.stop()  # After Ctrl-C, the users are still running.
    accounts = f"the accounts {SharedState.prefix}*"
    if KEEPS_ACCOUNTS:
        print(f"kept {accounts}")
        return
    try:
        SharedState.bridge.run(SharedState.delete_accounts())
    except MailraftError as error:
        print(f"cannot delete all of {accounts}: {error}")
        environment.process_exit_code = 1
    else:
        print(f"deleted {accounts}")


for _hook, _listener in (
    (events.init, _begin),
    (events.report_to_master, _send_retries),
    (events.worker_report, _receive_retries),
    (events.quitting, _report),
    (events.quitting, _clean_up),
):
    _hook.add_listener(_listener)  # type: ignore[no-untyped-call]
