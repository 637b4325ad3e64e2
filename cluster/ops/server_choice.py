"""Chooses one of several servers, without waiting for those that are down or hang."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import AnyCredentials
from mailraft.wire.errors import MailraftError
from mailraft.wire.probe import probe_server
from mailraft.wire.relay import NodeCredentials, RelayedCredentials

CONNECT_TIMEOUT_S = 2.0
HEAD_START_S = 0.3
PARALLEL_CONNECTIONS = 16


def find_listening_address(addresses: list[str]) -> str | None:
    """Return an address at which a server accepts connections, preferably the first."""
    return _find_address(addresses, _accepts_connections)


def find_responding_address(addresses: list[str], credentials: AnyCredentials) -> str | None:
    """Return the address of a server that completes a handshake, or else of one that listens.

    The kernel still accepts connections for a process that hangs.
    """

    def responds(address: str) -> bool:
        try:
            probe_server(address, credentials)
        except OSError, MailraftError:
            return False
        return True

    return _find_address(addresses, responds) or find_listening_address(addresses)


def are_nodes_hidden(server: str, cluster_map: cluster_pb2.ClusterMap) -> bool:
    """Return whether this machine can connect to no node of the map that a server has sent.

    That is the case behind a port forward or a load balancer.
    """
    removed = cluster_pb2.NODE_STATE_REMOVED
    nodes = [each.address for each in cluster_map.nodes if each.state != removed]
    if not nodes or server in nodes:
        return False
    return find_listening_address(nodes[:PARALLEL_CONNECTIONS]) is None


def choose_node_credentials(
    server: str, cluster_map: cluster_pb2.ClusterMap, credentials: AnyCredentials
) -> NodeCredentials:
    """Return the credentials for calls to the nodes, which `server` relays if they are hidden."""
    if are_nodes_hidden(server, cluster_map):
        return RelayedCredentials(server, credentials)
    return credentials


def _find_address(addresses: list[str], passes: Callable[[str], bool]) -> str | None:
    """Return the first address that passes a test, or the fastest once the head start is over."""
    pool = ThreadPoolExecutor(PARALLEL_CONNECTIONS)
    try:
        tests = {}
        deadline_s = time.monotonic() + HEAD_START_S
        for address in addresses:
            test = pool.submit(passes, address)
            tests[test] = address
            with suppress(TimeoutError):
                if test.result(max(0, deadline_s - time.monotonic())):
                    return address
        return next((tests[each] for each in as_completed(tests) if each.result()), None)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def _accepts_connections(address: str) -> bool:
    try:
        socket.create_connection(split_address(address), CONNECT_TIMEOUT_S).close()
    except OSError:
        return False
    return True
