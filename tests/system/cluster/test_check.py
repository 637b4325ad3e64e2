"""Tests of `mailraft check` through the router of a TLS cluster during deliveries."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import suppress
from typing import Any

import pytest

from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster

ACCOUNTS = [f"user-{number}" for number in range(8)]


async def check(cluster: LocalCluster, *words: str) -> tuple[int | None, Any]:
    """Run a `mailraft check` subcommand and return its exit status and JSON output."""
    server = ("--server", cluster.router_address, "--certs", str(cluster.certs_folder))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "mailraft.cluster.cli", "check", *words, *server, "-o", "json"),
        stdout=asyncio.subprocess.PIPE,
    )
    output, _ = await asyncio.wait_for(process.communicate(), 60.0)
    return process.returncode, json.loads(output)


@pytest.mark.slow
@pytest.mark.timeout(180)
async def test_checks_hold_under_writes(cluster: LocalCluster, client: AsyncClient) -> None:
    """The checks pass during writes, and name a node that is down."""
    for account in ACCOUNTS:
        await client.create_account(account)

    async def deliver_forever(account: str) -> None:
        while True:
            await client.deliver(b"Subject: hello\r\n\r\n" + bytes(3_000), to=[account])

    writers = [asyncio.create_task(deliver_forever(account)) for account in ACCOUNTS]
    try:
        status, report = await check(cluster, "hash")
        assert (status, report["status"]) == (0, "OK")
        assert [shard["shard"] for shard in report["shards"]] == [
            0,  # This is the meta group.
            *(shard.id for shard in cluster.map.shards),
        ]
        assert all(len(shard["matching"]) == 3 for shard in report["shards"])
        status, report = await check(cluster, "blobs")
        assert (status, report["status"]) == (0, "OK")
        assert len(report["replicas"]) == 3 * len(cluster.map.shards)
        assert report["totals"]["referenced"] > 0
    finally:
        for writer in writers:
            writer.cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.gather(*writers)
    status, report = await check(cluster, "safe-to-stop", "3", "--wait", "30")
    assert (status, report["status"], report["obstacles"]) == (0, "OK", [])
    cluster.kill(3)
    status, report = await check(cluster, "safe-to-stop", "2")
    assert (status, report["status"]) == (1, "UNSAFE")
    assert report["obstacles"][0] == {
        "shard": 0,
        "kind": "no-quorum",
        "cause": "n3 does not respond",
    }
    status, report = await check(cluster, "hash")
    assert (status, report["status"]) == (3, "INCOMPLETE")
    name = next(node.name for node in cluster.map.nodes if node.id == 3)
    assert all(list(shard["missing"]) == [name] for shard in report["shards"])
