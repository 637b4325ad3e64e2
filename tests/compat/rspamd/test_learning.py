"""Spam learning against a real rspamd."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import socket
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from tests.unit.gateway.test_spam_learning import run_gateway, wait_until_drained

from imap_gateway import run_single_node
from mailraft.accounts.lessons import Verdict
from mailraft.client import AsyncClient, MailboxRole, NewMessage
from mailraft.cluster.local.ports import choose
from mailraft.gateway.learning.rspamd import RspamdClient, RspamdEndpoint
from mailraft.gateway.queue.handler import ServiceDownError

pytestmark = [
    pytest.mark.skipif(not shutil.which("rspamd"), reason="rspamd is not installed"),
    pytest.mark.timeout(300),
]

# The stock configuration downloads maps and queries DNS lists. This one includes none of it, loads
# no modules, and has a socket of the test as its only name server.
CONFIGURATION = """
options {{
  filters = ""; tempdir = "{directory}"; hs_cache_dir = "{directory}"; url_tld = "{directory}/tld";
  disable_hyperscan = true; disable_monitoring = true;
  dns {{ nameserver = ["127.0.0.1:{dns_port}"]; }}
}}
logging {{ type = "console"; level = "info"; }}
actions {{ reject = 15; }}
classifier "bayes" {{
  tokenizer {{ name = "osb"; }}
  backend = "sqlite3"; min_tokens = 11; min_learns = 1;
  cache {{ path = "{directory}/cache.sqlite"; }}
  statfile {{ symbol = "BAYES_HAM"; spam = false; path = "{directory}/ham.sqlite"; }}
  statfile {{ symbol = "BAYES_SPAM"; spam = true; path = "{directory}/spam.sqlite"; }}
}}
worker "controller" {{
  bind_socket = "127.0.0.1:{port}"; count = 1; password = "reader"; enable_password = "teacher";
}}
"""


@pytest.fixture
async def url(tmp_path: Path) -> AsyncIterator[str]:
    """Run rspamd on the loopback interface, and yield the URL of its controller."""
    [port] = choose(1)
    with (
        tempfile.TemporaryDirectory() as name,
        socket.socket(type=socket.SOCK_DGRAM) as dns,
        (tmp_path / "rspamd.log").open("wb") as log,
    ):
        directory, command = Path(name), ["rspamd", "--no-fork", "--config", f"{name}/conf"]
        command += ["--var", f"DBDIR={name}", "--var", f"RUNDIR={name}"]
        if os.geteuid() == 0:
            shutil.chown(directory, "nobody")
            command += ["--user", "nobody", "--group", "nogroup"]
        dns.bind(("127.0.0.1", 0))
        (directory / "tld").write_text("org\n")
        (directory / "conf").write_text(
            CONFIGURATION.format(directory=name, port=port, dns_port=dns.getsockname()[1])
        )
        process = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)
        try:
            async with aiohttp.ClientSession() as session:
                while process.returncode is None:
                    try:
                        async with session.get(f"http://127.0.0.1:{port}/ping"):
                            break
                    except aiohttp.ClientError:
                        await asyncio.sleep(0.2)
            assert process.returncode is None, (tmp_path / "rspamd.log").read_text()
            yield f"http://127.0.0.1:{port}"
        finally:
            if process.returncode is None:
                process.terminate()
            await process.wait()


def build_message(seed: int) -> bytes:
    """Return a message with enough words for the Bayes classifier."""
    generator = random.Random(seed)
    words = ("".join(generator.choices("abcdefgh", k=7)) for _ in range(60))
    return f"From: a@example.org\r\nSubject: {seed}\r\n\r\n{' '.join(words)}\r\n".encode()


async def learn(endpoint: RspamdEndpoint, verdict: Verdict, message: bytes) -> str:
    """Post one message without a gateway, and return the result."""
    client = RspamdClient(endpoint)
    try:
        return (await client.learn(verdict, message))[0]
    finally:
        await client.close()


async def test_learning(url: str, tmp_path: Path) -> None:
    """Rspamd ends up with the last verdict on each message, and its refusals are understood."""
    endpoint, messages = RspamdEndpoint(url, "teacher"), [build_message(1), build_message(2)]
    async with (
        run_single_node(tmp_path / "node") as address,
        AsyncClient(address, insecure=True) as store,
    ):
        await store.create_account("alice")
        await store.create_mailbox("alice", "Junk", role=MailboxRole.JUNK)
        too_short = b"Subject: a\r\n\r\nb\r\n"
        await store.append("alice", [NewMessage(each) for each in (*messages, too_short)])
        async with run_gateway(store, endpoint) as gateway:
            for commands in (
                ("SELECT INBOX", "COPY 1 Junk"),
                ("MOVE 1:3 Junk",),
                ("SELECT Junk", "MOVE 3 INBOX"),
            ):
                await gateway.run(*commands)
                await wait_until_drained(store)
            outcomes = ("learned", "already_learned", "declined")
            assert [gateway.count("spam", each) for each in outcomes] == [2, 1, 1]
            assert gateway.count("ham", "learned") == 1
    assert await learn(endpoint, Verdict.SPAM, messages[0]) == "already_learned"
    assert await learn(endpoint, Verdict.HAM, messages[1]) == "already_learned"
    for wrong in (RspamdEndpoint(url, "reader"), RspamdEndpoint(f"{url}/wrong", "teacher")):
        with pytest.raises(ServiceDownError):
            await learn(wrong, Verdict.SPAM, messages[0])
