"""Free ports of the loopback interface for a local cluster.

Each process takes its ports from a block of its own, so that clusters of several processes never
meet: not when they start at the same time, nor while a node of one is down. Whoever holds the first
port of a block has the block, until it ends.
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
# Below the range that the kernel takes ports of outgoing connections from (32768 on): the port
# of a node that is down for a moment must not be taken by somebody's connection meanwhile.
FIRST_PORT, END_PORT = 20_000, 32_000
# Twice what the largest local cluster needs: its ports come round again only after all others.
BLOCK_PORTS = 150


def is_free(port: int) -> bool:
    """True if nobody listens there now."""
    with contextlib.closing(socket.socket()) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
            probe.listen(1)
        except OSError:
            return False
    return True


def accepts(port: int) -> bool:
    """True if a connection can be made there. Unlike is_free it takes the port from nobody."""
    with contextlib.closing(socket.socket()) as probe:
        probe.settimeout(1.0)
        return probe.connect_ex((LOOPBACK, port)) == 0


def choose(count: int, *, wanted: Iterable[int] = (), taken: Iterable[int] = ()) -> list[int]:
    """As many free ports, those of `wanted` first, none of `taken`. Raises ClusterError."""
    used = set(taken)
    chosen: list[int] = []
    for port in itertools.chain(wanted, itertools.islice(_ours(), BLOCK_PORTS)):
        if len(chosen) == count:
            break
        if port not in used and is_free(port):
            used.add(port)
            chosen.append(port)
    if len(chosen) < count:
        raise ClusterError(f"no {count} free ports between {FIRST_PORT} and {END_PORT}")
    return chosen


@functools.cache
def _ours() -> Iterator[int]:
    """The ports of this process's block, round and round."""
    blocks = range(FIRST_PORT, END_PORT, BLOCK_PORTS)
    for first in random.sample(blocks, len(blocks)):
        held = socket.socket()
        try:
            held.bind((LOOPBACK, first))  # without listening: nobody can connect
        except OSError:
            held.close()
        else:
            held.detach()  # open for as long as this process runs
            return itertools.cycle(range(first + 1, first + BLOCK_PORTS))
    raise ClusterError(f"all ports between {FIRST_PORT} and {END_PORT} are taken")
