"""Runs a member of etcd on the host of each node, with fsync and without TLS."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio

from bench.compare.daemon import Daemon, wait_until_ready
from bench.compare.etcd import DEADLINE_S, MemberStub, find_leader, pb
from bench.levels import PAGE, ConsistencyChoice
from bench.links.cluster import LinkedCluster
from bench.links.network import EmulatedNetwork
from bench.links.topology import NODES

CLIENT_PORT = 2379
PEER_PORT = 2380
# A member does not resend a request that it has forwarded to a failed leader, so the caller does.
ATTEMPT_TIMEOUT_S = 0.5
RETRY_PAUSE_S = 0.02

ETCD_PUT = ConsistencyChoice("etcd put", {}, is_write=True)
ETCD_LEVELS = (
    ETCD_PUT,
    ConsistencyChoice("etcd linearizable", {}),
    ConsistencyChoice("etcd serializable", {"serializable": True}),
)


def get_target(network: EmulatedNetwork, node: int) -> str:
    return f"{network.get_address(node)}:{CLIENT_PORT}"


class EtcdConnection:
    """Writes and reads through one member. Both operations return the revision that they saw."""

    def __init__(self, target: str, level: ConsistencyChoice) -> None:
        self._member = MemberStub(target)
        self._args = level.args

    async def write(self, account: str, raw: bytes, deadline_s: float) -> int:
        key = f"{account}/{hashlib.sha256(raw).hexdigest()}".encode()
        return await _retry(self._member.put, pb.PutRequest(key=key, value=raw), deadline_s)

    async def read(self, account: str, deadline_s: float) -> int:
        request = _build_range(account, limit=PAGE, keys_only=True, **self._args)
        return await _retry(self._member.range, request, deadline_s)

    async def close(self) -> None:
        await self._member.channel.close(None)


def _build_range(account: str, **fields: Any) -> Any:
    return pb.RangeRequest(key=f"{account}/".encode(), range_end=f"{account}0".encode(), **fields)


async def _retry(method: Any, request: Any, deadline_s: float) -> int:
    end_s = time.monotonic() + deadline_s
    while True:
        try:
            timeout_s = min(ATTEMPT_TIMEOUT_S, end_s - time.monotonic())
            response = await method(request, timeout=timeout_s)
            return int(response.header.revision)
        except grpc.aio.AioRpcError:
            if time.monotonic() + RETRY_PAUSE_S >= end_s:
                raise
        await asyncio.sleep(RETRY_PAUSE_S)


class LinkedEtcd:
    """Three members of etcd that share the hosts and the links of a mailraft cluster."""

    def __init__(self, cluster: LinkedCluster) -> None:
        self._cluster = cluster
        self._members: dict[int, Daemon] = {}

    async def start(self) -> None:
        """Start the members, and make the one beside node 1 the leader."""
        for node in NODES:
            self._start_member(node)
        leader = MemberStub(await self._wait_for_leader())
        first = MemberStub(get_target(self._cluster.network, NODES[0]))
        async with leader.channel, first.channel:
            status = await first.status(pb.StatusRequest(), timeout=DEADLINE_S, wait_for_ready=True)
            request = pb.MoveLeaderRequest(targetID=status.header.member_id)
            await leader.move_leader(request, timeout=DEADLINE_S)

    def kill(self) -> None:
        for member in self._members.values():
            member.kill()

    def destroy(self, nodes: Sequence[int]) -> None:
        """Kill members permanently, and force a new cluster if they were the majority."""
        for node in nodes:
            self._members.pop(node).kill()
        if len(self._members) < len(nodes):
            [survivor] = self._members
            self.kill()
            self._start_member(survivor, "--force-new-cluster")

    async def read_digests(self, account: str) -> set[bytes]:
        """Return the SHA-256 digests of all values that were written for an account."""
        leader = MemberStub(await self._wait_for_leader())
        async with leader.channel:
            response = await leader.range(_build_range(account), timeout=DEADLINE_S)
        return {hashlib.sha256(each.value).digest() for each in response.kvs}

    def _start_member(self, node: int, *flags: str) -> None:
        network = self._cluster.network
        directory = self._cluster.folder / f"etcd{node}"
        peers = {each: f"http://{network.get_address(each)}:{PEER_PORT}" for each in NODES}
        url = f"http://{get_target(network, node)}"
        options = {
            "name": f"m{node}",
            "data-dir": directory,
            "listen-client-urls": url,
            "advertise-client-urls": url,
            "listen-peer-urls": peers[node],
            "initial-advertise-peer-urls": peers[node],
            "initial-cluster": ",".join(f"m{each}={peer}" for each, peer in peers.items()),
            "pre-vote": "true",  # This is the default from etcd 3.5 on.
        }
        if timeout_ms := self._cluster.topology.election_timeout_ms:
            options["election-timeout"] = timeout_ms
            options["heartbeat-interval"] = timeout_ms // 10
        command = ["etcd", *(f"--{name}={value}" for name, value in options.items()), *flags]
        member = Daemon(network.wrap_command(node, command), directory.with_suffix(".log"))
        member.start()
        self._members[node] = member

    async def _wait_for_leader(self) -> str:
        targets = [get_target(self._cluster.network, node) for node in self._members]
        leader = None

        async def has_leader() -> bool:
            nonlocal leader
            leader = await find_leader(targets)
            return leader is not None

        await wait_until_ready(list(self._members.values()), has_leader)
        assert leader is not None
        return targets[leader]


@asynccontextmanager
async def start_etcd(cluster: LinkedCluster) -> AsyncIterator[LinkedEtcd]:
    """Run etcd beside a cluster for the duration of the block."""
    etcd = LinkedEtcd(cluster)
    try:
        await etcd.start()
        yield etcd
    finally:
        etcd.kill()
