"""Measures IMAP FETCH of cold bodies, and checks what works while the bucket is down."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from random import Random

from tests.support.seaweedfs import SeaweedFs

from bench.cold import mail
from bench.cold.disk import wait_for_index
from bench.cold.mail import MailMix, StoredMessage
from bench.imap.client import PASSWORD, RawImapClient
from bench.pairing import order_for_round
from mailraft.client import AsyncClient
from mailraft.cluster.ops.local.cluster import LocalCluster
from mailraft.wire import passwords

ACCOUNTS = 10
PAIRS = 200
HOT_ACCOUNT = "hot"
TEXT_MAX_BYTES = 20_000
OUTAGE_MESSAGES = 200
LISTING = "FETCH 1:* (FLAGS RFC822.SIZE ENVELOPE BODYSTRUCTURE BODY.PEEK[HEADER])"


@dataclass(frozen=True, slots=True)
class FetchTimes:
    """The durations of FETCH commands for the same content, in milliseconds."""

    size_bytes: int
    hot_ms: float
    cold_ms: float
    cached_ms: float


async def measure_fetches(
    cluster: LocalCluster, client: AsyncClient, mix: MailMix, cold: Sequence[StoredMessage]
) -> list[FetchTimes]:
    """Fetch cold messages that no node has cached, each beside a local copy of the same content."""
    accounts = mail.ACCOUNTS[:ACCOUNTS]
    await client.create_account(HOT_ACCOUNT)
    password_hash = passwords.hash_password(PASSWORD)
    for account in (*accounts, HOT_ACCOUNT):
        await client.set_password(account, password_hash)
    candidates = [each for each in cold if each.account in accounts]
    Random(1).shuffle(candidates)
    texts = [each for each in candidates if each.size_bytes <= TEXT_MAX_BYTES]
    others = [each for each in candidates if each.size_bytes > TEXT_MAX_BYTES]
    pairs = [
        (each, await mail.deliver(client, mix, each.number, HOT_ACCOUNT))
        for each in (*texts[:PAIRS], *others[:PAIRS])
    ]
    await wait_for_index(cluster)
    return await asyncio.to_thread(_time_pairs, cluster.imap_address, pairs)


def _time_pairs(
    address: str, pairs: Sequence[tuple[StoredMessage, StoredMessage]]
) -> list[FetchTimes]:
    accounts = {message.account for pair in pairs for message in pair}
    connections = {account: _open_inbox(address, account) for account in accounts}

    def fetch(message: StoredMessage) -> float:
        return connections[message.account].time_command_ms(f"UID FETCH {message.uid} BODY.PEEK[]")

    times = []
    for number, (cold, hot) in enumerate(pairs):
        first_ms = {each: fetch(each) for each in order_for_round((cold, hot), number)}
        times.append(FetchTimes(cold.size_bytes, first_ms[hot], first_ms[cold], fetch(cold)))
    for each in connections.values():
        each.close()
    return times


async def check_outage(
    cluster: LocalCluster, client: AsyncClient, mix: MailMix, server: SeaweedFs, cold: StoredMessage
) -> None:
    """Kill the bucket, and raise an error unless only the uncached `cold` message is affected."""
    await client.set_password(cold.account, passwords.hash_password(PASSWORD))
    server.kill()
    with closing(await asyncio.to_thread(_open_inbox, cluster.imap_address, cold.account)) as imap:
        for command in (LISTING, "SEARCH HEADER Received bench", "STORE 1:* +FLAGS (\\Seen)"):
            await asyncio.to_thread(imap.run_command, command)
        response = await asyncio.to_thread(imap.run_unchecked, f"UID FETCH {cold.uid} BODY.PEEK[]")
    if b" NO [UNAVAILABLE]" not in response:
        raise AssertionError(f"a cold FETCH without the bucket ended with {response[-200:]!r}")
    for number in range(OUTAGE_MESSAGES):
        await mail.verify(client, mix, await mail.deliver(client, mix, number, HOT_ACCOUNT))
    await asyncio.to_thread(server.start)


def _open_inbox(address: str, account: str) -> RawImapClient:
    connection = RawImapClient(address, account)
    connection.run_command("SELECT INBOX")
    return connection
