"""Submits mail to a gateway in the test process, and observes what its queue does with it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from prometheus_client import CollectorRegistry

from api_site import ApiSite, run_api_site
from mailraft.accounts.queue import admin
from mailraft.accounts.queue.entries import SUBMISSION_KINDS
from mailraft.client import Consistency
from mailraft.gateway.delivery import submissions
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.v1 import submission_pb2 as pb
from scripted_relay import ScriptedRelay, run_relay, wait_until

ANNA = "anna@example.org"
BOB = "bob@example.org"
CAROL = "carol@example.com"
DAVE = "dave@example.com"


class ReleaseSite:
    """The accounts of Anna and Bob, and a scripted relay."""

    def __init__(self, api: ApiSite, relay: ScriptedRelay) -> None:
        self.api = api
        self.relay = relay
        self.client = api.connect()
        self.registry = CollectorRegistry()

    async def start_gateway(
        self,
        *,
        has_relay: bool = True,
        verp: bool = False,
        limits: dict[str, float] | None = None,
        **policy: float,
    ) -> None:
        """Start a gateway, which serves the following calls. It retries only after a flush."""
        defaults = {
            "poll_interval_s": 0.05,
            "backoff_min_s": 3_600,
            "service_down_backoff_max_s": 3_600,
            "takeover_wait_s": 0,
        }
        if "concurrency" in policy:  # Such a test relies on the order of the attempts.
            defaults["concurrency_max"] = policy["concurrency"]
        changed = replace(submissions.SUBMISSION_POLICY, **(defaults | policy))
        self.registry = CollectorRegistry()
        relay = SmtpRelay(self.relay.address, verp=verp, **(limits or {}))
        with patch.object(submissions, "SUBMISSION_POLICY", changed):
            await self.api.start_gateway(
                domains=["example.org"],
                lmtp="127.0.0.1:0",
                smtp_relay=relay if has_relay else None,
                registry=self.registry,
            )
        self.client = self.api.connect(via="gateway")

    async def send(
        self, *recipients: str, sender: str = ANNA, rest: bytes = b"\r\nHello\r\n", **options: Any
    ) -> pb.Submission:
        """Submit a message in Anna's account. `rest` follows its first header fields."""
        raw = f"From: {sender}\r\nSubject: Offer\r\n".encode() + rest
        return await self.client.send(ANNA, raw, rcpt_to=recipients, **options)

    async def list_entries(self) -> list[admin.ListedEntry]:
        """Return the queued submissions."""
        return [each async for each in admin.list_entries(self.client, SUBMISSION_KINDS)]

    async def wait_for_queue(self, *states: str) -> None:
        """Wait until the entries of the queue have exactly these states."""

        async def has_states() -> bool:
            return tuple(each.state for each in await self.list_entries()) == states

        await wait_until(has_states)

    async def flush(self) -> None:
        """Retry the only entry once it has been deferred, and wait until it is gone."""
        await self.wait_for_queue("deferred")
        [entry] = await self.list_entries()
        assert await admin.flush_entry(self.client, entry)
        await self.wait_for_queue()

    async def read_status(self, submission: pb.Submission, account: str = ANNA) -> list[str]:
        """Return a text such as "FAILED 5.1.1" for each recipient."""
        current = await self.client.get_submission(account, submission.id)
        texts = (f"{pb.RecipientState.Name(r.state)} {r.status_code}" for r in current.recipients)
        return [each.removeprefix("RECIPIENT_STATE_").strip() for each in texts]

    async def read_inbox(self, account: str = ANNA) -> list[bytes]:
        """Return the messages in an INBOX."""
        page = await self.client.list_messages(account, "INBOX", consistency=Consistency.LEASE)
        return [await self.client.fetch_body(account, each.id) for each in page.messages]

    def list_commands(self, name: str) -> list[str]:
        """Return the SMTP commands with a name that the relay has received."""
        return [each for each in self.relay.commands if each.startswith(name)]


@asynccontextmanager
async def run_release_site(directory: Path) -> AsyncIterator[ReleaseSite]:
    """Run a site that has no gateway yet."""
    async with run_relay() as relay, run_api_site(directory, gateways=0) as api:
        relay.extensions += ("DSN",)
        site = ReleaseSite(api, relay)
        await site.client.create_account(ANNA)
        await site.client.create_account(BOB)
        yield site
