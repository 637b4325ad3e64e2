"""Times the download of a whole INBOX with mbsync and with POP3, including the login."""

from __future__ import annotations

import socket
import subprocess
import tempfile
import time
from pathlib import Path

from bench.imap.client import DEADLINE_S
from bench.logins import PASSWORD
from mailraft.cluster.control.topology.addresses import split_address

MBSYNC_DEADLINE_S = 600.0
# Compression is disabled because only one of the servers offers it by default.
MBSYNC_CONFIG = """\
IMAPStore far
Host {host}
Port {port}
User {account}
Pass {password}
AuthMechs LOGIN
SSLType None
DisableExtension COMPRESS=DEFLATE

MaildirStore near
Inbox "{directory}/INBOX"

Channel inbox
Far :far:
Near :near:
Create Near
Sync Pull
SyncState *
"""


def require_count(received: int, expected: int) -> None:
    """Reject an incomplete download, which would look faster than a complete one."""
    if received != expected:
        raise ValueError(f"the client has received {received} of {expected} messages")


def time_mbsync_ms(address: str, account: str, messages: int) -> float:
    """Synchronize the INBOX into an empty Maildir."""
    host, port = split_address(address)
    with tempfile.TemporaryDirectory(prefix="mailraft-mbsync-") as directory:
        config = Path(directory) / "mbsyncrc"
        text = MBSYNC_CONFIG.format(
            host=host, port=port, account=account, password=PASSWORD, directory=directory
        )
        config.write_text(text, "utf-8")
        start_s = time.perf_counter()
        process = subprocess.run(
            ["mbsync", "--config", config, "--quiet", "inbox"],
            capture_output=True,
            text=True,
            timeout=MBSYNC_DEADLINE_S,
            check=False,
        )
        took_s = time.perf_counter() - start_s
        if process.returncode:
            raise RuntimeError(f"mbsync has failed: {process.stderr[-500:]}")
        require_count(len(list(Path(directory).glob("INBOX/*/*"))), messages)
    return took_s * 1000


def time_pop3_ms(address: str, account: str, messages: int) -> float:
    """List the messages, and retrieve one after another without pipelining.

    The session ends without QUIT, so that it leaves the flags unchanged for the next round.
    """
    start_s = time.perf_counter()
    with socket.create_connection(split_address(address), DEADLINE_S) as connection:

        def exchange(line: str, terminator: bytes = b"\r\n.\r\n") -> bytearray:
            connection.sendall(line.encode())
            received = bytearray()
            while not received.endswith(terminator):
                received += (some := connection.recv(1 << 16))
                if not some or not received.startswith(b"+"):
                    raise ValueError(f"POP3: {bytes(received[:200])!r}")
            return received

        for line in ("", f"USER {account}\r\n", f"PASS {PASSWORD}\r\n"):
            exchange(line, b"\r\n")
        for line in ("LIST\r\n", "UIDL\r\n"):
            require_count(exchange(line).count(b"\n") - 2, messages)
        for number in range(1, messages + 1):
            exchange(f"RETR {number}\r\n")
        return (time.perf_counter() - start_s) * 1000
