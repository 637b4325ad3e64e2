"""Tests of the queue with its SMTP handler, on a real node and a scripted relay."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace

import pytest
from prometheus_client import CollectorRegistry

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.queue import admin
from mailraft.accounts.shared_calls import SharedDocuments
from mailraft.accounts.submissions.senders import SenderRules
from mailraft.client import AsyncClient, PutDocument, errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.outgoing.mail import NotSentError, OutgoingMail, OutgoingPolicy
from mailraft.gateway.outgoing.outbox import Outbox
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.queue import runner
from mailraft.gateway.queue.claim import Claim
from mailraft.gateway.queue.handler import QueuePolicy
from mailraft.gateway.queue.service import PreparedEntry, WorkQueue
from mailraft.v1.document_pb2 import WriteDocumentsRequest
from mailraft.wire.server.account_scope import AccountScope, filter_request
from scripted_relay import ScriptedRelay, run_relay, wait_until

FAST = QueuePolicy(
    concurrency=3,
    backoff_min_s=0.01,
    service_down_pause_s=0.0,
    poll_interval_s=0.05,
    takeover_wait_s=0.0,
)
HEADER = b"Subject: Lunch\r\n\r\n"
REDIRECT = OutgoingMail("redirect", "bob@example.net", "carol@example.com", "<1@x>", HEADER)
LARGE_BODY = b"".join(b".%07d %b\r\n" % (line, b"x" * 900) for line in range(2_500))


@dataclass
class Site:
    """The account alice, a relay, and the outboxes of any number of gateways."""

    node: str
    client: AsyncClient
    incarnation: str
    relay: ScriptedRelay
    metrics: GatewayMetrics
    registry: CollectorRegistry
    outboxes: list[Outbox] = field(default_factory=list)

    def add_gateway(self, client: AsyncClient | None = None, **policy: float) -> Outbox:
        """Return the outbox of a new gateway that has not been started."""
        queue, relay = WorkQueue(client or self.client, self.metrics), SmtpRelay(self.relay.address)
        outbox = Outbox(queue, SpoolBudget(), OutgoingPolicy("mx"), relay, replace(FAST, **policy))
        self.outboxes.append(outbox)
        return outbox

    def start_gateway(self, client: AsyncClient | None = None, **policy: float) -> Outbox:
        """Return the outbox of a new gateway that is running."""
        outbox = self.add_gateway(client, **policy)
        outbox.queue.start()
        return outbox

    async def prepare(
        self, mail: OutgoingMail = REDIRECT, body: bytes = b"", return_path: str | None = None
    ) -> PreparedEntry:
        """Prepare an entry on a gateway that never processes it."""
        return await self.add_gateway().prepare(
            "alice", self.incarnation, mail, body=[body], return_path=return_path
        )

    async def enqueue(
        self, mail: OutgoingMail = REDIRECT, body: bytes = b"", return_path: str | None = None
    ) -> PreparedEntry:
        """Commit an entry, as a gateway does that dies immediately afterwards."""
        prepared = await self.prepare(mail, body, return_path)
        await self.client.write_documents("alice", prepared.changes)
        return prepared

    async def is_empty(self) -> bool:
        """Return whether alice has no documents."""
        return not [each async for each in self.client.list_documents("alice")]

    async def list_entries(self) -> list[admin.ListedEntry]:
        """Return the queue as the operator sees it."""
        return [each async for each in admin.list_entries(self.client, ["smtp"], "alice")]

    async def read_inbox(self) -> list[bytes]:
        """Return the messages in alice's INBOX."""
        page = await self.client.list_messages("alice", "INBOX")
        return [await self.client.fetch_body("alice", each.id) for each in page.messages]

    def count(self, outcome: str) -> float:
        """Return how many attempts had an outcome."""
        labels = {"kind": "smtp", "outcome": outcome}
        return self.registry.get_sample_value("mailraft_gateway_queue_attempts_total", labels) or 0


@pytest.fixture
async def site(node: str) -> AsyncIterator[Site]:
    """Yield a site without gateways."""
    async with AsyncClient(node, insecure=True) as client, run_relay() as relay:
        registry, account = CollectorRegistry(), await client.get_account("alice")
        site = Site(node, client, account.incarnation, relay, GatewayMetrics(registry), registry)
        yield site
        for outbox in site.outboxes:
            await outbox.queue.stop(0)
            outbox.close()


async def test_large_message_is_sent_unchanged(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    """Staged chunks expire until their entry is committed, and the sender needs no poll."""
    caplog.set_level(logging.INFO, "mailraft.gateway.queue")
    outbox = site.start_gateway(poll_interval_s=3_600)
    prepared = await site.prepare(body=LARGE_BODY)
    assert all([each.expire_time_ms async for each in site.client.list_documents("alice")])
    await site.client.write_documents("alice", prepared.changes)
    await outbox.queue.discard(prepared)  # This must not harm a committed entry.
    expiries = [each.expire_time_ms async for each in site.client.list_documents("alice")]
    assert expiries == [0] * 4
    outbox.queue.notify(prepared.ref)
    await wait_until(site.is_empty)
    assert site.relay.messages == [HEADER + LARGE_BODY]
    assert site.relay.commands[1] == f"MAIL FROM:<bob@example.net> SIZE={len(HEADER + LARGE_BODY)}"
    [line] = [each for each in caplog.messages if each.startswith(prepared.ref.entry_id)]
    assert "action=redirect, domain=example.com" in line
    assert line.endswith("status=done (250 queued)")
    await outbox.queue.discard(await site.prepare(body=LARGE_BODY))
    assert await site.is_empty()


async def test_temporary_failures_are_retried(site: Site) -> None:
    """A refused session and a 4xx reply at any step defer the message."""
    site.relay.replies = {
        "CONNECT": ["554 not now"],
        "MAIL": ["421 closing"],
        "RCPT": ["451 later"],
        "DATA": ["452 full"],
        ".": ["451 again"],
    }
    await site.enqueue(return_path="bob@example.net")
    site.start_gateway()
    await wait_until(site.is_empty)
    assert (site.relay.messages, await site.read_inbox()) == ([HEADER], [])
    assert (site.count("deferred"), site.count("done")) == (5, 1)


@pytest.mark.parametrize(("reply", "outcome"), [("550 unknown", "failed"), ("450 busy", "expired")])
async def test_only_copy_is_stored_in_the_inbox(site: Site, reply: str, outcome: str) -> None:
    """A redirect that cannot be sent is stored if, and only if, the account has no copy."""
    site.relay.replies = {"RCPT": [reply] * 2}
    await site.enqueue(body=LARGE_BODY, return_path="bob@example.net")
    await site.enqueue()
    failures = []

    async def record(_: Claim, text: str) -> None:
        failures.append(text)

    site.start_gateway(age_max_s=0 if outcome == "expired" else 999).on_failure = record
    await wait_until(lambda: site.count(outcome) == 2)
    await wait_until(site.is_empty)
    [stored] = await site.read_inbox()
    assert stored.startswith(b"Return-Path: <bob@example.net>\r\nX-Sieve-Redirect-Failed: <carol@")
    assert stored.endswith(HEADER + LARGE_BODY)
    assert [reply in each for each in failures] == [True, True]


async def test_a_clock_jump_expires_no_entry(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """An entry keeps its lifetime if the date jumps beyond it between two attempts."""
    site.relay.replies = {"RCPT": ["450 busy"] * 2}
    with monkeypatch.context() as patch:
        patch.setattr(
            "mailraft.accounts.queue.entries.now_ms", lambda: int(time.time() - 10**7) * 1000
        )
        await site.enqueue()
    site.start_gateway()
    await wait_until(site.is_empty)
    assert (site.count("expired"), site.count("done")) == (0, 1)


async def test_only_copy_stays_queued_while_the_account_is_full(site: Site) -> None:
    """Even a permanent failure removes no message that cannot be stored."""
    await site.client.update_account("alice", max_bytes=1)
    site.relay.replies = {".": ["554 no"] * 1_000}
    await site.enqueue(return_path="")
    site.start_gateway(backoff_max_s=0.05)
    await wait_until(lambda: site.count("deferred") >= 2)
    [listed] = await site.list_entries()
    assert "stays queued" in listed.entry.last_error
    await site.client.update_account("alice", max_bytes=0)
    await wait_until(site.is_empty)
    assert len(await site.read_inbox()) == 1


async def test_extensions_are_requested_only_where_needed(site: Site) -> None:
    """8-bit data needs 8BITMIME, and an international address needs SMTPUTF8."""
    international = replace(REDIRECT, sender="", recipient='"ü >"@example.com')
    site.relay.extensions = ("8BITMIME", "SMTPUTF8")
    site.start_gateway()
    for mail, body in ((REDIRECT, b"\xfc"), (international, b"")):
        await site.enqueue(mail, body)
        await wait_until(site.is_empty)
    assert [each for each in site.relay.commands if each[:4] in ("MAIL", "RCPT")] == [
        "MAIL FROM:<bob@example.net> BODY=8BITMIME",
        "RCPT TO:<carol@example.com>",
        "MAIL FROM:<> SMTPUTF8",
        'RCPT TO:<"ü >"@example.com>',
    ]
    site.relay.extensions = ()
    site.relay.connections[-1].close()  # Only a new session learns of the change.
    await site.enqueue(international, return_path="")
    await wait_until(site.is_empty)
    [stored] = await site.read_inbox()
    assert (len(site.relay.messages), site.count("failed")) == (2, 1)
    assert stored.endswith(HEADER)


@pytest.mark.slow
async def test_gateways_share_a_backlog(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Competing gateways send each entry once, within their limits, and drain full pages."""
    monkeypatch.setattr(runner, "PAGE_SIZE", 8)
    bodies = [b"%d\r\n" % number for number in range(40)]
    changes = [change for body in bodies for change in (await site.prepare(body=body)).changes]
    await site.client.write_documents("alice", changes)
    gate = site.relay.gates["."] = asyncio.Event()
    site.start_gateway()
    site.start_gateway()
    await wait_until(lambda: site.relay.waiting == 2 * FAST.concurrency)
    assert sum(each.is_active for each in await site.list_entries()) == 2 * FAST.concurrency
    gate.set()
    await wait_until(site.is_empty)
    assert sorted(site.relay.messages) == sorted(HEADER + body for body in bodies)


@pytest.mark.slow
async def test_claim_outlasts_a_slow_relay_but_not_its_gateway(site: Site) -> None:
    """A claim is renewed during a send, and another gateway takes over once its holder is dead."""
    await site.enqueue()
    gate = site.relay.gates["RCPT"] = asyncio.Event()
    first = site.start_gateway(claim_s=2.0)
    await wait_until(lambda: site.relay.waiting)
    site.start_gateway()
    [initial] = await site.list_entries()

    async def has_outlasted_first_claim() -> bool:
        return (await site.list_entries())[0].due_ms > initial.due_ms + 2_200

    await wait_until(has_outlasted_first_claim)
    [listed] = await site.list_entries()
    assert (listed.entry.attempts, site.relay.waiting) == (1, 1)
    assert not await admin.flush_entry(site.client, listed)
    assert not await admin.delete_entry(site.client, listed)
    await first.queue.stop(0)
    gate.set()
    await wait_until(site.is_empty)
    assert site.relay.messages == [HEADER]


class PartitionedClient(AsyncClient):
    """A client whose writes of documents fail while `failing` is not empty."""

    failing: list[bool]
    lost_responses: list[bool]

    async def write_documents(self, *args: object, **options: object) -> str:
        if self.failing:
            raise errors.UnavailableError("partitioned")
        etag = await super().write_documents(*args, **options)
        if self.lost_responses and self.lost_responses.pop():
            raise errors.UnavailableError("the response was lost")
        return etag


@pytest.fixture
async def partitioned(site: Site) -> AsyncIterator[PartitionedClient]:
    """Yield a client that can be cut off from the store."""
    async with PartitionedClient(site.node, insecure=True) as client:
        client.failing, client.lost_responses = [], []
        yield client


@pytest.mark.slow
async def test_gateway_without_its_claim_does_not_finish(
    site: Site, partitioned: PartitionedClient
) -> None:
    """A gateway that could not renew its claim aborts before the end of the data."""
    await site.enqueue()
    gate = site.relay.gates["DATA"] = asyncio.Event()
    site.start_gateway(partitioned, claim_s=0.5)
    await wait_until(lambda: site.relay.waiting)
    partitioned.failing.append(True)
    site.start_gateway()
    await wait_until(lambda: site.relay.waiting == 2)
    gate.set()
    await wait_until(lambda: site.count("done") + site.count("interrupted") == 2)
    assert site.relay.messages == [HEADER]


@pytest.mark.slow
async def test_store_outage_after_the_send_causes_no_duplicate(
    site: Site, partitioned: PartitionedClient
) -> None:
    """A gateway that has sent a message removes its entry even after another has claimed it."""
    await site.enqueue()
    gate = site.relay.gates["."] = asyncio.Event()
    site.start_gateway(partitioned, claim_s=1.5)
    await wait_until(lambda: site.relay.waiting)
    partitioned.failing.append(True)
    gate.set()
    second = site.start_gateway(takeover_wait_s=2.0)

    async def is_taken_over() -> bool:
        return (await site.list_entries())[0].entry.attempts == 2

    await wait_until(is_taken_over)
    partitioned.failing.clear()
    await wait_until(site.is_empty)
    await second.queue.stop(60)
    assert site.relay.messages == [HEADER]


async def test_lost_response_to_a_renewal_keeps_the_claim(
    site: Site, partitioned: PartitionedClient
) -> None:
    """A gateway recognizes its own claim although it has an outdated etag."""
    await site.enqueue()
    [listed] = await site.list_entries()
    claim = Claim(SharedDocuments(partitioned, "alice"), listed.ref, listed.entry, listed.etag, 60)
    partitioned.lost_responses.append(True)
    with pytest.raises(errors.UnavailableError):
        await claim.renew()
    await claim.renew()
    await claim.remove()
    assert await site.is_empty()


async def test_malformed_entry_blocks_nothing(site: Site) -> None:
    """A malformed entry is postponed and stays visible, and an operator can delete it."""
    rng = random.Random(0)
    contents = [b"[]", b"[" * 100_000, b'{"created_ms": "x"}', rng.randbytes(50)]
    changes = [
        PutDocument(f"queue/smtp/{n}", each, due_time_ms=1) for n, each in enumerate(contents)
    ]
    await site.client.write_documents("alice", [*changes, PutDocument("queue/smtp/0/0")])
    await site.enqueue()
    site.start_gateway()

    async def are_postponed() -> bool:
        return [(each.entry, each.due_ms > 1) for each in await site.list_entries()] == [
            (None, True)
        ] * 4

    await wait_until(are_postponed)
    assert site.relay.messages == [HEADER]
    assert all([await admin.delete_entry(site.client, each) for each in await site.list_entries()])
    assert await site.is_empty()


async def test_flush_ends_the_backoff(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    """A deferred entry shows its error, which the log has without names, and can be flushed."""
    site.relay.replies = {"RCPT": ["450 <carol@example.com>: later"]}
    await site.enqueue()
    site.start_gateway(backoff_min_s=3_600)

    async def is_deferred() -> bool:
        return "450 <carol@" in (await site.list_entries())[0].entry.last_error

    await wait_until(is_deferred)
    assert "450 <*@example.com>: later" in caplog.text
    assert await admin.flush_entry(site.client, (await site.list_entries())[0])
    await wait_until(site.is_empty)
    assert site.relay.messages == [HEADER]


async def test_mail_of_a_suspended_domain_waits(site: Site) -> None:
    """A queued redirect passes the same check as a submission, and leaves after the suspension."""
    outbox = site.add_gateway(backoff_max_s=0.05)
    active = DomainTable.coerce(["example.org"])
    record = DomainRecord("example.org", suspended=True)
    suspended = replace(active, records={record.name: record})
    outbox.check.senders = SenderRules(site.client, AddressResolver(site.client, suspended))
    await site.enqueue()
    outbox.queue.start()
    await wait_until(lambda: site.count("deferred") + site.count("done"))
    assert site.relay.commands == []
    outbox.check.senders = SenderRules(site.client, AddressResolver(site.client, active))
    await wait_until(site.is_empty)
    assert site.relay.messages == [HEADER]


async def test_nothing_is_queued_without_a_relay(site: Site) -> None:
    """The error names the missing setting."""
    outbox = Outbox(WorkQueue(site.client, site.metrics), SpoolBudget(), OutgoingPolicy("mx"), None)
    with pytest.raises(NotSentError, match="smtp_relay"):
        await outbox.prepare("alice", site.incarnation, REDIRECT)


async def test_a_restricted_certificate_is_reported(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A gateway that may not poll says so once, even if the store was unavailable at its start."""
    failures: list[errors.MailraftError] = [errors.UnavailableError("down")]
    failures += [errors.AccountNotAllowedError("limited")] * 2

    async def list_shards(_: AsyncClient) -> list[int]:
        if not failures:
            await asyncio.Event().wait()
        raise failures.pop(0)

    monkeypatch.setattr(runner, "list_shards", list_shards)
    site.start_gateway(poll_interval_s=0.001)
    await wait_until(lambda: not failures)
    assert caplog.text.count("its certificate is restricted") == 1
    name = "mailraft_gateway_queue_poll_failed"
    assert site.registry.get_sample_value(name, {"kind": "smtp"}) == 1


async def enqueue_restricted(site: Site, composer: Outbox, mail: OutgoingMail) -> None:
    """Commit an entry as the server passes it on for a restricted certificate."""
    prepared = await composer.prepare("alice", site.incarnation, mail)
    puts = [{"name": each.name, "put": {"content": each.content}} for each in prepared.changes]
    request = WriteDocumentsRequest(account_id="alice", changes=puts)
    filtered = filter_request("", request, AccountScope(("alice",))).request
    pairs = zip(prepared.changes, filtered.changes, strict=True)
    changes = [replace(old, content=new.put.content) for old, new in pairs]
    await site.client.write_documents("alice", changes)


@pytest.mark.parametrize(
    ("action", "sender", "content", "is_sent"),
    [
        ("notify", "alice@x.org", b"From: Alice <alice@x.org>\r\n\r\n", True),
        ("vacation", "", b"From: alice@x.org\r\n\r\n", True),
        ("redirect", "alice@x.org", b"From: bob@x.org\r\n\r\n", True),
        ("redirect", "bob@x.org", b"From: alice@x.org\r\n\r\n", False),
        ("redirect", "bob@x.org", b"X-Sieve-Redirected-From: alice@x.org\r\n\r\n", True),
        ("redirect", "alice@x.org", b"X-Sieve-Redirected-From: bob@x.org\r\n\r\n", False),
        ("redirect", "", b"From: bob@x.org\r\n\r\n", False),
        ("notify", "alice@x.org", b"From: bob@x.org\r\n\r\n", False),
        ("notify", "", b"From: alice@x.org,\r\n bob@x.org\r\n\r\n", False),
        ("notify", "", b"From: alice@x.org\r\nA: b\rFrom: bob@x.org\r\n\r\n", False),
        ("notify", "", b"From: alice@x.org\r\n", False),
        ("notify", "", b"Subject: no author\r\n\r\n", False),
    ],
)
async def test_a_restricted_caller_sends_only_as_its_account(
    site, action, sender, content, is_sent
):
    """Another gateway checks the envelope and the header of the entry."""

    async def find_senders(address):
        return [address.partition("@")[0]]

    mail = replace(REDIRECT, action=action, sender=sender, content=content)
    await enqueue_restricted(site, site.add_gateway(), mail)
    site.start_gateway().sender_check.find_senders = find_senders
    await wait_until(site.is_empty)
    assert site.relay.messages == ([content] if is_sent else [])
    assert not any("bob@x.org" in each for each in site.relay.commands)


@pytest.mark.parametrize(
    ("fallback", "step", "is_sent"),
    [("alice@x.org", "MAIL", True), ("alice@x.org", ".", False), ("bob@x.org", "MAIL", False)],
)
async def test_a_refused_null_sender_is_replaced(site, fallback, step, is_sent):
    """The replacement must be an address of the account, and other refusals are final."""

    async def find_senders(address):
        return [address.partition("@")[0]]

    content = b"From: alice@x.org\r\n\r\n"
    mail = replace(REDIRECT, action="vacation", sender="", content=content)
    await enqueue_restricted(site, site.add_gateway(), replace(mail, fallback_sender=fallback))
    site.relay.replies = {step: ["501 Invalid MAIL FROM address provided"]}
    site.start_gateway().sender_check.find_senders = find_senders
    await wait_until(site.is_empty)
    senders = [each.split()[1] for each in site.relay.commands if each.startswith("MAIL")]
    assert senders == (["FROM:<>", "FROM:<alice@x.org>"] if is_sent else ["FROM:<>"])
    assert site.relay.messages == ([content] if is_sent else [])


async def test_a_restricted_gateway_sends_its_own_redirects(site: Site) -> None:
    """The gateway that has composed an entry keeps the original sender."""
    await enqueue_restricted(site, site.start_gateway(), REDIRECT)
    await wait_until(site.is_empty)
    assert site.relay.messages == [HEADER]


async def test_a_replaced_chunk_is_not_sent(site: Site) -> None:
    """The envelope of a trusted entry cannot be used for another message."""
    prepared = await site.enqueue()
    forged = PutDocument(prepared.ref.get_chunk_name(0), HEADER.upper())
    await site.client.write_documents("alice", [forged])
    site.start_gateway()
    await wait_until(site.is_empty)
    assert site.relay.messages == []
