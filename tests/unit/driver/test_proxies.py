"""Tests of the proxies that the driver and the fault tests place between nodes."""

from __future__ import annotations

import socket

from tests.system.faults.network import ThreadedProxyNetwork

from mailraft.cluster.control.topology.addresses import split_address

TIMEOUT_S = 20.0


def send_through_proxy(network: ThreadedProxyNetwork, data: bytes) -> bytes:
    """Send bytes from node 1 to node 2 with blocking calls, and return those that arrive."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_S)
        proxy = network.listen(1, 2, f"127.0.0.1:{server.getsockname()[1]}")
        with socket.create_connection(split_address(proxy), TIMEOUT_S) as client:
            client.sendall(data)
            accepted, _ = server.accept()
            with accepted:
                accepted.settimeout(TIMEOUT_S)
                return accepted.recv(len(data))


async def test_proxies_work_while_the_workload_blocks_its_loop() -> None:
    """Data crosses a proxy without the caller's event loop, and the proxy records its delay."""
    network = ThreadedProxyNetwork()
    try:
        await network.heal()
        network.delay(0.001)
        assert send_through_proxy(network, b"x") == b"x"
        assert network.proxied == network.delayed == {(1, 2)}
    finally:
        await network.close()
