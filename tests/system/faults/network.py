"""TCP proxies between all pairs of nodes that simulate partitions and delays.

Nodes reach their peers through the proxies. Clients and the router use the real addresses, so a
partitioned node still has clients. A cut direction holds back its bytes, which looks like packet
loss to TCP: existing connections stay open but silent, and new handshakes do not complete.

The proxies for one direction have a loopback address of their own, with the same port numbers as
the target. A node connects to the peer port at the host that it uses for gRPC, so it cannot bypass
them.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Coroutine, Iterable
from pathlib import Path
from random import Random

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

CHUNK_BYTES = 64 * 1024
# The proxy stops reading from the sender when this many chunks are queued on a connection.
CHUNKS_MAX = 256
Direction = tuple[int, int]
"""A direction of traffic, as a source node and a destination node."""


class ProxyNetwork:
    """The proxies between nodes, with the current set of cut directions and the delay."""

    def __init__(self, seed: int = 1) -> None:
        self._cut: set[Direction] = set()
        self._changed = asyncio.Event()
        self._rng = Random(seed)
        self._delay_max_s = 0.0
        self._tasks: set[asyncio.Task[None]] = set()
        self._sockets: list[socket.socket] = []
        self.proxied: set[Direction] = set()  # The source connects to the target through a proxy.
        self.delayed: set[Direction] = set()  # These have carried data since `delay` was called.

    async def cut(self, directions: Iterable[Direction]) -> None:
        """Block exactly these directions and unblock all others."""
        self._cut = set(directions)
        self._changed.set()
        self._changed = asyncio.Event()

    async def heal(self) -> None:
        await self.cut(())

    def delay(self, most_s: float) -> None:
        """Delay each chunk by a random time of up to `most_s` seconds."""
        self._delay_max_s = most_s
        self.delayed.clear()

    def listen(self, source: int, target: int, address: str) -> str:
        """Start a proxy for connections from `source` to a port of `target`; return its address."""
        host, port = f"127.1.{source}.{target}", split_address(address)[1]
        listening = socket.create_server((host, port), backlog=64)
        self._sockets.append(listening)
        self.proxied.add((source, target))
        self._begin(self._serve(listening, (source, target), address))
        return f"{host}:{port}"

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for listening in self._sockets:
            listening.close()

    def _begin(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, listening: socket.socket, direction: Direction, address: str) -> None:
        listening.setblocking(False)
        loop = asyncio.get_running_loop()
        while True:
            incoming, _ = await loop.sock_accept(listening)
            self._begin(self._join(incoming, direction, address))

    async def _join(self, incoming: socket.socket, direction: Direction, address: str) -> None:
        reader, writer = await asyncio.open_connection(sock=incoming)
        writers = [writer]
        try:
            onward_reader, onward = await asyncio.open_connection(*split_address(address))
            writers.append(onward)
            pumps = {
                asyncio.ensure_future(self._pump(reader, onward, direction)),
                asyncio.ensure_future(self._pump(onward_reader, writer, direction[::-1])),
            }
            try:
                await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for pump in pumps:
                    pump.cancel()
                await asyncio.gather(*pumps, return_exceptions=True)
        except OSError:
            pass  # The target is down, so the connection closes as it would without the proxy.
        finally:
            for each in writers:
                each.transport.abort()

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction
    ) -> None:
        loop = asyncio.get_running_loop()
        waiting: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX)

        async def send() -> None:
            while True:
                send_at_s, data = await waiting.get()
                await asyncio.sleep(send_at_s - loop.time())
                while direction in self._cut:
                    await self._changed.wait()
                writer.write(data)
                await writer.drain()
                if not data:
                    return

        sending = asyncio.ensure_future(send())
        try:
            with contextlib.suppress(OSError):
                data = b"-"
                while data and not sending.done():
                    data = await reader.read(CHUNK_BYTES)
                    send_at_s = loop.time() + self._rng.random() * self._delay_max_s
                    if data and self._delay_max_s:
                        self.delayed.add(direction)
                    await waiting.put((send_at_s, data))
            with contextlib.suppress(OSError):
                await sending
        finally:
            sending.cancel()


class ThreadedProxyNetwork(ProxyNetwork):
    """Proxies that run on their own event loop, and are controlled from another one.

    A workload can keep its event loop busy, especially with retries during an outage. Proxies on
    that loop would then delay the traffic between the nodes, and so prolong the outage.
    """

    def __init__(self) -> None:
        super().__init__()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxies", daemon=True)
        self._thread.start()

    async def cut(self, directions: Iterable[Direction]) -> None:
        await self._run_in_thread(super().cut(directions))

    async def close(self) -> None:
        if self._loop.is_closed():
            return
        await self._run_in_thread(super().close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        await asyncio.to_thread(self._thread.join)
        self._loop.close()

    def _begin(self, work: Coroutine[None, None, None]) -> None:
        if threading.current_thread() is self._thread:
            super()._begin(work)
        else:
            self._loop.call_soon_threadsafe(super()._begin, work)

    async def _run_in_thread(self, work: Coroutine[None, None, None]) -> None:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))


class ProxiedCluster(LocalCluster):
    """A local cluster whose nodes reach each other only through the proxies of `network`."""

    def __init__(self, directory: Path, options: LocalOptions) -> None:
        super().__init__(directory, options)
        self.network = ThreadedProxyNetwork()

    async def stop(self) -> None:
        await super().stop()
        await self.network.close()

    def _make_node(self, node: int) -> ChildProcess:
        child = super()._make_node(node)
        peers = [peer for peer in self.map.nodes if peer.id != node]
        for peer in peers:
            self.network.listen(node, peer.id, self.peer_address(peer.id))
        reach = ", ".join(
            f'{peer.id} = "{self.network.listen(node, peer.id, peer.address)}"' for peer in peers
        )
        config = self._get_node_directory(node) / "node.toml"
        config.write_text(f"{config.read_text('utf-8')}reach = {{ {reach} }}\n", "utf-8")
        return child


def both_ways(ones: Iterable[int], others: Iterable[int]) -> set[Direction]:
    """Return both directions between every node in `ones` and every node in `others`."""
    right = list(others)
    pairs = {(a, b) for a in ones for b in right}
    return pairs | {(b, a) for a, b in pairs}
