"""Tests `smtp_relay_verp` with a real Postfix that replaces the Message-ID and bounces late."""

from __future__ import annotations

import asyncio
import smtplib
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import pytest_asyncio

from listeners import run_listener
from mailraft.accounts.aliases.table import set_alias
from mailraft.accounts.renaming.account import rename_account
from mailraft.cluster.setup.host_files import postfix_settings
from mailraft.v1.submission_pb2 import Submission
from postfix_instance import SBIN, Postfix, find_missing_requirement, run_postfix
from released_mail import ANNA, CAROL, DAVE, ReleaseSite, run_release_site
from scripted_relay import wait_until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(180)]

UNKNOWN = "unknown@gone.example"


@dataclass
class BouncingSite:
    """A Postfix with the settings of the setup, which defers the mail for UNKNOWN until a flush."""

    site: ReleaseSite
    postfix: Postfix

    async def send(self, account: str, sender: str) -> Submission:
        """Send a message, and wait until Postfix has accepted it and deferred one recipient."""
        raw = f"From: {sender}\r\nSubject: Offer\r\n\r\nHello\r\n".encode()
        sent = await self.site.client.send(account, raw, rcpt_to=[CAROL, UNKNOWN])
        await self.site.wait_for_queue()

        async def is_deferred() -> bool:
            return any(
                each.is_file() for each in (self.postfix.directory / "queue/deferred").rglob("*")
            )

        await wait_until(is_deferred)
        assert await self.site.read_status(sent, account) == ["RELAYED 2.0.0"] * 2
        return sent

    async def bounce(self, receiver: str) -> bytes:
        """Expire the deferred mail, and return the report that the receiver gets."""
        before = await self.site.read_inbox(receiver)
        assert await self._run("postsuper", "-e", "ALL") == 0
        # `postqueue -f` would need a pickup service. The queue manager drops a slow trigger.
        while await self._run("postkick", "public", "qmgr", "FAD"):
            pass

        async def has_report() -> bool:
            return len(await self.site.read_inbox(receiver)) > len(before)

        await wait_until(has_report)
        [report] = set(await self.site.read_inbox(receiver)) - set(before)
        return report

    async def _run(self, program: str, *arguments: str) -> int:
        process = await asyncio.create_subprocess_exec(
            SBIN / program, "-c", self.postfix.directory / "etc", *arguments
        )
        return await process.wait()


async def refuse_session(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Act as an SMTP server that is out of service."""
    writer.write(b"421 4.3.2 try again later\r\n")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bouncing(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[BouncingSite]:
    """Yield a site whose bounces have neither the envelope ID nor the original Message-ID."""
    if reason := find_missing_requirement():
        pytest.skip(reason)
    async with (
        run_release_site(tmp_path_factory.mktemp("verp")) as site,
        run_listener(refuse_session) as down_port,
    ):
        listeners = dict.fromkeys(
            ("lmtp", "postfix_maps", "postfix_sasl", "postfix_policy"), "127.0.0.1:0"
        )
        await site.api.start_gateway(domains=["example.org"], **listeners)
        addresses = {name.removeprefix("postfix_"): site.api.addresses[name] for name in listeners}
        main, _, _ = postfix_settings("mail.example.org", ["example.org"], **addresses)
        settings = {name: value for name, value in main.items() if "_tls_" not in name} | {
            "mydestination": "",
            "smtpd_discard_ehlo_keywords": "dsn",
            # New mail also names its own ID in References.
            "header_checks": (
                "regexp:{ {/^Message-ID:/ REPLACE Message-ID: <new@relay.example>},"
                " {/^References:/ IGNORE} }"
            ),
            "transport_maps": f"inline:{{ gone.example=smtp:[127.0.0.1]:{down_port} }}",
        }
        async with run_postfix(settings, {"mynetworks": "127.0.0.1"}) as postfix:
            site.relay.address = f"127.0.0.1:{postfix.submission_port}"
            await site.start_gateway(verp=True)
            yield BouncingSite(site, postfix)


@pytest.mark.parametrize(
    ("account", "sender", "targets"),
    [
        ("carl@example.org", "carl@example.org", []),
        ("bare", "Bare@example.org", []),
        ("erik", "billing@example.org", ["erik"]),
        ("fay", "team@example.org", ["fay", "bob@example.org"]),
        ("gus", "fwd@example.org", ["gus", DAVE]),
        ("jörg", "jörg@example.org", []),
    ],
)
async def test_a_late_bounce_finds_its_submission(
    bouncing: BouncingSite, account: str, sender: str, targets: list[str]
) -> None:
    """The return path passes Postfix's lookups as the address of an account or of an alias."""
    client = bouncing.site.client
    await client.create_account(account)
    if targets:
        await set_alias(client, sender, targets)
    sent = await bouncing.send(account, sender)
    report = await bouncing.bounce(account)
    assert sent.header_message_id.encode() not in report
    assert b"Original-Envelope-Id" not in report
    assert await bouncing.site.read_status(sent, account) == ["RELAYED 2.0.0", "FAILED 4.3.2"]


async def test_a_bounce_after_a_rename(bouncing: BouncingSite) -> None:
    """The return path has the old name, which has become an alias."""
    client = bouncing.site.client
    await client.create_account("old@example.org")
    sent = await bouncing.send("old@example.org", "old@example.org")
    await rename_account(client, "old@example.org", "new@example.org", operator=client)
    await bouncing.bounce("new@example.org")
    assert (await bouncing.site.read_status(sent, "new@example.org"))[1] == "FAILED 4.3.2"


async def test_a_bounce_from_another_server(bouncing: BouncingSite) -> None:
    """Postfix accepts the return path as a recipient, and the report needs nothing else."""
    site = bouncing.site
    raw = f"From: {ANNA}\r\n\r\nHello\r\n".encode()
    sent = await site.client.send(ANNA, raw, rcpt_to=[CAROL])
    await site.wait_for_queue()
    report = f"X-Failed-Recipients: {CAROL}\r\nSubject: Failure\r\n\r\n550 5.1.1 No such user\r\n"

    def return_report() -> None:
        with smtplib.SMTP("127.0.0.1", bouncing.postfix.smtp_port, "mx.example.com") as smtp:
            smtp.sendmail("", [f"anna+{sent.id}@example.org"], report)

    await asyncio.to_thread(return_report)
    await wait_until(site.read_inbox)
    assert (await site.read_status(sent))[0].startswith("FAILED")
