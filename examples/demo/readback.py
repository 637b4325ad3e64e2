"""Reads every message back from every replica and compares it with the delivered bytes.

Each node is read directly at the LOCAL consistency level, without mailraft's client or router, so
that no request is forwarded to another replica.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

import grpc

from examples.demo.delivery import DeliveryLog
from examples.demo.replica import BodyDigest, ReplicaReader
from mailraft.client import MailraftError
from mailraft.cluster.errors import ClusterError
from mailraft.router.core.table import ClusterTopology
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import AnyCredentials, open_channel

CONCURRENT_ACCOUNTS = 4  # This limit applies per node.


@dataclass(slots=True)
class ReadBackResult:
    """The result of comparing the messages on all replicas with the deliveries."""

    read: int = 0
    identical: int = 0
    lost: set[tuple[str, str]] = field(default_factory=set)
    different: set[tuple[str, str]] = field(default_factory=set)
    duplicates: set[tuple[str, str]] = field(default_factory=set)
    # An unacknowledged delivery may still have been stored.
    unacknowledged_stored: set[tuple[str, str]] = field(default_factory=set)
    first_failure: str = ""

    @property
    def clean(self) -> bool:
        return not (self.lost or self.different or self.duplicates)

    def record_failure(
        self, category: set[tuple[str, str]], key: tuple[str, str], reason: str
    ) -> None:
        category.add(key)
        self.first_failure = self.first_failure or reason


async def read_back(
    cluster_map: cluster_pb2.ClusterMap,
    credentials: AnyCredentials,
    accounts: Sequence[str],
    ledger: DeliveryLog,
) -> ReadBackResult:
    """Wait until every replica has caught up, then read and compare all its messages."""
    topology = ClusterTopology(cluster_map)
    by_shard: defaultdict[int, list[str]] = defaultdict(list)
    for account in accounts:
        by_shard[topology.find_shard(account)].append(account)
    comparison = ReadBackResult()
    for sent in ledger.collided:
        comparison.record_failure(
            comparison.lost, (sent.account, sent.name), f"{sent.name}: same id twice"
        )
    channels = {node.id: open_channel(node.address, credentials) for node in cluster_map.nodes}
    try:
        async with asyncio.TaskGroup() as group:
            for node, channel in channels.items():
                group.create_task(
                    _read_node(cluster_map, node, channel, by_shard, ledger, comparison)
                )
    except* (ClusterError, MailraftError) as failures:
        raise _first(failures) from None
    finally:
        await asyncio.gather(*(channel.close(None) for channel in channels.values()))
    return comparison


async def _read_node(
    cluster_map: cluster_pb2.ClusterMap,
    node: int,
    channel: grpc.aio.Channel,
    accounts: dict[int, list[str]],
    ledger: DeliveryLog,
    comparison: ReadBackResult,
) -> None:
    gate = asyncio.Semaphore(CONCURRENT_ACCOUNTS)

    async def read(replica: ReplicaReader, account: str) -> None:
        async with gate:
            listed = await replica.list_inbox(account)
            bodies = await replica.fetch_bodies(account, listed)
            ids = [message.id for message in listed]
            compare(f"n{node}", account, ids, bodies, ledger, comparison)

    for shard in cluster_map.shards:
        for placed in shard.replicas:
            if placed.node_id == node and not placed.witness and accounts.get(shard.id):
                replica = ReplicaReader(channel, f"n{node}", placed.replica_id)
                last_index = max(1, ledger.last_index[shard.id])
                await replica.catch_up(accounts[shard.id][0], last_index)
                await asyncio.gather(*(read(replica, each) for each in accounts[shard.id]))


def _first(failures: BaseExceptionGroup[Exception]) -> Exception:
    first = failures.exceptions[0]
    return _first(first) if isinstance(first, BaseExceptionGroup) else first


def compare(
    source: str,
    account: str,
    listed: list[str],
    bodies: dict[str, BodyDigest | str],
    ledger: DeliveryLog,
    comparison: ReadBackResult,
) -> None:
    """Compare one replica's copy of an INBOX with the deliveries, and update `comparison`."""
    where = f"on {source}, account {account}"
    comparison.read += len(listed)
    for message_id, times in Counter(listed).items():
        if times > 1:
            reason = f"message {message_id} is listed {times} times {where}"
            comparison.record_failure(comparison.duplicates, (account, message_id), reason)
    stored = ledger.stored[account]
    for message_id, sent in stored.items():
        body, key = bodies.get(message_id), (account, message_id)
        reason = f"{sent.name} ({message_id}, {sent.size_bytes} bytes) {where}"
        if body is None:
            comparison.record_failure(comparison.lost, key, f"{reason}: not there")
        elif isinstance(body, str):
            comparison.record_failure(comparison.lost, key, f"{reason}: {body}")
        elif body == BodyDigest(sent.size_bytes, sent.sha256):
            comparison.identical += 1
        else:
            comparison.record_failure(
                comparison.different, key, f"{reason}: content differs, {body.size_bytes} bytes"
            )
    surplus = {each: body for each, body in bodies.items() if each not in stored}
    _compare_surplus(account, where, surplus, ledger, comparison)


def _compare_surplus(
    account: str,
    where: str,
    surplus: dict[str, BodyDigest | str],
    ledger: DeliveryLog,
    comparison: ReadBackResult,
) -> None:
    """Classify each unexpected message as an unacknowledged delivery or as a duplicate."""
    pending = Counter(
        (sent.size_bytes, sent.sha256)
        for sent, _ in ledger.unacknowledged
        if sent.account == account
    )
    for message_id, body in surplus.items():
        key = (body.size_bytes, body.sha256) if isinstance(body, BodyDigest) else (0, b"")
        if pending[key] > 0:
            pending[key] -= 1
            comparison.unacknowledged_stored.add((account, message_id))
        else:
            reason = f"message {message_id} {where} was not delivered under this id"
            comparison.record_failure(comparison.duplicates, (account, message_id), reason)
