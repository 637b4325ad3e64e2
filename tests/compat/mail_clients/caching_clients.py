"""Clients that keep their own copy of an account's mail, and that report what they download.

The method `synchronize` of each returns the sorted subjects of the messages that it has downloaded.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
from functools import partial
from pathlib import Path

from listeners import run_listener
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.v1 import (
    account_pb2,
    blob_pb2,
    common_pb2,
    delivery_pb2,
    message_service_pb2,
)
from plain_stubs import CALL_DEADLINE_S, ClusterStubs

ACCOUNT = "alice"
PASSWORD = "secret"  # noqa: S105
JMAP_JAM = Path(__file__).parents[3] / "build/jmap-jam/node_modules"
RUN_DEADLINE_S = 120

_MBSYNC_CONFIG = """\
IMAPStore far
Host 127.0.0.1
Port {port}
User {account}
Pass {password}
SSLType None
AuthMechs LOGIN

MaildirStore near
Inbox {home}/INBOX

Channel mail
Far :far:
Near :near:
Create Near
Expunge Both
SyncState *
"""
# Every other destination forks, and getmail 6.18 waits in vain for a child that exits too quickly.
_GETMAIL_CONFIG = """\
[retriever]
type = {retriever}
server = 127.0.0.1
port = {port}
username = {account}
password = {password}

[destination]
type = MDA_lmtp
host = 127.0.0.1
port = {lmtp_port}
override = {account}@localhost

[options]
read_all = false
delete = false
"""


def make_message(subject: str) -> bytes:
    """Return a message whose Message-ID follows from its subject."""
    head = f"From: bob@example.org\r\nMessage-ID: <{subject}@example.org>\r\nSubject: {subject}"
    return f"{head}\r\n\r\nText\r\n".encode()


def _find_subjects(mail: bytes) -> list[str]:
    return sorted(re.findall(r"^Subject: (\S+)", mail.decode(), re.MULTILINE))


class _Program:
    """A client that is a program with a home directory."""

    def __init__(self, home: Path) -> None:
        self._home = home
        home.mkdir()

    def _write_config(self, name: str, template: str, address: str, **values: str) -> Path:
        port = split_address(address)[1]
        text = template.format(
            port=port, account=ACCOUNT, password=PASSWORD, home=self._home, **values
        )
        (self._home / name).write_text(text)
        return self._home / name

    async def _run(self, program: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return await asyncio.to_thread(
            subprocess.run,
            [shutil.which(program) or program, *arguments],
            env={"HOME": str(self._home), "PATH": os.defpath},
            capture_output=True,
            text=True,
            timeout=RUN_DEADLINE_S,
            check=False,
        )


class Mbsync(_Program):
    """A Maildir that mbsync keeps equal to the INBOX, with deletions in both directions."""

    async def run(self, cluster: LocalCluster) -> subprocess.CompletedProcess[str]:
        """Run mbsync, which may fail."""
        config = self._write_config("mbsyncrc", _MBSYNC_CONFIG, cluster.imap_address)
        return await self._run("mbsync", "--config", config, "mail")

    async def synchronize(self, cluster: LocalCluster) -> list[str]:
        """Run mbsync, which must succeed."""
        before = self.read_maildir()
        process = await self.run(cluster)
        assert process.returncode == 0, process.stderr
        return sorted(each for name, each in self.read_maildir().items() if name not in before)

    def read_maildir(self) -> dict[str, str]:
        """Return the subjects by the part of the file name that is unique to each download."""
        files = [*self._home.glob("INBOX/new/*"), *self._home.glob("INBOX/cur/*")]
        return {e.name.partition(",")[0]: _find_subjects(e.read_bytes())[0] for e in files}


class Getmail(_Program):
    """A getmail that leaves the mail on the server. `protocol` is IMAP or POP3."""

    def __init__(self, home: Path, protocol: str) -> None:
        super().__init__(home)
        self._protocol = protocol

    async def synchronize(self, cluster: LocalCluster) -> list[str]:
        """Retrieve the mail that getmail has not seen."""
        address = cluster.imap_address if self._protocol == "IMAP" else cluster.pop3_address
        retriever = f"Simple{self._protocol}Retriever"
        retrieved = bytearray()
        async with run_listener(partial(_receive_mail, retrieved)) as port:
            self._write_config(
                "getmailrc", _GETMAIL_CONFIG, address, retriever=retriever, lmtp_port=str(port)
            )
            process = await self._run("getmail", "--getmaildir", self._home)
        assert (process.returncode, process.stderr) == (0, ""), process.stdout + process.stderr
        return _find_subjects(retrieved)


async def _receive_mail(
    retrieved: bytearray, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Serve an LMTP connection, and append every message to `retrieved`."""
    writer.write(b"220 localhost\r\n")
    while command := await reader.readline():
        if command.upper().startswith(b"DATA"):
            writer.write(b"354 Go ahead\r\n")
            retrieved += await reader.readuntil(b"\r\n.\r\n")
        writer.write(b"250 OK\r\n")


class JmapJam(_Program):
    """A program on the library jmap-jam, which keeps its first accountId, its IDs and its state."""

    def __init__(self, home: Path) -> None:
        super().__init__(home)
        self._script = shutil.copy(Path(__file__).with_name("jmap_sync.mjs"), home)
        (home / "node_modules").symlink_to(JMAP_JAM)

    async def synchronize(self, cluster: LocalCluster) -> list[str]:
        """Download the Emails whose IDs are not in the cache."""
        login = f"{ACCOUNT}:{PASSWORD}"
        cache = self._home / "cache.json"
        process = await self._run("node", self._script, cluster.jmap_session_url, login, cache)
        assert process.returncode == 0, process.stderr
        return sorted(json.loads(process.stdout))


class StubService:
    """A service that has only the generated gRPC stubs. `subjects` is its table of message IDs."""

    def __init__(self) -> None:
        self.subjects: dict[str, str] = {}
        self._incarnation = ""

    async def deliver(self, cluster: LocalCluster, subject: str, request_id: bytes) -> str:
        """Deliver a message, and return its ID."""
        delivery = delivery_pb2.Delivery(
            request_id=request_id,
            content={"raw": make_message(subject)},
            recipients=[{"account_id": ACCOUNT}],
        )
        request = delivery_pb2.DeliverMessagesRequest(deliveries=[delivery])
        async with ClusterStubs(cluster) as stubs:
            response = await stubs.router.messages.DeliverMessages(request, timeout=CALL_DEADLINE_S)
        [result] = response.results[0].recipients
        assert result.code == 0, result
        return result.message_id

    async def fetch_subject(self, cluster: LocalCluster, message_id: str) -> str:
        """Download a message by its ID."""
        request = blob_pb2.GetBlobRequest(
            account_id=ACCOUNT, message_id=message_id, read_options=self._get_read_options()
        )
        async with ClusterStubs(cluster) as stubs:
            response = await stubs.router.blobs.GetBlob(request, timeout=CALL_DEADLINE_S)
        return _find_subjects(response.content.raw)[0]

    async def synchronize(self, cluster: LocalCluster) -> list[str]:
        """Download the messages whose IDs are not in the table, from the same incarnation."""
        async with ClusterStubs(cluster) as stubs:
            if not self._incarnation:
                lookup = account_pb2.GetAccountRequest(account_id=ACCOUNT)
                found = await stubs.router.accounts.GetAccount(lookup, timeout=CALL_DEADLINE_S)
                self._incarnation = found.account.incarnation
            request = message_service_pb2.ListMessagesRequest(
                account_id=ACCOUNT,
                mailbox_role=common_pb2.MAILBOX_ROLE_INBOX,
                read_options=self._get_read_options(),
            )
            page = await stubs.router.messages.ListMessages(request, timeout=CALL_DEADLINE_S)
        assert not page.next_page_token
        new_ids = [each.id for each in page.messages if each.id not in self.subjects]
        for message_id in new_ids:
            self.subjects[message_id] = await self.fetch_subject(cluster, message_id)
        return sorted(self.subjects[each] for each in new_ids)

    def _get_read_options(self) -> common_pb2.ReadOptions:
        return common_pb2.ReadOptions(incarnation=self._incarnation)
