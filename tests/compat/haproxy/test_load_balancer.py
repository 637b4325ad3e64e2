"""Tests two gateway processes behind HAProxy, and reads their logs with fail2ban.

One gateway receives version 1 headers and logs JSON. The other receives version 2 headers and logs
in the console format. Each party has its own loopback address.
"""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import socket
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from typer.testing import CliRunner

import fail2ban_filter
import imap_gateway
from host_certificates import create_unverified_context, write_certificate
from mailraft.client import AsyncClient
from mailraft.cluster.cli import app
from mailraft.gateway.auth.throttle import FAILURES_PER_NETWORK_MAX
from mailraft.passwords import hashes as passwords
from proxy_headers import build_v1, build_v2

HAPROXY = shutil.which("haproxy", path="/usr/sbin:/usr/local/sbin")
BALANCER, TIMEOUT_S = "127.0.0.2", 120
PASSWORD = imap_gateway.PASSWORD

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(HAPROXY is None, reason="HAProxy is not installed"),
]


@dataclass
class Backend:
    """A gateway process, with its own ports and those under which HAProxy offers them."""

    node: str
    log: Path
    ports: dict[str, int] = field(default_factory=dict)
    balanced_ports: dict[str, int] = field(default_factory=dict)

    async def wait_for_lines(self, *words: str, count: int = 1) -> list[str]:
        """Wait until the log has `count` lines that contain all the words, and return them."""
        deadline_s = asyncio.get_running_loop().time() + TIMEOUT_S
        while True:
            text = self.log.read_text()
            lines = [line for line in text.splitlines() if all(each in line for each in words)]
            if len(lines) >= count:
                return lines
            assert asyncio.get_running_loop().time() < deadline_s, text
            await asyncio.sleep(0.05)


@asynccontextmanager
async def run_process(*command: str | Path, log: Path, **options: Any) -> AsyncIterator[None]:
    """Run a program until the block ends."""
    with log.open("wb") as file:
        process = await asyncio.create_subprocess_exec(
            *command, stdout=file, stderr=file, **options
        )
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def write_gateway_settings(directory: Path, node: str, log_format: str) -> Path:
    """Write the settings of a gateway that trusts BALANCER."""
    path = directory / f"{log_format}.toml"
    path.write_text(f"""
server = "{node}"
insecure = true
name = "mx.example.org"
imap_address = "127.0.0.1:0"
imaps_address = "127.0.0.1:0"
pop3_address = "127.0.0.1:0"
pop3_connections_per_address_max = 1
managesieve_address = "127.0.0.1:0"
tls_certificate = "default.pem"
tls_key = "default.key"
tls_certificates = [{{ certificate = "other.pem", key = "other.key" }}]
proxy_protocol_networks = ["{BALANCER}"]
log_addresses = true
log_format = "{log_format}"
""")
    return path


@asynccontextmanager
async def run_haproxy(directory: Path, backends: dict[str, Backend]) -> AsyncIterator[None]:
    """Offer each listener of each gateway, and IMAP with TLS that ends at HAProxy."""
    config = "global\n maxconn 400\ndefaults\n mode tcp\n"
    config += "".join(f" timeout {each} 120s\n" for each in ("connect", "client", "server"))
    combined = directory / "combined.pem"
    combined.write_text(
        "".join((directory / f"default.{each}").read_text() for each in ("pem", "key"))
    )
    async with AsyncExitStack() as stack:
        descriptors = []
        for option, backend in backends.items():
            routes = {name: (port, "", option) for name, port in backend.ports.items()}
            routes["terminated"] = (
                backend.ports["imap"],
                f"ssl crt {combined}",
                "send-proxy-v2-ssl",
            )
            for name, (port, bind_options, server_option) in routes.items():
                # HAProxy inherits its sockets, so no other process can take the ports first.
                front = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
                descriptors.append(front.fileno())
                backend.balanced_ports[name] = front.getsockname()[1]
                config += (
                    f"listen {name}-{option}\n bind fd@{front.fileno()} {bind_options}\n"
                    f" server gateway 127.0.0.1:{port} source {BALANCER} {server_option}"
                    " check inter 500ms fall 1000\n"
                )
        (directory / "haproxy.cfg").write_text(config)
        command = (HAPROXY, "-db", "-f", directory / "haproxy.cfg")
        async with run_process(*command, log=directory / "haproxy.log", pass_fds=descriptors):
            yield


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def backends(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[dict[str, Backend]]:
    """Yield the two gateways by the HAProxy option that sends their headers."""
    directory = tmp_path_factory.mktemp("balanced")
    write_certificate(directory, "default", "mail.example.org")
    write_certificate(directory, "other", "*.example.net")
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(
            imap_gateway.run_single_node(tmp_path_factory.mktemp("node"))
        )
        async with AsyncClient(node, insecure=True) as store:
            await store.create_account("alice")
            await store.set_password("alice", passwords.hash_password(PASSWORD))
        result = {}
        for option, log_format in (("send-proxy", "json"), ("send-proxy-v2", "console")):
            backend = result[option] = Backend(node, directory / f"{log_format}.log")
            settings = write_gateway_settings(directory, node, log_format)
            command = (
                sys.executable,
                "-m",
                "mailraft.cluster.cli",
                "gateway",
                "--config",
                settings,
            )
            await stack.enter_async_context(run_process(*command, log=backend.log))
        for backend in result.values():
            line = (await backend.wait_for_lines("imaps=127.0.0.1:"))[0]
            backend.ports = {
                name: int(port) for name, port in re.findall(r"(\w+)=127\.0\.0\.1:(\d+)", line)
            }
        await stack.enter_async_context(run_haproxy(directory, result))
        yield result


@pytest.fixture(params=["send-proxy", "send-proxy-v2"])
def backend(backends: dict[str, Backend], request: pytest.FixtureRequest) -> Backend:
    """Return each of the gateways in turn."""
    return backends[request.param]


@asynccontextmanager
async def connect(
    port: int, source: str, greeting: bytes = b"* OK", **options: Any
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect from a loopback address, and read the greeting."""
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, local_addr=(source, 0), **options
        )
        try:
            assert (await reader.readline()).startswith(greeting)
            yield reader, writer
        finally:
            writer.transport.abort()


async def ask(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, command: str) -> str:
    """Send an IMAP command, and return its tagged response."""
    writer.write(f"a {command}\r\n".encode())
    while (line := await reader.readline()).startswith(b"* "):
        pass
    return line.decode().removeprefix("a ")


async def test_the_log_names_the_client_who_needs_tls(backend: Backend) -> None:
    """A proxied client needs TLS on a loopback listener, and gets the certificate for its name."""
    context, client = create_unverified_context(), "127.0.0.10"
    async with connect(backend.balanced_ports["imap"], client) as (reader, writer):
        assert "PRIVACYREQUIRED" in await ask(reader, writer, f"LOGIN alice {PASSWORD}")
        assert (await ask(reader, writer, "STARTTLS")).startswith("OK")
        await writer.start_tls(context, server_hostname="imap.example.net")
        assert b"*.example.net" in writer.get_extra_info("ssl_object").getpeercert(True)
        assert (await ask(reader, writer, f"LOGIN alice {PASSWORD}")).startswith("OK")
    for host, name in (("imap.example.net", b"*.example.net"), ("x.example", b"mail.example.org")):
        options = {"ssl": context, "server_hostname": host}
        async with connect(backend.balanced_ports["imaps"], client, **options) as (reader, writer):
            assert name in writer.get_extra_info("ssl_object").getpeercert(True)
            assert (await ask(reader, writer, f"LOGIN alice {PASSWORD}")).startswith("OK")
    for event in ("login", "logout"):
        assert len(await backend.wait_for_lines(event, f'"{client}"', '"alice"', count=3)) == 3
    assert BALANCER not in backend.log.read_text()  # Health checks leave no lines.


async def test_limits_and_who_see_the_client(backend: Backend) -> None:
    """The limit per address counts each client, and `who` lists one whose TLS ends at HAProxy."""
    port = backend.balanced_ports["pop3"]
    async with connect(port, "127.0.0.40", b"+OK"), connect(port, "127.0.0.41", b"+OK") as pop3:
        async with connect(port, "127.0.0.40", b"-ERR"):
            pass
        pop3[1].write(b"USER alice\r\n")
        assert (await pop3[0].readline()).startswith(b"-ERR")
    async with connect(backend.balanced_ports["managesieve"], "127.0.0.42", b'"') as (reader, _):
        assert b'"SASL" ""' in await reader.readuntil(b"\r\nOK")
    port, context = backend.balanced_ports["terminated"], create_unverified_context()
    async with connect(port, "127.0.0.43", ssl=context) as (reader, writer):
        assert (await ask(reader, writer, f"LOGIN alice {PASSWORD}")).startswith("OK")
        command = ["who", "--json", "127.0.0.43", "--server", backend.node, "--insecure"]
        result = await asyncio.to_thread(CliRunner().invoke, app, command)
    assert [each["address"] for each in json.loads(result.stdout)["sessions"]] == ["127.0.0.43"]


async def test_a_header_from_an_untrusted_address_is_refused(backend: Backend) -> None:
    """A client that reaches the gateway directly cannot choose its address."""
    for count, header in enumerate((build_v1("192.0.2.99"), build_v2("192.0.2.99")), 1):
        async with connect(backend.ports["imap"], "127.0.0.20") as (reader, writer):
            writer.write(header + b"a LOGIN alice wrong\r\n")
            assert await reader.read() == b""
        await backend.wait_for_lines("PROXY header refused", "127.0.0.20", count=count)
    assert "192.0.2.99" not in backend.log.read_text()


async def test_the_throttle_and_fail2ban_see_the_client(backend: Backend) -> None:
    """Only the address that has guessed is throttled, and only its wrong passwords are matched."""
    guesser, neighbour = "127.0.0.30", "127.0.0.31"
    port, options = backend.balanced_ports["imaps"], {"ssl": create_unverified_context()}
    async with AsyncExitStack() as stack:

        async def attempt(name: str, password: str, count: int) -> str:
            """Attempt logins from the guesser, and return the last line that they have logged."""
            logged = len(await backend.wait_for_lines("outcome", f'"{guesser}"', count=0))
            for _ in range(count):
                _, writer = await stack.enter_async_context(connect(port, guesser, **options))
                writer.write(f"a LOGIN {name} {password}\r\n".encode())
            # The log is read instead of the responses, which are delayed by seconds.
            return (await backend.wait_for_lines("outcome", f'"{guesser}"', count=logged + count))[
                -1
            ]

        await attempt("nobody", "wrong", FAILURES_PER_NETWORK_MAX)
        # The count of failures decays meanwhile, so a slow machine needs a few more guesses.
        for _ in range(10):
            if '"limited"' in (line := await attempt("alice", PASSWORD, 1)):
                break
            await attempt("nobody", "wrong", 2)
        assert '"limited"' in line
        async with connect(port, neighbour, **options) as (reader, writer):
            assert (await ask(reader, writer, f"LOGIN alice {PASSWORD}")).startswith("OK")
    wrong = await backend.wait_for_lines('"wrong"', f'"{guesser}"')
    banned = await asyncio.to_thread(fail2ban_filter.find_addresses, backend.log)
    assert Counter(banned) == {guesser: len(wrong)}
