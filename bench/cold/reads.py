"""Measures IMAP FETCH of cold bodies, and checks what works while the bucket is down."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from random import Random

from tests.support.seaweedfs import SeaweedFs

from bench.cold import mail
from bench.cold.disk import wait_for_index
from bench.cold.mail import MailMix, StoredMessage
from bench.imap.client import RawImapClient
from bench.logins import PASSWORD
from bench.pairing import order_for_round
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.passwords import hashes as passwords

PAIRS = 150
HOT_ACCOUNT = "hot"
IMAP_ACCOUNTS = (*mail.ACCOUNTS[:10], HOT_ACCOUNT)
TEXT_MAX_BYTES = 20_000
OUTAGE_MESSAGES = 100
LISTING = "FETCH 1:* (FLAGS RFC822.SIZE ENVELOPE BODYSTRUCTURE BODY.PEEK[HEADER])"


@dataclass(frozen=True, slots=True)
class FetchTimes:
    """The durations of FETCH commands for the same content, in milliseconds."""

    size_bytes: int
    hot_ms: float
    cold_ms: float
    cached_ms: float


async def create_logins(client: AsyncClient) -> None:
    """Create the account for new mail, and set the passwords of the accounts that use IMAP."""
    await client.create_account(HOT_ACCOUNT)
    password_hash = passwords.hash_password(PASSWORD)
    await asyncio.gather(*(client.set_password(each, password_hash) for each in IMAP_ACCOUNTS))


async def measure_fetches(
    cluster: LocalCluster,
    client: AsyncClient,
    mix: MailMix,
    server: SeaweedFs,
    messages: Sequence[StoredMessage],
) -> list[FetchTimes]:
    """Fetch cold messages twice, each beside a local copy of the same content."""
    candidates = [each for each in messages if each.account in IMAP_ACCOUNTS]
    Random(1).shuffle(candidates)
    texts = [each for each in candidates if each.size_bytes <= TEXT_MAX_BYTES]
    others = [each for each in candidates if each.size_bytes > TEXT_MAX_BYTES]
    chosen = [*texts[:PAIRS], *others[:PAIRS]]
    copies = [await mail.deliver(client, mix, each.number, HOT_ACCOUNT) for each in chosen]
    await wait_for_index(cluster)
    times = []
    with ExitStack() as stack:
        connections = {
            account: stack.enter_context(closing(await _open_inbox(cluster, account)))
            for account in IMAP_ACCOUNTS
        }

        async def fetch(message: StoredMessage) -> float:
            command = f"UID FETCH {message.uid} BODY.PEEK[]"
            return await asyncio.to_thread(connections[message.account].time_command_ms, command)

        requests = await server.count_requests()
        for number, (cold, hot) in enumerate(zip(chosen, copies, strict=True)):
            first_ms = {each: await fetch(each) for each in order_for_round((cold, hot), number)}
            cached_ms = await fetch(cold)
            before, requests = requests, await server.count_requests()
            # A message may already be cached, because it shares a segment with an earlier one.
            if requests["GET"] > before["GET"]:
                times.append(FetchTimes(cold.size_bytes, first_ms[hot], first_ms[cold], cached_ms))
    return times


async def check_outage(
    cluster: LocalCluster, client: AsyncClient, mix: MailMix, server: SeaweedFs, cold: StoredMessage
) -> None:
    """Kill the bucket, and raise an error unless only the uncached `cold` message is affected."""
    server.kill()
    with closing(await _open_inbox(cluster, cold.account)) as imap:
        for command in (LISTING, "SEARCH HEADER Received bench", "STORE 1:* +FLAGS (\\Seen)"):
            await asyncio.to_thread(imap.run_command, command)
        response = await asyncio.to_thread(imap.run_unchecked, f"UID FETCH {cold.uid} BODY.PEEK[]")
    if b" NO [UNAVAILABLE]" not in response:
        raise AssertionError(f"a cold FETCH without the bucket ended with {response[-200:]!r}")
    deliveries = (mail.deliver(client, mix, each, HOT_ACCOUNT) for each in range(OUTAGE_MESSAGES))
    new = await asyncio.gather(*deliveries)
    await asyncio.gather(*(mail.verify(client, mix, each) for each in new))
    await asyncio.to_thread(server.start)


async def _open_inbox(cluster: LocalCluster, account: str) -> RawImapClient:
    connection = await asyncio.to_thread(RawImapClient, cluster.imap_address, account)
    await asyncio.to_thread(connection.run_command, "SELECT INBOX")
    return connection
