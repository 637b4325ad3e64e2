"""Provides the pod network, the cluster DNS and the addresses of Services."""

import asyncio
import itertools
import socket
from contextlib import closing, suppress
from functools import partial

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
from tests.system.kubernetes.control_plane import ADDRESS, NAMESPACE, ControlPlane
from tests.system.kubernetes.programs import run

from private_network import add_addresses

DOMAIN = f"{NAMESPACE}.svc.cluster.local"
BRIDGE = "pods"


async def create_bridge() -> None:
    """Create the bridge that connects the pods, in the private network of the test."""
    assert [name for _, name in socket.if_nameindex()] == ["lo"]
    # Without an address of its own, a bridge takes that of a port, which changes with the pods.
    await run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:01", "up", "type", "bridge")
    await run("ip", "address", "add", f"{ADDRESS}/16", "dev", BRIDGE)


async def connect_pod(pid: int, address: str) -> None:
    """Connect the network namespace of a process to the bridge."""
    outside = f"link add pod{pid} up master {BRIDGE} type veth peer name eth0 netns {pid}"
    await run("ip", *outside.split())
    inside = (
        "link set lo up\nlink set eth0 up\n"
        f"address add {address}/16 dev eth0\nroute add default via {ADDRESS}\n"
    )
    await run("nsenter", f"--net=/proc/{pid}/ns/net", "ip", "-batch", "-", stdin=inside)


def list_endpoints(plane: ControlPlane, service: str) -> list[tuple[dict, dict[str, int]]]:
    """Return the ready endpoints of a Service, each with its ports by name."""
    return [
        (endpoint, {port["name"]: port["port"] for port in each["ports"] or ()})
        for each in plane.objects["endpointslices"].values()
        if each["metadata"]["labels"]["kubernetes.io/service-name"] == service
        for endpoint in each["endpoints"] or ()
        if endpoint["conditions"]["ready"]
    ]


class ClusterDns(asyncio.DatagramProtocol):
    """Answers for Services and the pods of headless Services, as CoreDNS without a cache does."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane

    def connection_made(self, transport) -> None:
        """Keep the transport for the responses."""
        self._transport = transport

    def datagram_received(self, data: bytes, addr) -> None:
        """Answer one query."""
        query = dns.message.from_wire(data)
        [question] = query.question
        response = dns.message.make_response(query, recursion_available=True)
        addresses = self._resolve(str(question.name).lower())
        if not addresses:
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif question.rdtype == dns.rdatatype.A:
            response.answer.append(dns.rrset.from_text_list(question.name, 5, "IN", "A", addresses))
        self._transport.sendto(response.to_wire(), addr)

    def _resolve(self, name: str) -> list[str]:
        host, _, service_name = name.removesuffix(f".{DOMAIN}.").rpartition(".")
        service = self._plane.objects["services"].get(service_name)
        if service is None:
            return []
        if service["spec"]["clusterIP"] != "None":
            return [] if host else [service["spec"]["clusterIP"]]
        return [
            endpoint["addresses"][0]
            for endpoint, _ in list_endpoints(self._plane, service_name)
            if host in ("", endpoint.get("hostname"))
        ]


class ServiceProxy:
    """Forwards the connections to the address of a Service to its ready endpoints in turn."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self._servers: dict[tuple[str, int], asyncio.Server] = {}
        self._turns = itertools.count()

    async def synchronize(self) -> None:
        """Listen on the ports of all Services."""
        for name, service in list(self._plane.objects["services"].items()):
            address = service["spec"]["clusterIP"]
            if address == "None":
                continue
            if address not in {host for host, _ in self._servers}:
                add_addresses(address)
            for port in service["spec"]["ports"]:
                key = (address, port["port"])
                if key not in self._servers:
                    forward = partial(self._forward, name, port["name"])
                    self._servers[key] = await asyncio.start_server(forward, *key)

    def close(self) -> None:
        """Stop listening."""
        for server in self._servers.values():
            server.close()

    async def _forward(self, service: str, port: str, reader, writer) -> None:
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            endpoints = list_endpoints(self._plane, service)
            if not endpoints:
                return
            endpoint, ports = endpoints[next(self._turns) % len(endpoints)]
            address = endpoint["addresses"][0]
            pod_reader, pod_writer = await asyncio.open_connection(address, ports[port])
            await asyncio.gather(_copy(reader, pod_writer), _copy(pod_reader, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        while data := await reader.read(2**16):
            writer.write(data)
            await writer.drain()
