"""Emulates the links between hosts, each of which is a network namespace.

relay.c delays and drops IP packets, so the kernel's TCP reacts as it does on a real link. It takes
the place of netem, which the kernels of many virtual machines lack.
"""

from __future__ import annotations

import ctypes
import itertools
import mmap
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

OBSERVER = 0  # This host is the benchmark's own namespace.
_OUTER_NAMESPACE_VARIABLE = "BENCH_OUTER_NAMESPACE"
_subnets = itertools.count()


@dataclass(frozen=True, slots=True)
class LinkProfile:
    """The properties of a link. The jitter, the rate and the loss apply to each direction."""

    round_trip_ms: float
    jitter_ms: float = 0.0  # A packet's delay varies uniformly by up to this much either way.
    mbit_per_s: float = 0.0  # 0 means no limit.
    loss: float = 0.0


class LinkState(ctypes.Structure):
    """The settings and the counters of one direction, as `struct link` of relay.c has them."""

    _fields_ = (
        ("delay_ns", ctypes.c_int64),
        ("jitter_ns", ctypes.c_int64),
        ("bits_per_s", ctypes.c_int64),
        ("loss_ppm", ctypes.c_int64),
        ("is_cut", ctypes.c_int64),
        ("carried_bytes", ctypes.c_int64),
        ("carried_packets", ctypes.c_int64),
        ("dropped_packets", ctypes.c_int64),
    )


class EmulatedNetwork:
    """Hosts with a separate link between each pair. A link has no delay until it is shaped."""

    def __init__(self, subnet: int, namespaces: Sequence[str], table: mmap.mmap) -> None:
        self._subnet = subnet
        self._namespaces = namespaces
        self._links = (LinkState * len(namespaces) ** 2).from_buffer(table)

    def get_address(self, host: int) -> str:
        """Return a host's address, in the range that RFC 2544 reserves for benchmarks."""
        return f"198.18.{self._subnet}.{host + 1}"

    def wrap_command(self, host: int, command: Iterable[str]) -> tuple[str, ...]:
        """Return a command that runs `command` on a host, without an additional process."""
        return ("nsenter", f"--net={self._namespaces[host]}", "--", *command)

    def get_link(self, source: int, target: int) -> LinkState:
        link: LinkState = self._links[source * len(self._namespaces) + target]
        return link

    def shape(self, one: int, other: int, profile: LinkProfile) -> None:
        for link in (self.get_link(one, other), self.get_link(other, one)):
            link.delay_ns = round(profile.round_trip_ms * 1e6 / 2)
            link.jitter_ns = round(profile.jitter_ms * 1e6)
            link.bits_per_s = round(profile.mbit_per_s * 1e6)
            link.loss_ppm = round(profile.loss * 1e6)

    def cut(self, ones: Iterable[int], others: Iterable[int]) -> None:
        """Silently drop all packets between two groups of hosts, including those in flight."""
        for one, other in itertools.product(ones, others):
            self.get_link(one, other).is_cut = True
            self.get_link(other, one).is_cut = True

    def heal(self) -> None:
        for link in self._links:
            link.is_cut = False


@contextmanager
def create_network(directory: Path, hosts: int) -> Iterator[EmulatedNetwork]:
    """Create a network of `hosts` hosts, including the observer, for the duration of the block."""
    has_only_loopback = [name for _, name in socket.if_nameindex()] == ["lo"]
    if not (_is_isolated() or has_only_loopback):
        raise RuntimeError("call isolate_process() first, to leave the machine's network unchanged")
    program = directory / "relay"
    subprocess.run(["cc", "-O2", "-o", program, Path(__file__).with_name("relay.c")], check=True)
    path = directory / "links"
    with path.open("w+b") as file:
        file.truncate(hosts * hosts * ctypes.sizeof(LinkState))
        table = mmap.mmap(file.fileno(), 0)
    subnet = next(_subnets)
    device = f"link{subnet}"
    with subprocess.Popen(
        [program, path, device, str(hosts)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,  # After Ctrl-C, the servers need their links to shut down.
    ) as relay:
        assert relay.stdout is not None
        namespaces = relay.stdout.read().split()
        if len(namespaces) != hosts:
            raise RuntimeError(f"the relay has exited with status {relay.wait()}")
        network = EmulatedNetwork(subnet, namespaces, table)
        for host in range(hosts):
            script = (
                "link set lo up\n"
                f"address add {network.get_address(host)}/24 dev {device}\n"
                # The default queue would drop a part of each burst before the relay reads it.
                f"link set {device} txqueuelen 10000 up\n"
            )
            command = network.wrap_command(host, ["ip", "-batch", "-"])
            subprocess.run(command, input=script, text=True, check=True)
        yield network


def find_missing() -> str:
    """Return what this machine lacks to emulate links, or "" if it lacks nothing."""
    if os.geteuid() != 0:
        return "root"
    for program in ("cc", "ip", "nsenter", "setpriv", "unshare"):
        if not shutil.which(program):
            return f"the program {program}"
    if not os.access("/dev/net/tun", os.W_OK):
        return "/dev/net/tun"
    if subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode:
        return "the right to create network namespaces"
    return ""


def isolate_process() -> None:
    """Start this program again in an empty network namespace, unless that has already happened.

    Calling unshare(2) instead would leave the existing threads in the machine's network.
    """
    if _is_isolated():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return
    if missing := find_missing():
        raise SystemExit(f"error: emulated links require {missing}")
    # gRPC and etcd would send their calls to a proxy, which the namespace cannot reach.
    environment = {
        name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")
    }
    environment[_OUTER_NAMESPACE_VARIABLE] = _identify_namespace()
    command = ["unshare", "--net", sys.executable, *sys.orig_argv[1:]]
    os.execvpe(command[0], command, environment)  # noqa: S606


def read_congestion_control() -> str:
    """Return TCP's algorithm, which decides the throughput of a link that loses packets."""
    return Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text("ascii").strip()


def _is_isolated() -> bool:
    return os.environ.get(_OUTER_NAMESPACE_VARIABLE) not in {None, _identify_namespace()}


def _identify_namespace() -> str:
    return str(Path("/proc/self/ns/net").readlink())
