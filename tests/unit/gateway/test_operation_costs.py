"""Counts the calls to the store and the log entries of each common operation of a gateway.

A change that adds a call, or takes one out of its batch, has to change a table in this module.
"""

from __future__ import annotations

import asyncio
import itertools
import operator
from collections import Counter
from contextlib import AsyncExitStack
from functools import reduce
from typing import NamedTuple

import pytest
import pytest_asyncio

from api_site import run_api_site
from filtered_mail import DELIVERED, FilteringGateway, make_message
from imap_client import connect_client
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.accounts.submissions import usage_cache
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.pop3.settings import Pop3Options
from mailraft.gateway.queue.attempt import EntryProcessor
from managesieve_client import PASSWORD, PASSWORD_HASH
from pop3_client import connect_pop3
from scripted_relay import run_relay
from store_calls import read_log_index, record_store_calls

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(180)]

# Timers, retries and empty caches only add work, so the least work of some runs is reproducible.
RUNS = 6
MESSAGES = 40  # A change of the whole mailbox must be too large for a batch.
_numbers = itertools.count()


class Cost(NamedTuple):
    """The log entries of an operation, and the sorted names of its calls by transport."""

    entries: int
    batched: str = ""
    tunneled: str = ""
    separate: str = ""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """Yield a site whose gateway serves all protocols."""
    async with (
        run_relay() as relay,
        run_api_site(
            tmp_path_factory.mktemp("costs"),
            domains=["example.org"],
            lmtp="127.0.0.1:0",
            imap="127.0.0.1:0",
            plain_login=True,
            pop3=Pop3Options("127.0.0.1:0", plain_login=True),
            smtp_relay=SmtpRelay(relay.address),
        ) as running,
    ):
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def user(site):
    """Yield a new user who has some mail."""
    async with AsyncExitStack() as stack:
        created = MeasuredUser(site, stack)
        await created.admin.create_account(created.name)
        await created.admin.set_password(created.name, PASSWORD_HASH)
        await created.admin.create_mailbox(created.name, "Work")
        await created.admin.append(created.name, [make_message() for _ in range(MESSAGES)])
        yield created


class MeasuredUser:
    """An account whose operations are measured."""

    def __init__(self, site, stack):
        self.name = f"user{next(_numbers)}@example.org"
        self.admin = site.connect()
        self.service = site.connect(via="gateway")
        self._site = site
        self._stack = stack

    def get_port(self, listener):
        """Return the port of one of the gateway's listeners."""
        return int(self._site.addresses[listener].rpartition(":")[2])

    async def select_inbox(self):
        """Return an IMAP session that lasts until the end of the test."""
        session = connect_client(self.get_port("imap"), self.name)
        imap = await self._stack.enter_async_context(session)
        await imap.ok("SELECT INBOX")
        return imap

    async def activate_script(self, script):
        """Store a Sieve script and make it the active one."""
        await AccountScripts(self.admin, self.name).put("main", script.encode(), activate=True)

    async def receive_message(self, raw=None):
        """Deliver a message to the user over LMTP."""
        lmtp = FilteringGateway(self.admin, self.get_port("lmtp"), None)
        assert await lmtp.send(raw or make_message(self.name), self.name) == [DELIVERED]

    async def measure(self, operation, prepare=None):
        """Return the work that repeated runs share. Both functions get the run's number."""
        entries = []
        runs = []
        for number in range(1, RUNS + 1):
            if prepare is not None:
                await prepare(number)
            first_index = await read_log_index(self.admin, self.name)
            with record_store_calls() as calls:
                await operation(number)
            entries.append(await read_log_index(self.admin, self.name) - first_index)
            runs.append(calls)
        # The first run can take another path, such as sending the only out-of-office reply.
        del entries[0]
        del runs[0]
        return Cost(
            min(entries),
            format_common_calls(each.batched for each in runs),
            format_common_calls(each.tunneled for each in runs),
            format_common_calls(each.separate for each in runs),
        )


def format_common_calls(runs):
    """Return the sorted names of the calls that occur in every run."""
    return " ".join(sorted(reduce(operator.and_, runs).elements()))


def check_cost(measured, expected):
    """Assert the exact number of log entries, and that every call is an expected one."""
    assert measured.entries == expected.entries
    assert measured.batched or measured.tunneled or measured.separate
    for transport in ("batched", "tunneled", "separate"):
        calls = Counter(getattr(measured, transport).split())
        assert calls <= Counter(getattr(expected, transport).split()), measured


IMAP_COSTS = {
    "NOOP": Cost(0, "ListMailboxChanges"),
    "SELECT INBOX": Cost(0, "GetMailbox"),
    "STATUS Work (MESSAGES UNSEEN)": Cost(0, "GetMailbox ListMailboxChanges"),
    'LIST "" *': Cost(0, "ListMailboxChanges ListMailboxes", tunneled="ListDocuments"),
    "UID FETCH # (FLAGS)": Cost(0, "ListMailboxChanges", separate="ListFlags"),
    "UID FETCH 1:* (FLAGS)": Cost(0, "ListMailboxChanges"),
    "UID FETCH # (ENVELOPE BODYSTRUCTURE)": Cost(0, "BatchGetMessages ListMailboxChanges"),
    "UID FETCH # (BODY.PEEK[])": Cost(0, "BatchGetMessages"),
    "UID FETCH # (BODY[])": Cost(1, "BatchGetMessages ListMailboxChanges ModifyKeywords"),
    "UID SEARCH UNSEEN": Cost(0, "ListMailboxChanges"),
    "UID SEARCH BODY text": Cost(0, "ListMailboxChanges", separate="SearchMessages"),
    "UID STORE # +FLAGS.SILENT (\\Flagged)": Cost(1, "ModifyKeywords"),
    "STORE # +FLAGS (\\Flagged)": Cost(1, "ModifyKeywords"),
    "STORE 1:2# +FLAGS.SILENT (\\Seen)": Cost(1, separate="ModifyKeywords"),
    "UID COPY # Work": Cost(1, "CopyMessages GetMailbox ListMailboxChanges"),
    "UID MOVE # Work": Cost(1, "GetMailbox ListMailboxChanges MoveMessages"),
    "UID EXPUNGE #": Cost(
        1, "ExpungeMessages GetMailbox ListMailboxChanges", separate="SearchMessages"
    ),
    "EXPUNGE": Cost(1, "ExpungeMessages GetMailbox ListMailboxChanges", separate="SearchMessages"),
    "APPEND Work {}": Cost(1, "GetMailbox ListMailboxChanges", tunneled="AppendMessages"),
}


@pytest.mark.parametrize("command", IMAP_COSTS)
async def test_imap_command(user, command):
    """A command has at most the listed cost. In each run, `#` is the number of another message."""
    imap = await user.select_inbox()

    async def mark_deleted(number):
        await imap.ok(f"UID STORE {number} +FLAGS.SILENT (\\Deleted)")

    async def run(number):
        literals = [make_message()] * command.count("{}")
        await imap.ok(command.replace("#", str(number)), *literals)

    prepare = mark_deleted if "EXPUNGE" in command else None
    check_cost(await user.measure(run, prepare), IMAP_COSTS[command])


async def test_imap_login(user):
    """A repeated login writes nothing."""

    async def log_in(_):
        async with connect_client(user.get_port("imap"), user.name) as imap:
            await imap.ok("CAPABILITY")

    check_cost(
        await user.measure(log_in),
        Cost(0, "GetAccount GetAccount", separate="CheckPassword"),
    )


POP3_COSTS = {
    "UIDL, QUIT": Cost(0, "GetAccount GetAccount GetAccount GetMailbox", separate="CheckPassword"),
    "RETR 1, DELE 1, QUIT": Cost(
        1,
        "BatchGetMessages ExpungeMessages GetAccount GetAccount GetAccount GetMailbox ListUids",
        separate="CheckPassword",
    ),
}


@pytest.mark.parametrize("commands", POP3_COSTS)
async def test_pop3_session(user, commands):
    """A session has at most the listed cost, which includes its login."""

    async def run(_):
        async with connect_pop3(user.get_port("pop3"), user.name) as pop3:
            for command in commands.split(", "):
                assert (await pop3(command)).result == "+OK"

    check_cost(await user.measure(run), POP3_COSTS[commands])


LMTP_COSTS = {
    "": Cost(1, "DeliverMessages"),
    'require "fileinto"; fileinto "Work";': Cost(1, "DeliverMessages GetAccount"),
    'require "duplicate"; if duplicate { discard; }': Cost(
        1, "GetAccount", tunneled="AppendMessages GetDocuments"
    ),
    'require "vacation"; vacation "I am away.";': Cost(
        1, "DeliverMessages GetAccount GetAccount", tunneled="GetDocuments"
    ),
}


@pytest.mark.parametrize("script", LMTP_COSTS)
async def test_lmtp_delivery(user, script):
    """A delivery with a Sieve script has at most the listed cost."""
    if script:
        await user.activate_script(script)
    check_cost(await user.measure(lambda _: user.receive_message()), LMTP_COSTS[script])


FOREIGN_BOUNCE = (
    b"Content-Type: multipart/report; report-type=delivery-status; boundary=b\r\n\r\n"
    b"--b\r\nContent-Type: message/delivery-status\r\n\r\nReporting-MTA: dns; remote.test\r\n\r\n"
    b"Final-Recipient: rfc822; zoe@remote.test\r\nAction: failed\r\nStatus: 5.1.1\r\n"
    b"--b\r\nContent-Type: text/rfc822-headers\r\n\r\nMessage-ID: <1@example.org>\r\n"
    b"--b--\r\n"
)


async def test_bounce_without_a_submission(user):
    """For a user who does not send through the API, a bounce costs only its lookup more."""
    cost = await user.measure(lambda _: user.receive_message(FOREIGN_BOUNCE))
    check_cost(cost, Cost(1, "DeliverMessages GetAccount"))


SERVICE_CALLS = {
    "DeliverToAddresses": lambda user: user.service.deliver_to_addresses(
        make_message(), [user.name]
    ),
    "LogIn": lambda user: user.service.log_in(user.name, PASSWORD),
    "ResolveUser": lambda user: user.service.resolve_user(user.name),
    "SaveDraft": lambda user: user.service.save_draft(user.name, text="Hello."),
}
SERVICE_COSTS = {
    "DeliverToAddresses": Cost(1, "DeliverMessages GetAccount"),
    "LogIn": Cost(0, "GetAccount LookUpName", tunneled="ListDocuments", separate="CheckPassword"),
    "ResolveUser": Cost(0, "GetAccount GetAccount LookUpName", tunneled="ListDocuments"),
    "SaveDraft": Cost(1, "GetAccount", tunneled="AppendMessages"),
}


@pytest.mark.parametrize("method", SERVICE_COSTS)
async def test_service_call(user, method):
    """A call of one of the gateway's own services has at most the listed cost."""
    check_cost(await user.measure(lambda _: SERVICE_CALLS[method](user)), SERVICE_COSTS[method])


@pytest.fixture
def attempts(user, monkeypatch):
    """Return a queue that receives the status of each attempt to send the user's mail."""
    statuses = asyncio.Queue()
    process = EntryProcessor.process

    async def record(processor, ref, *arguments):
        outcome = await process(processor, ref, *arguments)
        if outcome is not None and ref.account_id == user.name:
            statuses.put_nowait(outcome.status)
        return outcome

    monkeypatch.setattr(EntryProcessor, "process", record)
    return statuses


async def test_redirect_through_the_queue(user, attempts):
    """A redirected message is queued, claimed and removed with one log entry each."""
    await user.activate_script('redirect "zoe@remote.test";')

    async def redirect(_):
        await user.receive_message()
        assert await attempts.get() == "done"

    # One of the reads is for the account's sending limits.
    tunneled = " ".join(["GetDocuments"] * 4 + ["WriteDocuments"] * 3)
    check_cost(await user.measure(redirect), Cost(3, "GetAccount", tunneled))


async def test_send_message(user, attempts, monkeypatch):
    """A submission is accepted, claimed and finished with one log entry each."""
    monkeypatch.setattr(usage_cache, "ACCOUNT_MAX_AGE_S", 3_600)  # The machine may be busy.

    async def send(_):
        await user.service.send(user.name, to=["zoe@remote.test"], text="Hello.")
        assert await attempts.get() == "done"

    batched = "AppendMessages GetAccount"
    tunneled = "WriteDocuments WriteDocuments"
    check_cost(await user.measure(send), Cost(3, batched, tunneled))
