"""Local clusters of several processes, as of two test runs on one machine, keep off each other."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack

from mailraft.cluster.ops.local import ports

TAKES_PORTS = """
import random, sys
from mailraft.cluster.ops.local import ports
random.seed(1)
print(*ports.choose(20), flush=True)
sys.stdin.read()
"""


def test_no_two_processes_choose_the_same_ports() -> None:
    """Not even by the same chance; nobody listens at any of them yet."""
    found: list[bytes] = []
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
            found += each.stdout.readline().split()
    assert len(set(found)) == len(found) == 60


def test_the_port_of_a_node_that_is_down_is_not_given_soon() -> None:
    """To another cluster of this process."""
    down = ports.choose(8)
    for _ in range(10):
        assert not set(down) & set(ports.choose(8))


def test_wanted_ports_come_first() -> None:
    """Those that are taken, or said to be, are replaced."""
    free, taken, *_ = ports.choose(2)
    assert ports.choose(2, wanted=[free, taken], taken=[taken])[0] == free
