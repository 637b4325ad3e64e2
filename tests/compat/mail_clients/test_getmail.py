"""Tests that getmail retrieves the mail of a new account without any setup on the server."""

import asyncio
import os
import shutil
import subprocess
from pathlib import Path

import pytest

import imap_gateway
from imap_client import connect_client
from mailraft.client import AsyncClient
from mailraft.gateway.imap import ImapSettings

CONFIG = """\
[retriever]
type = SimpleIMAPRetriever
server = 127.0.0.1
port = {port}
username = alice
password = {password}
mailboxes = {mailboxes}
move_on_delete = Trash

[destination]
type = MDA_external
path = /bin/sh
arguments = ("-c", "cat >> {home}/retrieved")
allow_root_commands = true

[options]
read_all = false
delete = {delete}
"""


def run_getmail(home: Path, port: int, mailboxes: str, delete: bool) -> bytes:
    """Run getmail, and return all mail that it has retrieved so far."""
    config = CONFIG.format(
        port=port, password=imap_gateway.PASSWORD, home=home, mailboxes=mailboxes, delete=delete
    )
    (home / "getmailrc").write_text(config)
    process = subprocess.run(
        [shutil.which("getmail") or "getmail", "--getmaildir", home],
        env={"HOME": str(home), "PATH": os.defpath},
        capture_output=True,
        timeout=50,
        check=False,
    )
    assert (process.returncode, process.stderr) == (0, b""), process.stdout
    return (home / "retrieved").read_bytes()


@pytest.mark.skipif(not shutil.which("getmail"), reason="getmail is not installed")
@pytest.mark.timeout(120)
async def test_new_account(tmp_path: Path) -> None:
    """The getmail client retrieves each message once, and moves deleted ones to Trash."""
    settings = ImapSettings(plain_login=True, default_mailboxes=True)
    async with (
        imap_gateway.run_single_node(tmp_path / "node") as address,
        AsyncClient(address, insecure=True) as mail,
        imap_gateway.run_gateway(address, settings) as port,
    ):
        await mail.create_account("alice")
        await mail.append("alice", [b"Subject: mail %d\r\n\r\ntext\r\n" % n for n in range(3)])
        await asyncio.to_thread(run_getmail, tmp_path, port, "ALL", delete=False)
        await mail.append("alice", [b"Subject: mail 3\r\n\r\ntext\r\n"])
        retrieved = await asyncio.to_thread(run_getmail, tmp_path, port, '("INBOX",)', delete=True)
        assert [retrieved.count(b"Subject: mail %d" % n) for n in range(4)] == [1] * 4
        async with connect_client(port) as imap_client:
            assert await imap_client.ok("STATUS INBOX (MESSAGES)") == [
                '* STATUS "INBOX" (MESSAGES 0)'
            ]
            assert await imap_client.ok("STATUS Trash (MESSAGES)") == [
                '* STATUS "Trash" (MESSAGES 4)'
            ]
