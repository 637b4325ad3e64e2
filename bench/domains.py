"""Compares the duration of RCPT in two clusters, which store 1 and 10,000 domains."""

from __future__ import annotations

import argparse
import asyncio
import smtplib
import statistics
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from bench import figures
from mailraft.accounts.document_batches import write_in_batches
from mailraft.accounts.domains.records import ACCOUNT, NAMES_PREFIX, DomainRecord, encode_record
from mailraft.accounts.domains.store import DomainStore
from mailraft.client import PutDocument
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

DOMAIN_COUNTS = (1, 10_000)
# Each recipient has an address and the expected reply code.
RECIPIENTS = {
    "account with a domain": ("anna@tenant.example", 250),
    "account without a domain": ("bert@tenant.example", 250),
    "unknown user": ("nobody@tenant.example", 550),
}


async def _start_cluster(stack: AsyncExitStack, directory: Path, count: int) -> smtplib.LMTP:
    """Start a cluster with `count` domains, and return a connection to its gateway."""
    cluster = LocalCluster(directory, LocalOptions(1, 1, lmtp_port=0))
    await stack.enter_async_context(cluster)
    await cluster.wait_ready()
    async with cluster.client(deadline_s=60) as client:
        await client.create_account("anna@tenant.example")
        await client.create_account("bert")
        await DomainStore(client).create(DomainRecord("tenant.example"))
        records = (DomainRecord(f"d{number}.example") for number in range(1, count))
        changes = (PutDocument(NAMES_PREFIX + each.name, encode_record(each)) for each in records)
        await write_in_batches(client, ACCOUNT, changes)
    host, _, port = cluster.lmtp_address.rpartition(":")
    connection = stack.enter_context(smtplib.LMTP(host, int(port), "bench", timeout=60))
    connection.ehlo()
    return connection


def _time_rcpt_ms(connection: smtplib.LMTP, address: str, expected: int) -> float:
    connection.rset()
    connection.mail("")
    started_s = time.perf_counter()
    code, text = connection.rcpt(address)
    if code != expected:
        raise ValueError(f"the gateway has replied {code} {text!r} for {address}")
    return 1000 * (time.perf_counter() - started_s)


def _measure(connections: Sequence[smtplib.LMTP], pairs: int) -> list[str]:
    rows = []
    for name, recipient in RECIPIENTS.items():
        # The clusters take turns, so that other load on the machine affects both alike.
        samples = [[_time_rcpt_ms(each, *recipient) for each in connections] for _ in range(pairs)]
        medians = map(statistics.median, zip(*samples, strict=True))
        rows.append((name, *(f"{each:.2f}" for each in medians)))
    return figures.table(["median of RCPT, ms", "1 domain", "10,000 domains"], rows)


async def _run(pairs: int) -> list[str]:
    async with AsyncExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mailraft-bench-")))
        connections = [await _start_cluster(stack, root / str(n), n) for n in DOMAIN_COUNTS]
        return await asyncio.to_thread(_measure, connections, pairs)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench domains")
    parser.add_argument("--quick", action="store_true", help="use 200 instead of 2,000 pairs")
    print("\n".join(asyncio.run(_run(200 if parser.parse_args(arguments).quick else 2_000))))
    return 0
