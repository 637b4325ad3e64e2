"""Tests that the local clusters of different processes, such as two test runs, never share
ports.
"""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from mailraft.cluster.local import ports

TAKES_PORTS = """
import random, sys
from mailraft.cluster.local import ports
random.seed(1)
print(*ports.choose(20), flush=True)
sys.stdin.read()
"""


def test_no_two_processes_choose_the_same_ports() -> None:
    """Processes get disjoint ports even with the same random seed and before any port is bound."""
    allocated: list[bytes] = []
    with ExitStack() as running:
        for _ in range(3):
            each = running.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", TAKES_PORTS],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                )
            )
            assert each.stdout is not None
            allocated += each.stdout.readline().split()
    assert len(set(allocated)) == len(allocated) == 60


def test_the_port_of_a_stopped_node_is_not_reused_soon() -> None:
    """A port that was just allocated is not given to another cluster of the same process soon."""
    down = ports.choose(8)
    for _ in range(10):
        assert not set(down) & set(ports.choose(8))


def test_requested_ports_are_used_first() -> None:
    """Requested ports are used first, unless they are in use or excluded."""
    free, taken, *_ = ports.choose(2)
    assert ports.choose(2, preferred=[free, taken], in_use=[taken])[0] == free


def test_a_port_is_claimed_by_one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of two clusters that start together, only one expects to get a port that is still free."""
    [port] = ports.choose(1)
    with socket.socket(type=socket.SOCK_DGRAM) as other_cluster:
        other_cluster.bind((ports.LOOPBACK, port))
        assert not ports.claim(port)
    assert (ports.claim(port), ports.claim(port), ports.is_free(port)) == (True, True, True)
    monkeypatch.setattr(ports, "_claimed_ports", set())  # This is the view of another process.
    assert not ports.claim(port)
