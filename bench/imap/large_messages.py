"""The memory of a gateway that receives 32 deliveries and 32 APPENDs of 45 MB at the same time."""

from __future__ import annotations

import asyncio
import base64
import random
import re
import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench import figures
from bench.harness import cpu_s, local_cluster
from bench.imap import measure
from bench.logins import PASSWORD, create_login
from mailraft.client import Consistency
from mailraft.cluster.control.topology.addresses import split_address

MESSAGES_PER_PROTOCOL = 32
SIZE_BYTES = 45_000_000
GROWTH_MAX_MIB = 512
TIMEOUT_S = 1_800.0  # the last message waits for all others


def _memory_mib(pid: int, field: str) -> float:
    found = re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    return int(found[1]) / 1024


def _send(address: str, parts: Sequence[bytes], success: bytes) -> None:
    """Send a whole session that ends with QUIT or LOGOUT, and check the responses."""
    with socket.create_connection(split_address(address), TIMEOUT_S) as link:
        for part in parts:
            link.sendall(part)
        with link.makefile("rb") as file:
            responses = file.read()
    if success not in responses:
        raise ValueError(responses[-300:])


def build_large_message() -> bytes:
    """Return a message of 45 MB whose body is random data in base64."""
    attachment = base64.encodebytes(random.Random(0).randbytes(SIZE_BYTES * 57 // 78))
    return b"Subject: video\r\n\r\n" + attachment.replace(b"\n", b"\r\n")


async def _table(count: int) -> list[str]:
    message = build_large_message()
    accounts = [f"user-{number}" for number in range(count)]
    async with local_cluster(gateway=True) as cluster, cluster.client(deadline_s=60) as mail:
        sessions = []
        for account in accounts:
            await create_login(mail, account)
            lmtp = f"LHLO bench\r\nMAIL FROM:<>\r\nRCPT TO:<{account}>\r\nDATA\r\n".encode()
            imap = f"a LOGIN {account} {PASSWORD}\r\nb APPEND INBOX {{{len(message)}+}}\r\n"
            sessions += [
                (cluster.lmtp_address, (lmtp, message, b".\r\nQUIT\r\n"), b"250 2.0.0"),
                (cluster.imap_address, (imap.encode(), message, b"\r\nc LOGOUT\r\n"), b"b OK"),
            ]
        pid = cluster.children()[-1].pid
        idle_mib, idle_cpu_s, start_s = _memory_mib(pid, "VmRSS"), cpu_s([pid]), time.monotonic()
        with ThreadPoolExecutor(len(sessions)) as pool:
            await asyncio.gather(
                *(asyncio.wrap_future(pool.submit(_send, *session)) for session in sessions)
            )
        elapsed_s, growth_mib = time.monotonic() - start_s, _memory_mib(pid, "VmHWM") - idle_mib
        used_cpu_s, arrived = cpu_s([pid]) - idle_cpu_s, 0
        for account in accounts:
            async for each in mail.iter_messages(account, consistency=Consistency.LINEARIZABLE):
                arrived += each.size_bytes >= len(message)
    if arrived != len(sessions) or growth_mib >= GROWTH_MAX_MIB:
        raise ValueError(f"{arrived} messages arrived; the gateway grew by {growth_mib:.0f} MiB")
    heads = ["messages of 45 MB", "arrived", "gateway growth, MiB", "gateway CPU, s", "total, s"]
    numbers = (f"{each:.0f}" for each in (arrived, growth_mib, used_cpu_s, elapsed_s))
    return figures.table(heads, [[f"{count} by LMTP and {count} by APPEND", *numbers]])


def main(arguments: Sequence[str]) -> int:
    return measure.run("imap-large-messages", _table, MESSAGES_PER_PROTOCOL, arguments)
