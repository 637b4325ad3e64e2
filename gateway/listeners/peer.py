"""The address and the TLS state of the client of a connection."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final
from weakref import WeakKeyDictionary


@dataclass(frozen=True, slots=True)
class RemoteClient:
    """The client of a connection.

    `address` is its IP address, or "local" for a Unix socket. If `proxied` is true, the connection
    comes from a load balancer, whose PROXY header has named the client. `encrypted` is true if the
    client uses TLS, whether with this gateway or with the load balancer.
    """

    address: str
    port: int = 0
    encrypted: bool = False
    proxied: bool = False

    def may_send_password(self, plain_login: bool) -> bool:
        """Return whether the client may log in.

        `plain_login` allows logins without TLS on a listener that only this host can reach. It
        does not apply to a proxied connection, whose client may be anywhere.
        """
        return self.encrypted or (plain_login and not self.proxied)


_proxied_peers: Final = WeakKeyDictionary[asyncio.StreamWriter, RemoteClient]()


def set_proxied_peer(writer: asyncio.StreamWriter, client: RemoteClient) -> None:
    """Record the client that the PROXY header of a connection has named."""
    _proxied_peers[writer] = client


def get_peer(writer: asyncio.StreamWriter) -> RemoteClient:
    """Return the client of a connection. STARTTLS changes the result, so do not cache it."""
    encrypted = writer.get_extra_info("ssl_object") is not None
    if (client := _proxied_peers.get(writer)) is not None:
        return RemoteClient(
            client.address, client.port, encrypted or client.encrypted, proxied=True
        )
    name = writer.get_extra_info("peername")
    if isinstance(name, tuple):
        return RemoteClient(str(name[0]), name[1], encrypted)
    return RemoteClient("local", encrypted=encrypted)
