"""Counts the work of the most frequent operations, so that their cost cannot creep.

A node, a router and a gateway run in the test's process. Their periodic tasks are paused, and
whatever else depends on time can only add to a count. The lowest of several rounds is therefore the
cost of the operation, however busy the machine is.
"""

import asyncio
import smtplib
import sys
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pytest

from api_site import run_api_site
from background import run_tasks
from imap_client import ImapTestClient
from mailraft.accounts.addresses import restore_gate
from mailraft.accounts.domains import cache
from mailraft.accounts.submissions import usage_cache
from mailraft.client.ids import request_ids
from mailraft.common import pacing
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.queue.attempt import EntryProcessor
from mailraft.passwords.hashes import hash_password
from mailraft.v1 import (
    blob_pb2,
    blob_pb2_grpc,
    common_pb2,
    delivery_pb2,
    identity_pb2,
    identity_pb2_grpc,
    message_service_pb2_grpc,
    query_pb2,
    query_pb2_grpc,
    submission_pb2,
    submission_pb2_grpc,
)
from mailraft.wire.server.admission import MethodAdmission
from native_comparison import needs_core
from scripted_relay import run_relay

pytestmark = pytest.mark.every_commit


class Cost(NamedTuple):
    """The work of one operation in all servers. A coroutine counts each time that it resumes."""

    python_calls: int
    rpcs: int
    log_entries: int


# Raise a budget only for work that the operation needs, and say why in the commit.
BUDGETS = {
    "read": Cost(450, 2, 0),
    "list_threads": Cost(1_160, 2, 0),
    "deliver": Cost(900, 2, 1),
    "deliver_over_lmtp": Cost(1_540, 2, 1),
    "store_flag": Cost(1_120, 1, 1),
    "send": Cost(5_030, 6, 3),
    "send_locally": Cost(6_750, 9, 4),
    "log_in": Cost(2_400, 6, 0),
}
# These are the RPCs on a cluster that is so busy that the table of domains expires during its read.
BUSY_RPCS = {"send": 9, "send_locally": 14, "log_in": 7}
GROWTH_MAX = 1.1
# A budget that is far too high would let the cost creep back.
SAVING_MAX = 0.8
ROUNDS = 25
LISTED_THREADS = 50
# A shorter timer belongs to an operation, such as one that collects a batch.
PERIOD_MIN_S = 0.045
PERIOD_MAX_S = 1.1

ACCOUNT = "alice@example.org"
COLLEAGUE = "carol@example.org"
MAIL = (
    b"From: alice@example.org\r\nTo: bob@example.net\r\nSubject: Budget\r\n\r\n" + b"Text\r\n" * 600
)
_PRODUCT = Path(sys.modules[MethodAdmission.__module__].__file__).parents[2]
_PACKAGES = tuple(
    f"{each.parent}/" for each in _PRODUCT.glob("*/__init__.py") if each.parent.name != "tests"
)


class Operations:
    """The operations, as a service with plain stubs, an MTA and a mail client make them."""

    def __init__(self, site, lmtp, imap, message_id):
        channel = site.open_channel(via="router")
        self._blobs = blob_pb2_grpc.BlobServiceStub(channel)
        self._identity = identity_pb2_grpc.IdentityServiceStub(channel)
        self._messages = message_service_pb2_grpc.MessageServiceStub(channel)
        self._queries = query_pb2_grpc.QueryServiceStub(channel)
        self._submissions = submission_pb2_grpc.SubmissionServiceStub(channel)
        self._lmtp = lmtp
        self._imap = imap
        self._message_id = message_id
        self._sign = "-"

    async def count_log_entries(self):
        request = blob_pb2.GetBlobRequest(account_id=ACCOUNT, message_id=self._message_id)
        return (await self._blobs.GetBlob(request)).served.index

    async def read(self):
        request = blob_pb2.GetBlobRequest(account_id=ACCOUNT, message_id=self._message_id)
        assert (await self._blobs.GetBlob(request)).content.raw == MAIL

    async def list_threads(self):
        request = query_pb2.QueryMessagesRequest(account_id=ACCOUNT, limit=LISTED_THREADS)
        request.query.mailbox_role = common_pb2.MAILBOX_ROLE_INBOX
        request.query.collapse_threads = True
        assert len((await self._queries.QueryMessages(request)).rows) == LISTED_THREADS

    async def deliver(self):
        request = delivery_pb2.DeliverMessagesRequest()
        delivery = request.deliveries.add(request_id=request_ids.next())
        delivery.content.raw = MAIL
        delivery.recipients.add(account_id=ACCOUNT)
        response = await self._messages.DeliverMessages(request)
        assert response.results[0].recipients[0].message_id

    async def deliver_over_lmtp(self):
        assert not await asyncio.to_thread(self._lmtp.sendmail, "bob@example.net", ACCOUNT, MAIL)

    async def store_flag(self):
        self._sign = "+" if self._sign == "-" else "-"
        await self._imap.ok(f"STORE 1 {self._sign}FLAGS (\\Seen)")

    async def log_in(self):
        request = identity_pb2.LogInRequest(name=ACCOUNT, password="secret")
        assert (await self._identity.LogIn(request)).user.principal.account_id == ACCOUNT

    async def send_locally(self):
        await self.send(MAIL.replace(b"bob@example.net", COLLEAGUE.encode()))

    async def send(self, raw=MAIL):
        statuses = asyncio.Queue()
        process = EntryProcessor.process

        async def record(*arguments):
            outcome = await process(*arguments)
            if outcome is not None:
                statuses.put_nowait(outcome.status)
            return outcome

        request = submission_pb2.SendMessageRequest(account_id=ACCOUNT, raw=raw)
        request.request_id = request_ids.next()
        with patch.object(EntryProcessor, "process", record):
            await self._submissions.SendMessage(request)
            assert await statuses.get() == "done"


@asynccontextmanager
async def pause_periodic_tasks():
    """Postpone long timers, and wait until the frequent tasks have set their next one."""
    loop = asyncio.get_running_loop()
    call_at = loop.call_at

    def postpone(when_s, *arguments, **options):
        is_long = when_s - loop.time() >= PERIOD_MIN_S
        return call_at(when_s + 3_600 if is_long else when_s, *arguments, **options)

    is_paused = asyncio.Event()
    loop.call_later(PERIOD_MAX_S, is_paused.set)
    with patch.object(loop, "call_at", postpone):
        await is_paused.wait()
        yield


@asynccontextmanager
async def prepare(directory, name):
    """Yield the operations. Only STORE has an IMAP session, which would add to the other costs."""
    async with run_relay() as relay, run_api_site(directory, gateways=0) as site:
        await site.start_gateway(
            domains=["example.org"],
            smtp_relay=None if name == "send_locally" else SmtpRelay(relay.address),
            lmtp="127.0.0.1:0",
            imap="127.0.0.1:0",
            plain_login=True,
        )
        mail = site.connect()
        await mail.create_account(ACCOUNT)
        await mail.create_account(COLLEAGUE)
        receipt = await mail.deliver(MAIL, to=[ACCOUNT])
        lmtp = await asyncio.to_thread(smtplib.LMTP, site.addresses["lmtp"], None, "localhost")
        imap = ImapTestClient(*await asyncio.open_connection(*site.addresses["imap"].split(":")))
        try:
            if name in ("store_flag", "log_in"):
                await mail.set_password(ACCOUNT, hash_password("secret"))
            if name == "store_flag":
                await imap.read_line()
                await imap.ok(f"LOGIN {ACCOUNT} secret")
                await imap.ok("SELECT INBOX")
            if name == "log_in":
                await run_tasks("name pointers")  # Until then, a login searches all shards.
            if name == "list_threads":
                deliveries = (mail.deliver(MAIL, to=[ACCOUNT]) for _ in range(LISTED_THREADS))
                await asyncio.gather(*deliveries)
            operations = Operations(site, lmtp, imap, receipt.recipients[0].message_id)
            # A gateway's first lookup may sleep until it has the current map, and would not wake.
            await getattr(operations, name)()
            async with pause_periodic_tasks():
                yield operations
        finally:
            lmtp.close()
            imap.writer.close()


async def measure_round(operations, name):
    """Return the cost of one operation."""
    calls = Counter()

    def count(frame, event, _argument):
        if event == "call":
            calls[frame.f_code] += 1

    entries_before = await operations.count_log_entries()
    sys.setprofile(count)
    try:
        await getattr(operations, name)()
    finally:
        sys.setprofile(None)
    python_calls = sum(
        number for code, number in calls.items() if code.co_filename.startswith(_PACKAGES)
    )
    entries = await operations.count_log_entries() - entries_before
    return Cost(python_calls, calls[MethodAdmission.open.__code__], entries)


@pytest.fixture
def compare_native_core():
    """Replace the fixture that repeats the native core's work in Python, which would be counted."""


async def measure_lowest_cost(directory, name, monkeypatch):
    """Return the lowest counts of several rounds."""
    # On a slow machine, the cluster map, the sender's account and the time slices would otherwise
    # expire in every round.
    monkeypatch.setattr(restore_gate, "MAP_MAX_AGE_S", 3_600)
    monkeypatch.setattr(usage_cache, "ACCOUNT_MAX_AGE_S", 3_600)
    monkeypatch.setattr(pacing, "TIME_SLICE_S", 3_600)
    async with prepare(directory, name) as operations:
        await measure_round(operations, name)  # This round fills the caches.
        rounds = [await measure_round(operations, name) for _ in range(ROUNDS)]
    lowest = Cost(*map(min, zip(*rounds, strict=True)))
    print(name, lowest, sorted(rounds))
    return lowest


@needs_core
@pytest.mark.slow
@pytest.mark.parametrize("name", BUDGETS)
async def test_an_operation_keeps_to_its_budget(name, tmp_path, monkeypatch):
    """Neither the Python calls, the RPCs nor the log entries have grown by a tenth."""
    # On a slow machine, the table of domains would otherwise expire in every round.
    monkeypatch.setattr(cache, "MAX_AGE_S", 3_600)
    lowest = await measure_lowest_cost(tmp_path, name, monkeypatch)
    for cost, budget in zip(lowest, BUDGETS[name], strict=True):
        assert SAVING_MAX * budget <= cost <= GROWTH_MAX * budget, f"{name} now costs {lowest}"


@needs_core
@pytest.mark.slow
@pytest.mark.parametrize("name", BUSY_RPCS)
async def test_a_busy_cluster_adds_few_calls(name, tmp_path, monkeypatch):
    """An operation does not read the table of domains again each time that it uses it."""
    monkeypatch.setattr(cache, "MAX_AGE_S", 0)
    assert (await measure_lowest_cost(tmp_path, name, monkeypatch)).rpcs == BUSY_RPCS[name]
