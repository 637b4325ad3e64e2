"""Tests of the emulated links themselves, with UDP datagrams, which are never retransmitted."""

import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from bench.figures import ROOT
from bench.links.network import (
    OBSERVER,
    EmulatedNetwork,
    LinkProfile,
    create_network,
    find_missing,
    isolate_process,
)

COUNT = 100
PACKET_BYTES = 29  # The IP and UDP headers precede one byte.
SENDER = """
import socket
with socket.socket(type=socket.SOCK_DGRAM) as sender:
    for number in range({count}):
        sender.sendto(bytes([number]), {address})
"""


def transmit(network: EmulatedNetwork) -> list[int]:
    """Send numbered datagrams from host 1 to the observer, and return those that arrive."""
    link = network.get_link(1, OBSERVER)
    expected = link.dropped_packets + COUNT
    received = []
    with socket.socket(type=socket.SOCK_DGRAM) as receiver:
        receiver.bind((network.get_address(OBSERVER), 0))
        receiver.settimeout(0.05)
        program = SENDER.format(count=COUNT, address=receiver.getsockname())
        subprocess.run(network.wrap_command(1, [sys.executable, "-c", program]), check=True)
        while link.dropped_packets + len(received) < expected:
            with suppress(TimeoutError):
                received += receiver.recv(1)
    return received


def check_links(directory: Path) -> None:
    """Check each property of a link. This runs in a process of its own."""
    isolate_process()
    with create_network(directory, 2) as network:
        network.shape(OBSERVER, 1, LinkProfile(40, jitter_ms=20))
        assert transmit(network) == list(range(COUNT))
        network.cut([OBSERVER], [1])
        assert transmit(network) == []
        assert network.get_link(1, OBSERVER).carried_bytes == COUNT * PACKET_BYTES
        network.heal()
        network.shape(OBSERVER, 1, LinkProfile(0, loss=0.5))
        assert 15 < len(transmit(network)) < 85
        network.shape(OBSERVER, 1, LinkProfile(0, mbit_per_s=0.001))
        assert 0 < len(transmit(network)) < COUNT


def test_links_keep_the_order_and_count_what_they_drop(tmp_path: Path) -> None:
    """Jitter reorders nothing, whereas a cut, loss and an exceeded rate drop packets."""
    if missing := find_missing():
        pytest.skip(f"emulated links require {missing}")
    command = [sys.executable, "-m", "tests.system.long_links.test_network", tmp_path]
    subprocess.run(command, cwd=ROOT, check=True, timeout=60)


if __name__ == "__main__":
    check_links(Path(sys.argv[1]))
