"""A minimal IMAP client that parses nothing, so that timings reflect only the server."""

from __future__ import annotations

import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from bench.logins import PASSWORD
from mailraft.cluster.control.topology.addresses import split_address

DEADLINE_S = 120.0
_NOOP_INTERVAL_S = 0.02
_TAG = b"bench7"


def _tail(data: bytes | bytearray) -> bytes:
    """Return the last line, which COPYUID can make long, and 2,000 bytes before it."""
    return bytes(data[max(data.rfind(b"\r\n", 0, -2) - 2_000, 0) :])


class RawImapClient:
    """An IMAP connection that uses STARTTLS if `tls` is given, and logs in to any `account`."""

    def __init__(self, address: str, account: str, tls: ssl.SSLContext | None = None) -> None:
        host, port = split_address(address)
        self._socket = socket.create_connection((host, port), DEADLINE_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.read_until(b"* OK")
        if tls is not None:
            self.run_command("STARTTLS")
            self._socket = tls.wrap_socket(self._socket, server_hostname=host)
        if account:
            self.run_command(f"LOGIN {account} {PASSWORD}")

    def send(self, command: str, *literals: bytes) -> None:
        behind = b"".join(b" {%d+}\r\n%b" % (len(each), each) for each in literals)
        self._socket.sendall(b"%b %b%b\r\n" % (_TAG, command.encode(), behind))

    def read_until(self, words: bytes) -> bytes:
        """Read until the data ends with a complete line and its tail contains `words`."""
        received = bytearray()
        while not (received.endswith(b"\r\n") and words in _tail(received)):
            some = self._socket.recv(1 << 16)
            if not some:
                raise ConnectionError(bytes(received[-200:]))
            received += some
        return bytes(received)

    def read_response(self) -> bytes:
        """Read up to the tagged response, and raise ValueError unless its status is OK."""
        received = self.read_until(_TAG + b" ")
        if _TAG + b" OK" not in _tail(received):
            raise ValueError(received[-200:])
        return received

    def run_command(self, command: str, *literals: bytes) -> bytes:
        self.send(command, *literals)
        return self.read_response()

    def run_unchecked(self, command: str) -> bytes:
        """Return the response, whether its status is OK, NO or BAD."""
        self.send(command)
        return self.read_until(_TAG + b" ")

    def time_command_ms(self, command: str, *literals: bytes) -> float:
        start_s = time.perf_counter()
        self.run_command(command, *literals)
        return (time.perf_counter() - start_s) * 1000

    def idle(self) -> None:
        self.send("IDLE")
        self.read_until(b"+ ")

    def done(self) -> None:
        self._socket.sendall(b"DONE\r\n")
        self.read_response()

    def close(self) -> None:
        self._socket.close()


@contextmanager
def repeat_noop(neighbour: RawImapClient) -> Iterator[list[float]]:
    """Repeat NOOP during the block, and collect its milliseconds. A failed NOOP is raised."""
    waits_ms: list[float] = []
    finished = threading.Event()

    def repeat() -> None:
        waits_ms.append(neighbour.time_command_ms("NOOP"))
        while not finished.wait(_NOOP_INTERVAL_S):
            waits_ms.append(neighbour.time_command_ms("NOOP"))

    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            yield waits_ms
        finally:
            finished.set()
        repeating.result()
