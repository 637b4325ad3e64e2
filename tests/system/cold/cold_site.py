"""A cluster with cold storage in a real S3 server, and the mail that a test expects in it."""

from __future__ import annotations

import asyncio
import base64
import itertools
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

from tests.system.cold import control
from tests.system.cold.control import DAY_MS, SECOND_MS

import commands
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.stores.key_file import create_key_file
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops import metrics
from mailraft.objects.s3 import Bucket
from mailraft.passwords import hashes as passwords
from s3_providers import S3Server
from seaweedfs import BUCKET

PREFIX = "cold"
COLD_URL, BACKUP_URL = f"s3://{BUCKET}/{PREFIX}", f"s3://{BUCKET}/backup"
ACCOUNTS = ("alice", "bob-confidential", "carol", "dave")
PASSWORD = "secret"  # noqa: S105  # The cluster is temporary.
SUBJECT = b"quarterly figures"
CLIENT_DEADLINE_S = 60.0
# These settings let packs be written, repacked and deleted within seconds.
SHORT_DELAYS = {
    "cold_grace_ms": 3 * SECOND_MS,
    "cold_repack_after_ms": 2 * SECOND_MS,
    "cold_pack_wait_ms": SECOND_MS,
    "cold_pack_bytes": 256 * 1024,
}


def build_message(number: int, size_bytes: int = 20_000) -> bytes:
    """Return a message with a text part and an attachment of about `size_bytes`."""
    attachment = base64.encodebytes(Random(number).randbytes(size_bytes * 3 // 4))
    return (
        b"From: sender@example.org\r\nSubject: %b %d\r\n"
        b"Content-Type: multipart/mixed; boundary=part\r\n\r\n"
        b"--part\r\nContent-Type: text/plain\r\n\r\nThe password is word%dend.\r\n"
        b"--part\r\nContent-Type: application/pdf\r\nContent-Transfer-Encoding: base64\r\n\r\n"
        b"%b--part--\r\n"
    ) % (SUBJECT, number, number, attachment.replace(b"\n", b"\r\n"))


class ColdSite:
    """Delivers mail to a cluster, moves it to the bucket, and compares what is read back."""

    def __init__(self, cluster: LocalCluster, server: S3Server, backup_key: Path) -> None:
        self.cluster, self.server, self._backup_key = cluster, server, backup_key
        create_key_file(backup_key)
        # The content of each account's messages by ID, in the order of delivery.
        self.mail: dict[str, dict[str, bytes]] = {account: {} for account in ACCOUNTS}
        self._numbers = itertools.count(1)

    @property
    def bucket(self) -> Bucket:
        return self.server.open(PREFIX)

    @property
    def body_count(self) -> int:
        sizes = (len(raw) for messages in self.mail.values() for raw in messages.values())
        return control.count_bodies(sizes)

    @property
    def backup_options(self) -> tuple[str, ...]:
        return ("--store", BACKUP_URL, "--key-file", str(self._backup_key))

    async def run(self, *arguments: str) -> Any:
        """Run a `mailraft` command against the cluster, and return its parsed JSON output."""
        options = commands.build_connection_options(self.cluster)
        return await commands.run_json(*arguments, *options)

    async def create_accounts(self) -> None:
        async with self.cluster.client(deadline_s=CLIENT_DEADLINE_S) as client:
            await asyncio.gather(*map(client.create_account, ACCOUNTS))
            await client.set_password(ACCOUNTS[0], passwords.hash_password(PASSWORD))

    async def deliver(self, sizes_bytes: Sequence[int]) -> None:
        """Deliver a new message of each size to each account."""
        messages = {
            account: [build_message(next(self._numbers), size) for size in sizes_bytes]
            for account in ACCOUNTS
        }
        await asyncio.gather(*(self.deliver_to(each, *messages[each]) for each in ACCOUNTS))

    async def deliver_to(self, account: str, *messages: bytes) -> None:
        async with self.cluster.client(deadline_s=CLIENT_DEADLINE_S) as client:
            for raw in messages:
                [result] = (await client.deliver(raw, to=[account])).recipients
                self.mail[account][result.message_id] = raw

    async def start_moving(self) -> None:
        await control.change_settings(self.cluster, cold_after_ms=SECOND_MS, **SHORT_DELAYS)

    async def move_all(self) -> None:
        """Move all mail to the bucket. Mail that is delivered afterwards stays on the nodes."""
        await self.start_moving()
        await control.wait_for_cold_bodies(self.cluster, self.body_count)
        await control.change_settings(self.cluster, cold_after_ms=DAY_MS)
        await self.wait_until_local_copies_are_gone()

    async def wait_until_local_copies_are_gone(self) -> None:
        """Wait until every full node needs cold storage for the newest message of each account.

        A node serves a cold body from its disk until its log is compacted, which removes the
        oldest bodies first. The newest messages are in the nodes' caches afterwards.
        """
        async with (
            self.cluster.client(deadline_s=CLIENT_DEADLINE_S) as client,
            asyncio.timeout(control.DEADLINE_S),
        ):
            for node in await self.cluster.maps(control.list_full_nodes(self.cluster)):
                for account, messages in self.mail.items():
                    replica = await _find_replica(client, account, node)
                    before = await self._count_cold_reads(node)
                    while await self._count_cold_reads(node) <= before:
                        await asyncio.sleep(control.POLL_INTERVAL_S)
                        await client.fetch_body(
                            account,
                            next(reversed(messages)),
                            consistency=Consistency.LINEARIZABLE,
                            replica=replica,
                        )

    async def assert_mail(self, node: int = 0) -> None:
        """Assert that each account has exactly its messages, on any node or on the given one."""
        async with self.cluster.client(deadline_s=CLIENT_DEADLINE_S) as client:
            for account, messages in self.mail.items():
                pinned = {"replica": await _find_replica(client, account, node)} if node else {}
                listed = client.iter_messages(account, consistency=Consistency.LINEARIZABLE)
                found = [
                    await client.fetch_body(
                        account, each.id, consistency=Consistency.LINEARIZABLE, **pinned
                    )
                    async for each in listed
                ]
                assert len(found) == len(messages), account
                is_identical = found == list(messages.values())  # A diff would take minutes.
                assert is_identical, account

    async def _count_cold_reads(self, node: int) -> float:
        address = self.cluster.metrics_address(f"n{node}")
        while not (scrape := await metrics.scrape(address)).samples:  # noqa: ASYNC110
            await asyncio.sleep(control.POLL_INTERVAL_S)
        return scrape.total("mailraft_cold_reads_total")


async def _find_replica(client: AsyncClient, account: str, node: int) -> int:
    """Return the ID of the replica of an account's shard on a node."""
    replicas = (await client.locate(account)).shard.replicas
    return next(each.replica_id for each in replicas if each.node_id == node)
