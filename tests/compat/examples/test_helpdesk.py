"""Runs examples/node/helpdesk.js against `mailraft up` and a private Postfix instance."""

import asyncio
import email
import email.policy
import json
import smtplib
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from email.headerregistry import Address
from email.message import EmailMessage
from pathlib import Path
from typing import Any

import pytest

import commands
from listeners import run_listener
from local_up import run_up
from postfix_instance import Postfix, find_missing_requirement, run_postfix
from three_nodes import wait_until

PARSER = Path(__file__).parents[3] / "build/postal-mime/parse.mjs"
DEADLINE_S = 120  # This only ends a test that hangs.

TEAM = Address("Büro Zürich, Hilfe", addr_spec="help@example.org")
CUSTOMER = Address("Þóra Müller", addr_spec="thora@example.net")
FORMER_CUSTOMER = Address("José", addr_spec="gone@example.net")
ARCHIVE = "archive@example.net"
# The subject and the file name are long enough to be folded.
SUBJECT = "Der Drucker im Büro läuft seit Montag nicht mehr, 打印机坏了，请尽快帮忙 🖨"
FILE_NAME = "Lösung für den Papierstau im großen Drucker 打印机说明书.pdf"
FILE_CONTENT = bytes(range(256)) * 8 + b"\r\n.\r\n"

SETUP_COMMANDS = (
    "account create anna@example.org --password-stdin",
    "account create bob@example.org --password-stdin",
    "alias set a.berg@example.org anna@example.org",
    "share create help@example.org --member anna@example.org",
    "certs issue desk --permissions read,modify,send,login --domains example.org",
)
POSTFIX_SETTINGS = {
    "myhostname": "mail.example.org",
    "mydestination": "",
    "virtual_mailbox_domains": "example.org",
    # Postfix must accept this recipient and then bounce it, instead of refusing it at RCPT.
    "transport_maps": "inline:{ {gone@example.net = error:5.1.1 No such customer} }",
    "smtpd_reject_unlisted_recipient": "no",
    "enable_threaded_bounces": "yes",
    # By default, Postfix removes Bcc itself, which would hide a leak.
    "message_drop_headers": "",
}

pytestmark = pytest.mark.timeout(600)


class TcpProxy:
    """Forwards connections to `target`, and closes them at once while it is empty."""

    def __init__(self) -> None:
        self.target = ""
        self._writers: list[asyncio.StreamWriter] = []

    def disconnect(self) -> None:
        """Break all connections, and forward no new ones until `target` is set again."""
        self.target = ""
        for writer in self._writers:
            writer.transport.abort()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection in both directions."""
        if not self.target:
            return
        self._writers.append(writer)
        host, port = self.target.split(":")
        target_reader, target_writer = await asyncio.open_connection(host, port)
        await asyncio.gather(self._copy(reader, target_writer), self._copy(target_reader, writer))

    @staticmethod
    async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(ConnectionError):
                while data := await reader.read(65536):
                    writer.write(data)
                    await writer.drain()
        finally:
            writer.close()


@dataclass
class HelpDesk:
    """Holds the running example, the proxy to its router, and Postfix."""

    process: asyncio.subprocess.Process
    router_proxy: TcpProxy
    postfix: Postfix
    notices: list[str] = field(default_factory=list)
    output: list[str] = field(default_factory=list)

    async def run(self, command: str, expect: str = "ok") -> str:
        """Enter a command, check the start of its last line, and return the other lines."""
        self.output.clear()
        self.process.stdin.write(f"{command}\n".encode())
        while not (self.output and self.output[-1].startswith(("ok", "error: "))):
            await self._read_line()
        assert self.output[-1].startswith(expect), self.output
        return "\n".join(self.output[:-1])

    async def wait_for_notice(self, text: str) -> str:
        """Return the first notice that contains the text."""
        while not (found := [each for each in self.notices if text in each]):
            await self._read_line()
        return found[0]

    async def wait_for_mail(self, text: str) -> str:
        """Return the thread ID of the new message whose notice contains the text."""
        notice = await self.wait_for_notice(text)
        return notice.removeprefix("new mail: ").split()[0]

    async def _read_line(self) -> None:
        data = await asyncio.wait_for(self.process.stdout.readline(), DEADLINE_S)
        assert data, "the help desk has ended"
        line = data.decode().rstrip("\n")
        # A notice can appear in the middle of the output of any command.
        if line.startswith(("watching ", "new mail: ", "retrying: ")):
            self.notices.append(line)
        else:
            self.output.append(line)


@pytest.fixture
async def desk(node_example: Path) -> AsyncIterator[HelpDesk]:
    """Yield a help desk in which nobody has logged in yet."""
    if reason := find_missing_requirement():
        pytest.skip(reason)
    if not PARSER.exists():
        pytest.skip("postal-mime is not installed: run `make examples`")
    async with AsyncExitStack() as stack:
        # Postfix and the gateway each need the other's port at their start.
        lmtp_proxy = TcpProxy()
        lmtp_port = await stack.enter_async_context(run_listener(lmtp_proxy.serve))
        settings = POSTFIX_SETTINGS | {"virtual_transport": f"lmtp:inet:127.0.0.1:{lmtp_port}"}
        postfix = await stack.enter_async_context(
            run_postfix(settings, {"mynetworks": "127.0.0.1"})
        )
        relay = f"127.0.0.1:{postfix.submission_port}"
        addresses = stack.enter_context(run_up(node_example, 1, smtp_relay=relay))
        lmtp_proxy.target = addresses["lmtp"]
        for command in SETUP_COMMANDS:
            await commands.run(*command.split(), directory=node_example, stdin="correct horse\n")
        router_proxy = TcpProxy()
        router_proxy.target = addresses["router"]
        port = await stack.enter_async_context(run_listener(router_proxy.serve))
        arguments = [".mailraft/certs", TEAM.addr_spec, TEAM.display_name, f"127.0.0.1:{port}"]
        process = await asyncio.create_subprocess_exec(
            "node",
            "helpdesk.js",
            *arguments,
            cwd=node_example,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            yield HelpDesk(process, router_proxy, postfix)
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()


def write_to_team(postfix: Postfix, author: Address, subject: str, text: str) -> None:
    """Hand a customer's message to Postfix."""
    message = EmailMessage()
    message["From"] = author
    message["To"] = TEAM.addr_spec
    message["Subject"] = subject
    message["Message-ID"] = f"<question.{author.addr_spec}>"
    message.set_content(text)
    # Without a host name, smtplib would look up its own in the DNS.
    with smtplib.SMTP("127.0.0.1", postfix.smtp_port, "mail.example.net", DEADLINE_S) as smtp:
        smtp.send_message(message)


def parse_with_python(raw: bytes) -> dict[str, Any]:
    """Return the fields of a message as Python's `email` reads them."""
    message = email.message_from_bytes(raw, policy=email.policy.strict)
    return {
        "from": [[each.display_name, each.addr_spec] for each in message["From"].addresses],
        "to": [[each.display_name, each.addr_spec] for each in message["To"].addresses],
        "bcc": message["Bcc"],
        "subject": message["Subject"],
        "in_reply_to": message["In-Reply-To"],
        "first_line": message.get_body().get_content().splitlines()[0],
        "attachments": [
            [each.get_filename(), each.get_content().hex()] for each in message.iter_attachments()
        ],
    }


def parse_with_postal_mime(raw: bytes) -> dict[str, Any]:
    """Return the fields of a message as postal-mime reads them."""
    return json.loads(subprocess.check_output(["node", PARSER], input=raw))


async def check_login(desk: HelpDesk) -> None:
    """Check that only a member of the team can log in, who may type an alias in mixed case."""
    await desk.run("login anna@example.org wrong", expect="error: ")
    await desk.run("login bob@example.org correct horse", expect="error: You have no access")
    await desk.run("inbox", expect="error: Log in first.")
    assert (
        await desk.run("login A.Berg@Example.ORG correct horse") == "logged in as anna@example.org"
    )
    await desk.wait_for_notice("watching for new mail")


async def deliver_while_disconnected(desk: HelpDesk) -> None:
    """Store a second message while the feed is broken, so that only the cursor can find it."""
    router = desk.router_proxy.target
    desk.router_proxy.disconnect()
    await desk.wait_for_notice("retrying: ")
    await asyncio.to_thread(write_to_team, desk.postfix, FORMER_CUSTOMER, "Invoice", "It is wrong.")
    await wait_until(lambda: desk.postfix.read_log().count("status=sent") == 2, DEADLINE_S)
    desk.router_proxy.target = router


async def check_reply(desk: HelpDesk, thread_id: str, attachment: Path) -> None:
    """Answer the customer, and check with two parsers what Postfix has relayed."""
    opened = await desk.run(f"open {thread_id}")
    assert "It has a paper jam." in opened
    assert "\x1b" not in opened
    await desk.run(f"attach {attachment}")
    await desk.run(f"bcc {ARCHIVE}")
    await desk.run(f"reply {opened.split()[0]} Grüße, die Lösung liegt bei.")
    await wait_until(lambda: len(desk.postfix.relayed) >= 2, DEADLINE_S)
    expected = {
        "from": [[TEAM.display_name, TEAM.addr_spec]],
        "to": [[CUSTOMER.display_name, CUSTOMER.addr_spec]],
        "bcc": None,
        "subject": f"Re: {SUBJECT}",
        "in_reply_to": f"<question.{CUSTOMER.addr_spec}>",
        "first_line": "Grüße, die Lösung liegt bei.",
        "attachments": [[FILE_NAME, FILE_CONTENT.hex()]],
    }
    raw = dict(desk.postfix.relayed)[CUSTOMER.addr_spec]
    assert parse_with_python(raw) == expected
    assert parse_with_postal_mime(raw) == expected
    assert ARCHIVE.encode() not in raw
    assert f"{SUBJECT} (0 of 2 unread)" in await desk.run("inbox")
    assert f"attachment: {FILE_NAME}" in await desk.run(f"open {thread_id}")


async def check_bounce(desk: HelpDesk, thread_id: str) -> None:
    """Answer an address that Postfix bounces, and check the report and the recipient's status."""
    opened = await desk.run(f"open {thread_id}")
    queued = await desk.run(f"reply {opened.split()[0]} We have corrected it.")
    assert queued == f"queued for {FORMER_CUSTOMER.addr_spec}"
    report_thread_id = await desk.wait_for_mail("Undelivered Mail Returned to Sender")
    assert report_thread_id == thread_id
    assert "No such customer" in await desk.run(f"open {report_thread_id}")
    # The report and the status are separate writes.
    async with asyncio.timeout(DEADLINE_S):
        while "FAILED" not in (sent := await desk.run("sent")):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert sent.startswith(f"{thread_id} {FORMER_CUSTOMER.addr_spec} FAILED 5.1.1 ")


async def test_agent_answers_customers(desk: HelpDesk, tmp_path: Path) -> None:
    """An agent logs in, is told of each message once, searches, replies and sees a bounce."""
    await check_login(desk)
    await asyncio.to_thread(
        write_to_team, desk.postfix, CUSTOMER, SUBJECT, "It has a paper jam.\x1b[0m"
    )
    printer_thread_id = await desk.wait_for_mail(SUBJECT)
    await deliver_while_disconnected(desk)
    invoice_thread_id = await desk.wait_for_mail("José: Invoice")

    inbox = await desk.run("inbox")
    assert f"{invoice_thread_id} José: Invoice (1 of 1 unread)" in inbox
    assert inbox.endswith("threads: 2")
    found = await desk.run('search from:muller "PAPER JAM"')
    assert found.startswith(f"{printer_thread_id} {CUSTOMER.display_name}: {SUBJECT}")
    assert found.endswith("threads: 1")

    attachment = tmp_path / FILE_NAME
    attachment.write_bytes(FILE_CONTENT)
    await check_reply(desk, printer_thread_id, attachment)
    await check_bounce(desk, invoice_thread_id)
    assert sum(each.startswith("new mail: ") for each in desk.notices) == 3
    assert sorted(each for each, _ in desk.postfix.relayed) == [ARCHIVE, CUSTOMER.addr_spec]
