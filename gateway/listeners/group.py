"""Accepts the connections of all listeners of a gateway, within their limits."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from socket import socket
from typing import Any, Final

from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.stream import close_gracefully
from mailraft.gateway.listeners.kinds import LISTENER_KINDS
from mailraft.gateway.listeners.proxy import ProxyAdmission, ProxyPolicy, SocketHandover
from mailraft.gateway.listeners.sockets import ConnectionHandler, start_server
from mailraft.wire.memory import KIB, process_budget

log = logging.getLogger(__name__)

TLS_HANDSHAKE_TIMEOUT_S: Final = 10.0
# The resident size already includes the open connections, so their reservations are small.
_CONNECTION_BYTES = 4 * KIB
_GUARANTEED_BYTES = 128 * _CONNECTION_BYTES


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
        proxy: ProxyPolicy | None = None,
    ) -> None:
        self._pool_limits, self._metrics, self._tls = pool_limits, metrics, tls
        self._reuse_port, self._proxy = reuse_port, proxy or ProxyPolicy()
        self._servers: list[asyncio.Server] = []
        self._pools = {pool: set[asyncio.Task[None]]() for pool in pool_limits}
        self._memory = {
            pool: process_budget.get_pool(f"{pool}_connections", _GUARANTEED_BYTES)
            for pool in pool_limits
        }
        # These connections wait for their PROXY header or for the TLS handshake that follows it.
        self._pending = {pool: set[asyncio.Task[None]]() for pool in pool_limits}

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
        if pending := {task for pool in self._pending.values() for task in pool}:
            for task in pending:
                task.cancel()
            await asyncio.wait(pending)
        if tasks := {task for pool in self._pools.values() for task in pool}:
            await asyncio.wait(tasks, timeout=grace_s)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _listen(self, name: str, address: str, serve: ConnectionHandler) -> str:
        handle = partial(self._handle_connection, name, serve)
        if self._proxy.applies_to(name, address):
            admission = ProxyAdmission(name, self._proxy, handle, self._metrics)
            receive = partial(self._start_admission, name, admission)
            server, bound_address = await start_server(
                address, lambda: SocketHandover(receive), reuse_port=self._reuse_port
            )
        else:
            server, bound_address = await start_server(
                address,
                lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), handle),
                reuse_port=self._reuse_port,
                **self._get_tls_options(name),
            )
        self._servers.append(server)
        return bound_address

    def _get_tls_options(self, name: str) -> dict[str, Any]:
        if not LISTENER_KINDS[name].implicit_tls:
            return {}
        return {"ssl": self._tls, "ssl_handshake_timeout": TLS_HANDSHAKE_TIMEOUT_S}

    def _start_admission(self, name: str, admission: ProxyAdmission, connection: socket) -> None:
        pool = LISTENER_KINDS[name].pool
        pending = self._pending[pool]
        if len(pending) >= self._pool_limits[pool]:
            self._metrics.refused.labels(name).inc()
            connection.close()
            return
        task = asyncio.create_task(self._admit(name, admission, connection))
        pending.add(task)
        task.add_done_callback(pending.discard)
        # A task that is cancelled before its first step cannot close the socket itself.
        task.add_done_callback(lambda _: connection.close())

    async def _admit(self, name: str, admission: ProxyAdmission, connection: socket) -> None:
        with suppress(OSError):  # The client has gone, or its TLS handshake has failed.
            protocol = await admission.admit(connection, LISTENER_KINDS[name].implicit_tls)
            if protocol is not None:
                await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: protocol,
                    socket(fileno=connection.detach()),
                    **self._get_tls_options(name),
                )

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
        memory = self._memory[kind.pool]
        has_memory = memory.try_reserve(_CONNECTION_BYTES)
        if not has_memory:
            memory.rejections += 1
        try:
            if not has_memory or len(tasks) > self._pool_limits[kind.pool]:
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
            if has_memory:
                memory.release(_CONNECTION_BYTES)
            writer.close()
            tasks.discard(task)
