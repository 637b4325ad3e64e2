"""Binds the TCP or Unix socket of a listener."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from socket import AF_UNIX, socket
from typing import Any, Final

SOCKET_MODE: Final = 0o660
BACKLOG: Final = 1_024  # All mail clients reconnect at once after a restart.

ConnectionHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def start_server(
    address: str,
    create_protocol: Callable[[], asyncio.Protocol],
    *,
    reuse_port: bool,
    **options: Any,
) -> tuple[asyncio.Server, str]:
    """Listen on HOST:PORT or a Unix socket path, and return the server and its bound address.

    With `reuse_port`, other processes of the same user may listen on the same TCP port. Raises
    OSError if the address cannot be bound.
    """
    loop = asyncio.get_running_loop()
    if address.startswith("/"):
        unix_socket = _bind_unix_socket(Path(address))
        server = await loop.create_unix_server(
            create_protocol, sock=unix_socket, backlog=BACKLOG, **options
        )
        return server, address
    host, _, port = address.rpartition(":")
    # Binding to [::] would accept only IPv6, whereas no host binds both address families.
    bind_host = None if host == "[::]" else host.strip("[]")
    server = await loop.create_server(
        create_protocol, bind_host, int(port), backlog=BACKLOG, reuse_port=reuse_port, **options
    )
    return server, f"{host}:{server.sockets[0].getsockname()[1]}"


def _bind_unix_socket(path: Path) -> socket:
    """Return a Unix socket that is bound to the path and accessible to its owner and group.

    A socket file that a killed process has left behind is replaced.
    """
    if path.is_socket():
        path.unlink()
    unix_socket = socket(AF_UNIX)
    try:
        unix_socket.bind(str(path))
    except OSError as error:
        unix_socket.close()
        raise OSError(error.errno, error.strerror, str(path)) from None
    path.chmod(SOCKET_MODE)
    return unix_socket
