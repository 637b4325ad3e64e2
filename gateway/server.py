"""One gateway: its doors, and the client behind them."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from socket import AF_UNIX, socket
from typing import Any, Final

from prometheus_client import REGISTRY, CollectorRegistry

from mailraft.client import AsyncClient
from mailraft.gateway.auth.logins import Attempt, Logins
from mailraft.gateway.common.addresses import Addresses
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.common.stream import hang_up
from mailraft.gateway.common.tls import ServerTls
from mailraft.gateway.imap.server import ImapServer
from mailraft.gateway.imap.settings import (
    CACHE_BYTES,
    CONNECTIONS_PER_ADDRESS_MAX,
    CONNECTIONS_PER_USER_MAX,
    ImapSettings,
)
from mailraft.gateway.lmtp.server import Lmtp
from mailraft.gateway.postfix.maps import Maps
from mailraft.gateway.postfix.sasl import Sasl
from mailraft.gateway.readiness import Readiness

log = logging.getLogger(__name__)

HANDSHAKE_S: Final = 10.0
LOOK_S: Final = 5.0  # between two questions whether the cluster is there
SOCKET_MODE: Final = 0o660
BACKLOG: Final = 1_024  # after a restart all mail programs come back at once
_BUSY: Final = {
    "lmtp": b"421 4.3.2 too many connections\r\n",
    **dict.fromkeys(("imap", "imaps"), b"* BYE [UNAVAILABLE] Too many connections\r\n"),
}

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class GatewayOptions:
    """name: of this host, for greetings. domains: as Addresses has them.

    Each door is at HOST:PORT or at the path of a socket; empty: it is not there.
    """

    name: str
    domains: Sequence[str] = ()
    lmtp: str = ""
    imap: str = ""  # with STARTTLS
    imaps: str = ""  # with TLS from the first byte
    tls: ServerTls | None = None
    plain_login: bool = False  # passwords may come without TLS
    imap_cache_bytes: int = CACHE_BYTES
    imap_connections_per_user_max: int = CONNECTIONS_PER_USER_MAX
    imap_connections_per_address_max: int = CONNECTIONS_PER_ADDRESS_MAX
    default_mailboxes: bool = False
    postfix_maps: str = ""
    postfix_sasl: str = ""
    imap_connections_max: int = 10_000  # one watch takes as many accounts
    connections_max: int = 4_096  # of mail servers
    mails_max: int = 32  # on their way in at the same time
    registry: CollectorRegistry = field(default=REGISTRY)
    audit: Callable[[Attempt], None] = lambda _: None


class Gateway:
    """Runs until it is stopped. The client is the caller's."""

    def __init__(self, mail: AsyncClient, options: GatewayOptions) -> None:
        self._mail, self._options = mail, options
        self._servers: list[asyncio.Server] = []
        # Counted apart: whoever fills the doors for IMAP must not keep mail out.
        self._programs: set[asyncio.Task[None]] = set()
        self._mail_servers: set[asyncio.Task[None]] = set()
        self._readiness = Readiness(mail)
        self._monitoring: asyncio.Task[None] | None = None
        self._imap: ImapServer | None = None
        self._metrics = GatewayMetrics(options.registry)

    async def start(self) -> Mapping[str, str]:
        """Open the doors; where each is. Raises OSError where an address is taken."""
        options, opened = self._options, dict[str, str]()
        self._monitoring = asyncio.create_task(self._monitor())
        addresses = Addresses(self._mail, options.domains)
        logins = Logins(self._mail, addresses, self._record)
        tls = options.tls.context if options.tls is not None else None
        settings = ImapSettings(
            tls,
            options.plain_login,
            cache_bytes=options.imap_cache_bytes,
            default_mailboxes=options.default_mailboxes,
            connections_per_user_max=options.imap_connections_per_user_max,
            connections_per_address_max=options.imap_connections_per_address_max,
        )
        spools = SpoolBudget(options.mails_max)  # LMTP and APPEND share one budget
        imap = ImapServer(self._mail, logins, settings, self._metrics, spools=spools)
        self._imap = imap
        if options.imaps and tls is not None:
            opened["imaps"] = await self._listen("imaps", options.imaps, imap.serve, tls)
        doors: Mapping[str, tuple[str, Serve]] = {
            "imap": (options.imap, imap.serve),
            "lmtp": (
                options.lmtp,
                Lmtp(self._mail, addresses, options.name, spools, self._metrics).serve,
            ),
            "postfix_maps": (options.postfix_maps, Maps(addresses).serve),
            "postfix_sasl": (options.postfix_sasl, Sasl(logins).serve),
        }
        for name, (address, serve) in doors.items():
            if address:
                opened[name] = await self._listen(name, address, serve)
        return opened

    def checks(self) -> Mapping[str, str]:
        """What must hold for it to be of use, and why it does not; empty: it does."""
        return {"cluster": self._readiness.failure}

    def _record(self, attempt: Attempt) -> None:
        self._metrics.logins.labels(attempt.door, attempt.outcome).inc()
        self._options.audit(attempt)

    async def _monitor(self) -> None:
        """Keep the readiness of the gateway and its TLS certificate up to date."""
        while True:
            if self._options.tls is not None:
                self._options.tls.renew()
            await self._readiness.probe(LOOK_S)
            await asyncio.sleep(LOOK_S)

    async def stop(self, grace_s: float) -> None:
        """Take no more connections, and end those that are open: idle ones at the deadline."""
        if self._monitoring is not None:
            self._monitoring.cancel()
        for server in self._servers:
            server.close()
        if tasks := self._programs | self._mail_servers:
            await asyncio.wait(tasks, timeout=grace_s)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        if self._imap is not None:
            await self._imap.close()

    async def _listen(
        self, name: str, address: str, serve: Serve, session: ssl.SSLContext | None = None
    ) -> str:
        among, most = self._mail_servers, self._options.connections_max
        if name.startswith("imap"):
            among, most = self._programs, self._options.imap_connections_max

        async def served(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            among.add(task)
            try:
                if len(among) > most:
                    self._metrics.refused.labels(name).inc()
                    writer.write(_BUSY.get(name, b""))
                    return
                with suppress(OSError), self._metrics.connections.labels(name).track_inprogress():
                    await serve(reader, writer)
                await hang_up(reader, writer)
            except asyncio.CancelledError:
                pass  # by stop(); asyncio would log it as an error
            except Exception:
                log.exception("a connection to %s failed", name)
            finally:
                writer.close()
                among.discard(task)

        how: dict[str, Any] = {"backlog": BACKLOG}
        if session is not None:
            how |= {"ssl": session, "ssl_handshake_timeout": HANDSHAKE_S}
        if address.startswith("/"):
            server = await asyncio.start_unix_server(served, sock=_bound(Path(address)), **how)
        else:
            host, _, port = address.rpartition(":")
            # The system takes [::] for IPv6 alone; no host at all is every address of both.
            meant = None if host == "[::]" else host.strip("[]")
            server = await asyncio.start_server(served, meant, int(port), **how)
            address = f"{host}:{server.sockets[0].getsockname()[1]}"
        self._servers.append(server)
        return address


def _bound(path: Path) -> socket:
    """For this user and the group. One that a killed process left is replaced."""
    if path.is_socket():
        path.unlink()
    made = socket(AF_UNIX)
    try:
        made.bind(str(path))
    except OSError as error:
        made.close()
        raise OSError(error.errno, error.strerror, str(path)) from None
    path.chmod(SOCKET_MODE)
    return made
