"""The administrator's commands reach two gateway processes, despite a dead node and a freeze."""

from __future__ import annotations

import asyncio
import imaplib
import json
import os
import poplib
import signal
import smtplib
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from mailraft.client import AsyncClient, errors
from mailraft.cluster.cli import app
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.local import ports
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.process import settings
from mailraft.passwords import hashes as passwords
from managesieve_client import encode_plain
from session_gateways import query_sessions, wait_for_gateways

DEADLINE_S = 30
HOST = ports.LOOPBACK
LISTENERS = ("imap", "pop3", "managesieve", "lmtp")


class GatewayProcess(ChildProcess):
    """A gateway process of a local cluster, with the gateway role's certificate."""

    def __init__(self, cluster: LocalCluster, name: str, port_numbers: list[int]) -> None:
        self.ports = dict(zip(LISTENERS, port_numbers, strict=True))
        values = {f"{each}_address": f"{HOST}:{port}" for each, port in self.ports.items()}
        values |= {"server": cluster.router_address, "certs_folder": cluster.certs_folder}
        config = cluster.folder / f"{name}.toml"
        settings.dump(config, {**values, "name": "localhost", "stop_grace_s": 0.0})
        super().__init__(name, ("gateway", "--config", str(config)), cluster.logs_folder / name)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the process until the block ends."""
        os.kill(self.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.pid, signal.SIGCONT)


class Clients(ExitStack):
    """Opens authenticated connections, each of which is returned as its stream of responses."""

    def imap(self, gateway: GatewayProcess, user: str, password: str, *, idle: bool = False) -> Any:
        imap = imaplib.IMAP4(HOST, gateway.ports["imap"], timeout=DEADLINE_S)
        self.callback(imap.shutdown)
        imap.login(user, password)
        imap.select("INBOX")
        if idle:
            imap.send(b"a IDLE\r\n")
            assert imap.readline().startswith(b"+")
        # imaplib has read all responses so far, so its buffer is empty.
        return self.enter_context(imap.sock.makefile("rb"))

    def pop3(self, gateway: GatewayProcess, user: str, password: str) -> Any:
        pop = self.enter_context(closing(poplib.POP3(HOST, gateway.ports["pop3"], DEADLINE_S)))
        pop.user(user)
        pop.pass_(password)
        return pop.file

    def managesieve(self, gateway: GatewayProcess, user: str, password: str) -> Any:
        address = HOST, gateway.ports["managesieve"]
        connection = self.enter_context(socket.create_connection(address, DEADLINE_S))
        responses = self.enter_context(connection.makefile("rb"))
        connection.sendall(b'AUTHENTICATE "PLAIN" "%b"\r\n' % encode_plain(user, password))
        assert b'OK "Logged in"\r\n' in responses
        return responses


def _administer(cluster: LocalCluster, one: GatewayProcess, two: GatewayProcess) -> None:
    def run(*words: str, status: ExitCode = ExitCode.OK) -> Result:
        options = ("--server", cluster.router_address, "--certs", str(cluster.certs_folder))
        result = CliRunner().invoke(app, [*words, *options])
        assert result.exit_code == status, (result.output, result.exception)
        return result

    def who(*words: str, status: ExitCode = ExitCode.OK) -> list[tuple[str, str, str]]:
        sessions = json.loads(run("who", "--json", *words, status=status).stdout)["sessions"]
        return sorted(
            (each["account"], each["protocol"], each["password_name"]) for each in sessions
        )

    with Clients() as clients:
        phone = [clients.imap(one, "ann", "phone", idle=True), clients.pop3(two, "ann", "phone")]
        desktop = [
            clients.imap(one, "ann", "main"),
            clients.imap(two, "ann", "main", idle=True),
            clients.managesieve(two, "ann", "main"),
        ]
        bob = [clients.pop3(one, "bob", "main"), clients.imap(two, "bob", "main")]
        assert len(who()) == len(who(HOST)) == 7
        assert who("b*") == [("bob", "imap", ""), ("bob", "pop3", "")]
        assert who("192.0.2.0/24") == []
        logins = sorted(line.split()[4] for line in run("who", "ann").stdout.splitlines()[1:])
        assert logins == [*["password"] * 3, *["password:phone"] * 2]

        assert run("kick", "bob", "--dry-run").stdout.startswith("dry run: kicked connections=2\n")
        assert run("kick", "bob").stdout.startswith("kicked connections=2\n")
        assert all(b"Disconnected by the administrator" in each.read() for each in bob)

        assert run("account", "password", "ann", "--name", "phone", "--delete").stderr == ""
        assert who() == [("ann", "imap", ""), ("ann", "imap", ""), ("ann", "managesieve", "")]
        assert all(b"The password was changed or revoked" in each.read() for each in phone)

        with two.frozen():
            assert f"[{two.pid}] has not confirmed" in run("account", "disable", "ann").stderr
            assert b"The account was disabled" in desktop.pop(0).read()
            kick = run("kick", "bob", "--timeout", "1", status=ExitCode.UNAVAILABLE)
            assert f"[{two.pid}], because" in kick.stderr
        assert all(b"The account was disabled" in each.read() for each in desktop)

        with pytest.raises(poplib.error_proto, match="AUTH"):
            clients.pop3(two, "ann", "main")
        with smtplib.LMTP(HOST, two.ports["lmtp"], timeout=DEADLINE_S) as lmtp:
            assert lmtp.sendmail("bob@example.com", ["ann@example.org"], "Subject: x\r\n\r\n") == {}
        account = json.loads(run("account", "show", "ann", "--json").stdout)
        assert (account["disabled"], account["messages"]) == (True, 1)
        assert account["last_login_time_ms"]


@pytest.mark.timeout(300)
@pytest.mark.slow
async def test_connections_are_administered_across_gateways(tmp_path: Path) -> None:
    """Only an operator lists and kicks, also through a router, and a frozen gateway catches up."""
    async with LocalCluster(tmp_path / "cluster", LocalOptions(nodes=3, shards=1)) as cluster:
        await cluster.wait_ready()
        numbers = ports.choose(8)
        gateways = [GatewayProcess(cluster, f"gateway{n}", numbers[n::2]) for n in range(2)]

        def connect(name: str) -> AsyncClient:
            certs = cluster.certs_folder
            return AsyncClient(cluster.router_address, certs=certs, name=name, direct=False)

        try:
            for gateway in gateways:
                gateway.start()
            async with connect("admin") as admin:
                for account in ("ann", "bob"):
                    await admin.create_account(account)
                    await admin.set_password(account, passwords.hash_password("main"))
                await admin.set_password("ann", passwords.hash_password("phone"), name="phone")
                await wait_for_gateways(admin, 2)
                for role in ("client", "gateway"):
                    async with connect(role) as other:
                        with pytest.raises(errors.MethodNotAllowedError):
                            await query_sessions(other)
                cluster.kill(await cluster.leader_of(1) or 1)
                assert await query_sessions(admin, "KICK") == []
            await asyncio.to_thread(_administer, cluster, *gateways)
        finally:
            for gateway in gateways:
                gateway.kill()
