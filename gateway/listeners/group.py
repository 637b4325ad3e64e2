"""Accepts the connections of all listeners of a gateway, within their limits."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.stream import close_gracefully
from mailraft.gateway.listeners.kinds import LISTENER_KINDS
from mailraft.gateway.listeners.sockets import start_server

log = logging.getLogger(__name__)

TLS_HANDSHAKE_TIMEOUT_S: Final = 10.0

ConnectionHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class ListenerGroup:
    """The open listeners of a gateway and their connections.

    `pool_limits` is the maximum number of connections of each pool in LISTENER_KINDS. `tls` is the
    context of the listeners with implicit TLS.
    """

    def __init__(
        self,
        pool_limits: Mapping[str, int],
        metrics: GatewayMetrics,
        tls: ssl.SSLContext | None,
        *,
        reuse_port: bool = False,
    ) -> None:
        self._pool_limits, self._metrics, self._tls = pool_limits, metrics, tls
        self._reuse_port = reuse_port
        self._servers: list[asyncio.Server] = []
        self._pools = {pool: set[asyncio.Task[None]]() for pool in pool_limits}

    async def open(self, listeners: Mapping[str, tuple[str, ConnectionHandler]]) -> dict[str, str]:
        """Open each named listener that has an address, and return the bound addresses by name.

        A listener with implicit TLS also needs a certificate. Raises OSError if an address cannot
        be bound.
        """
        return {
            name: await self._listen(name, address, serve)
            for name, (address, serve) in listeners.items()
            if address and (self._tls is not None or not LISTENER_KINDS[name].implicit_tls)
        }

    async def close(self, grace_s: float) -> None:
        """Stop accepting connections, and close those that are open after `grace_s` seconds."""
        for server in self._servers:
            server.close()
        if tasks := {task for pool in self._pools.values() for task in pool}:
            await asyncio.wait(tasks, timeout=grace_s)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _listen(self, name: str, address: str, serve: ConnectionHandler) -> str:
        handle = partial(self._handle_connection, name, serve)
        options: dict[str, Any] = {}
        if LISTENER_KINDS[name].implicit_tls:
            options = {"ssl": self._tls, "ssl_handshake_timeout": TLS_HANDSHAKE_TIMEOUT_S}
        server, bound_address = await start_server(
            address,
            lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), handle),
            reuse_port=self._reuse_port,
            **options,
        )
        self._servers.append(server)
        return bound_address

    async def _handle_connection(
        self,
        name: str,
        serve: ConnectionHandler,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        kind, task = LISTENER_KINDS[name], asyncio.current_task()
        assert task is not None
        tasks = self._pools[kind.pool]
        tasks.add(task)
        try:
            if len(tasks) > self._pool_limits[kind.pool]:
                self._metrics.refused.labels(name).inc()
                writer.write(kind.busy_reply)
                return
            with suppress(OSError), self._metrics.connections.labels(name).track_inprogress():
                await serve(reader, writer)
            await close_gracefully(reader, writer)
        except asyncio.CancelledError:
            pass  # close() has cancelled this task, which asyncio would log as an error.
        except Exception:
            log.exception("a connection to the %s listener failed", name)
        finally:
            writer.close()
            tasks.discard(task)
