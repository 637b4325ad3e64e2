"""Allocates free loopback ports for a local cluster.

Each process allocates from a block of ports of its own, so that the clusters of different processes
never collide, even if they start at the same time or a node is down. A process reserves a block by
binding its first port until it exits.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import random
import socket
from collections.abc import Iterable, Iterator

from mailraft.cluster.errors import ClusterError

LOOPBACK = "127.0.0.1"
# The ports lie below the kernel's ephemeral range (32768 and up), so that an outgoing connection
# cannot take the port of a node that is briefly down.
FIRST_PORT, END_PORT = 20_000, 32_000
# A block is larger than the largest local cluster needs, and ports are reused round-robin.
BLOCK_PORTS = 150
_claimed_ports: set[int] = set()


def is_free(port: int) -> bool:
    """Return whether the loopback port can be bound now."""
    with contextlib.closing(socket.socket()) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
            probe.listen(1)
        except OSError:
            return False
    return True


def accepts(port: int) -> bool:
    """Return whether the loopback port accepts connections.

    Unlike `is_free`, this never binds it.
    """
    with contextlib.closing(socket.socket()) as probe:
        probe.settimeout(1.0)
        return probe.connect_ex((LOOPBACK, port)) == 0


def claim(port: int) -> bool:
    """Reserve a well-known port for this process, and return False if another one has done so.

    Seconds pass until a child process binds the port, during which it would look free to another
    cluster. The reservation is the UDP port with the same number, and lasts until this process
    exits.
    """
    if port not in _claimed_ports:
        with contextlib.closing(socket.socket(type=socket.SOCK_DGRAM)) as reservation:
            try:
                reservation.bind((LOOPBACK, port))
            except OSError:
                return False
            reservation.detach()
        _claimed_ports.add(port)
    return True


def choose(count: int, *, preferred: Iterable[int] = (), in_use: Iterable[int] = ()) -> list[int]:
    """Return `count` free ports, trying `preferred` first and excluding `in_use`.

    Raises ClusterError if too few ports are free.
    """
    used = set(in_use)
    chosen: list[int] = []
    for port in itertools.chain(preferred, itertools.islice(_reserve_block(), BLOCK_PORTS)):
        if len(chosen) == count:
            break
        if port not in used and is_free(port):
            used.add(port)
            chosen.append(port)
    if len(chosen) < count:
        raise ClusterError(f"cannot find {count} free ports between {FIRST_PORT} and {END_PORT}")
    return chosen


@functools.cache
def _reserve_block() -> Iterator[int]:
    """Reserve a block of ports for this process and return an iterator that cycles through it."""
    blocks = range(FIRST_PORT, END_PORT, BLOCK_PORTS)
    for first in random.sample(blocks, len(blocks)):
        reservation = socket.socket()
        try:
            # The socket does not listen, so nobody can connect.
            reservation.bind((LOOPBACK, first))
        except OSError:
            reservation.close()
        else:
            reservation.detach()  # Keep the socket open until this process exits.
            return itertools.cycle(range(first + 1, first + BLOCK_PORTS))
    raise ClusterError(f"no block of ports between {FIRST_PORT} and {END_PORT} can be reserved")
