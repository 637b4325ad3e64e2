"""Every kind of stream reacts to the isolation of its node, and misses no event.

The faulty node leads one shard and follows in another, and both are idle when the fault begins.
The test prints the seconds from then until each stream has reported a later delivery, or until
WatchClusterMap has failed.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import os
import signal
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from tests.system.faults.network import ProxiedCluster, both_ways
from tests.system.faults.stream_readers import StreamReader

from host_certificates import write_certificate
from imap_client import PASSWORD
from mailraft.client import AsyncClient, Client
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.passwords.hashes import hash_password
from mailraft.v1.cluster_pb2 import Revocation
from mailraft.wire.credentials import OWN_CONNECTION, open_channel
from peer_ports import wait_until_cut_off, wait_until_framed
from push_service import PushDevice, ScriptedPushService, run_push_service
from three_nodes import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]

# With four nodes, one has no replica of a shard, and forwards its streams.
OPTIONS = LocalOptions(nodes=4, shards=2, imap_port=0, lmtp_port=0, jmap_port=0)
LED_SHARD = 1
FOLLOWED_SHARD = 2
FAULTS = ("partition", "cannot send", "cannot receive", "frozen", "revoked")
DEADLINE_S = 40.0
# Only pings tell a plain stub that its own server is frozen. These are the values of the manual.
KEEPALIVE = (("grpc.keepalive_time_ms", 6_000), ("grpc.http2.ping_timeout_ms", 2_000))
NOTIFY = "NOTIFY SET (SELECTED (MessageNew MessageExpunge))"


class PushingCluster(ProxiedCluster):
    """A cluster whose gateway may contact a push service."""

    def __init__(self, directory: Path, push_service: ScriptedPushService) -> None:
        super().__init__(directory, OPTIONS)
        self.push_service = push_service

    def list_holders(self, shard: int) -> set[int]:
        """Return the nodes that have a replica of a shard."""
        return {each.node_id for each in self.map.shards[shard - 1].replicas}

    async def move_leader(self, shard: int, node: int) -> None:
        """Make a node the leader of a shard."""
        [replica] = [each for each in self.map.shards[shard - 1].replicas if each.node_id == node]
        async with AdminClient(self.address_of(node), self.credentials()) as operator:
            while await self.leader_of(shard) != node:
                await operator.transfer(shard, replica.replica_id)

    def _make_gateway(self, name: str = "gateway") -> ChildProcess:
        child = super()._make_gateway(name)
        child.settings["jmap_push_services"] = f'["{self.push_service.origin}"]'
        return child


class OpenStreams(AsyncExitStack):
    """The streams that meet one fault of the node `faulty`, by their names in the table."""

    def __init__(self, cluster: PushingCluster, faulty: int) -> None:
        super().__init__()
        self.readers: dict[str, StreamReader] = {}
        self.map_reader = StreamReader("")
        self._cluster = cluster
        self._faulty_address = cluster.address_of(faulty)

    async def open(self, led: str, followed: str) -> None:
        """Open all streams, given an account in each shard."""
        await self.announce_leader(led)
        await self._open_stubs(led, followed)
        await self._open_clients(led)
        await self._open_gateway(led)
        await self.wait_for_all(lambda reader: reader.is_open)

    async def announce_leader(self, account: str) -> None:
        """Write through every server, so that each opens its streams at the account's leader."""
        cluster = self._cluster
        for address in (cluster.router_address, *map(cluster.address_of, cluster.nodes)):
            options = {"certs": cluster.certs_folder, "name": "admin", "direct": False}
            async with AsyncClient(address, **options) as mail:
                await mail.create_mailbox(account, f"Port {split_address(address)[1]}")

    async def wait_for_all(self, condition: Callable[[StreamReader], object]) -> None:
        """Wait until a condition holds for every reader, or fail with the names of the others."""
        with suppress(TimeoutError):
            await wait_until(lambda: all(map(condition, self.readers.values())), DEADLINE_S)
        assert [name for name, each in self.readers.items() if not condition(each)] == []

    async def deliver(self, mail: AsyncClient, *accounts: str) -> dict[str, Any]:
        """Deliver a message, wait until every stream has reported it, and return the receipts."""
        result = await mail.deliver(b"Subject: %d\r\n\r\n" % time.time_ns(), to=accounts)
        result.raise_for_failures()
        receipts = dict(zip(accounts, result.recipients, strict=True))
        await self.wait_for_all(lambda reader: reader.find_time_s(receipts[reader.account]))
        return receipts

    async def _open_stubs(self, led: str, followed: str) -> None:
        cluster = self._cluster
        [forwarder] = set(cluster.nodes) - cluster.list_holders(LED_SHARD)
        faulty = await self._connect(self._faulty_address)
        router = await self._connect(cluster.router_address)
        forwarding = await self._connect(cluster.address_of(forwarder))
        for route, account, shard, channels in (
            ("stub at the leader", led, LED_SHARD, [faulty, router]),
            ("stub at a follower", followed, FOLLOWED_SHARD, [faulty, router]),
            ("stub through a node", led, LED_SHARD, [forwarding]),
            ("stub through a router", led, LED_SHARD, [router]),
        ):
            self._start(self._add(f"Watch, {route}", account).read_watch(channels))
            self._start(self._add(f"WatchShard, {route}", account).read_shard(channels, shard))
            self._start(self._add(f"WatchFeed, {route}", account).read_feed(channels))
        self._start(self.map_reader.read_map([faulty, router]))

    async def _open_clients(self, account: str) -> None:
        options = {"certs": self._cluster.certs_folder, "name": "admin"}
        # Each stream has its own client, which cannot learn of the fault from any other call.
        for name, open_stream in (
            ("Watch", lambda client: client.watch([account])),
            ("WatchShard", lambda client: client.watch_shard(LED_SHARD)),
            ("WatchFeed", lambda client: client.watch_feed()),
        ):
            client = await self.enter_async_context(AsyncClient(self._faulty_address, **options))
            self._start(self._add(f"{name}, AsyncClient", account).read_client(open_stream(client)))
            blocking = Client(self._faulty_address, **options)
            read = self._add(f"{name}, Client", account).read_blocking_client
            thread = threading.Thread(target=read, args=[open_stream(blocking)], daemon=True)
            thread.start()
            self.push_async_callback(asyncio.to_thread, thread.join, DEADLINE_S)
            self.callback(blocking.close)

    async def _open_gateway(self, account: str) -> None:
        _, port = split_address(self._cluster.imap_address)
        self._start(self._add("IMAP IDLE", account).read_imap(port, "IDLE"))
        self._start(self._add("IMAP NOTIFY", account).read_imap(port, NOTIFY))
        login = base64.b64encode(f"{account}:{PASSWORD}".encode()).decode()
        http = aiohttp.ClientSession(headers={"Authorization": f"Basic {login}"})
        await self.enter_async_context(http)
        async with http.get(self._cluster.jmap_session_url) as response:
            session = await response.json()
        device = PushDevice(self._cluster.push_service)
        self._start(self._add("JMAP EventSource", account).read_event_source(http, session))
        self._start(self._add("JMAP WebSocket", account).read_websocket(http, session))
        self._start(self._add("JMAP PushSubscription", account).read_pushes(http, session, device))

    async def _connect(self, address: str) -> Any:
        channel = open_channel(address, self._cluster.credentials(), (*OWN_CONNECTION, *KEEPALIVE))
        return await self.enter_async_context(channel)

    def _add(self, name: str, account: str) -> StreamReader:
        self.readers[name] = StreamReader(account)
        return self.readers[name]

    def _start(self, reading: Any) -> None:
        self.push_async_callback(cancel, asyncio.create_task(reading))


async def cancel(task: asyncio.Task[None]) -> None:
    """End a task, and raise its error if it has failed."""
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


@asynccontextmanager
async def inject(cluster: PushingCluster, fault: str, node: int) -> AsyncIterator[None]:
    """Let a node have a fault during the block. A revocation lasts."""
    others = [each for each in cluster.nodes if each != node]
    match fault:
        case "partition":
            await cluster.network.cut(both_ways([node], others))
        case "cannot send":
            await cluster.network.cut((node, each) for each in others)
        case "cannot receive":
            await cluster.network.cut((each, node) for each in others)
        case "frozen":
            os.kill(cluster.pid_of(node), signal.SIGSTOP)
        case "revoked":
            revocation = Revocation(name=f"node-{node}", issued_before_ms=time.time_ns() // 10**6)
            async with AdminClient(
                cluster.address_of(others[0]), cluster.credentials()
            ) as operator:
                await operator.revoke([revocation])
            await wait_until_cut_off(cluster, node)
    try:
        yield
    finally:
        os.kill(cluster.pid_of(node), signal.SIGCONT)
        await cluster.network.heal()


async def create_account(mail: AsyncClient, prefix: str, shard: int) -> str:
    """Create an account with a password in a shard, and return its name."""
    for number in itertools.count():
        name = f"{prefix}{number}"
        if (await mail.locate(name)).shard.id == shard:
            break
    await mail.create_account(name)
    await mail.set_password(name, hash_password(PASSWORD))
    return name


async def measure_fault(cluster: PushingCluster, fault: str, faulty: int) -> dict[str, float]:
    """Deliver before, during and after a fault, and return each stream's time to react."""
    await cluster.wait_ready()
    await wait_until_framed(cluster)
    await cluster.move_leader(FOLLOWED_SHARD, max(cluster.list_holders(FOLLOWED_SHARD) - {faulty}))
    await cluster.move_leader(LED_SHARD, faulty)
    async with (
        cluster.client(deadline_s=DEADLINE_S) as mail,
        OpenStreams(cluster, faulty) as streams,
    ):
        prefix = fault.replace(" ", "-")
        accounts = [
            await create_account(mail, prefix, each) for each in (LED_SHARD, FOLLOWED_SHARD)
        ]
        await streams.open(*accounts)
        before = await streams.deliver(mail, *accounts)
        start_s = time.monotonic()
        async with inject(cluster, fault, faulty):
            during = await streams.deliver(mail, *accounts)
            await wait_until(lambda: bool(streams.map_reader.failures_s), DEADLINE_S)
        after = await streams.deliver(mail, *accounts)
    times_s = {"WatchClusterMap, stub at the node": streams.map_reader.failures_s[0] - start_s}
    for name, reader in streams.readers.items():
        times_s[name] = reader.find_time_s(during[reader.account]) - start_s
        if name.startswith("WatchFeed"):
            delivered = [each[reader.account].message_id for each in (before, during, after)]
            assert [each.message_id for each in reader.notifications] == delivered, name
    return times_s


def print_times(columns: dict[str, dict[str, float]]) -> None:
    """Print a row for each stream, with a column for each fault."""
    print("\n" + "seconds until a stream reacts".ljust(36) + "  ".join(columns))
    for name in sorted(set().union(*columns.values())):
        cells = [f"{times_s[name]:{len(fault)}.1f}" for fault, times_s in columns.items()]
        print(name.ljust(36) + "  ".join(cells))


async def test_streams_leave_an_isolated_node(tmp_path, monkeypatch, capsys) -> None:
    """Each stream reports the mail that arrives while the fault lasts."""
    certificate, key = write_certificate(tmp_path, "push", "localhost")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    columns = {}
    async with (
        run_push_service(certificate, key) as push_service,
        PushingCluster(tmp_path / "cluster", push_service) as cluster,
    ):
        candidates = sorted(cluster.list_holders(LED_SHARD) & cluster.list_holders(FOLLOWED_SHARD))
        try:
            # The nodes take turns, because new streams avoid the one that has just failed.
            for fault, faulty in zip(FAULTS, itertools.cycle(candidates[:2])):
                columns[fault] = await measure_fault(cluster, fault, faulty)
        finally:
            with capsys.disabled():
                print_times(columns)
        async with AdminClient(
            cluster.address_of(max(cluster.nodes)), cluster.credentials()
        ) as operator:
            alarms = (await operator.status()).alarms
        assert f"certificate-revoked/{faulty}" in [each.id for each in alarms]
