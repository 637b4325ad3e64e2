"""Measures the cost of 5,000 connections in IDLE, each with TLS and its own account."""

from __future__ import annotations

import asyncio
import random
import resource
import ssl
import time
from collections.abc import Sequence
from statistics import median

from bench import figures
from bench.harness import cpu_s, local_cluster, memory_mib
from bench.imap import measure
from bench.imap.client import RawImapClient
from bench.logins import PASSWORD
from mailraft.passwords.hashes import hash_password

CONNECTIONS, CONCURRENCY, WOKEN = 5_000, 50, 50
QUIET_S = 120.0  # This covers one keepalive response per connection.


async def _table(connections: int) -> list[str]:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    # A node caches the check of a shared hash, but would rehash a cheap one for every account.
    shared_hash = hash_password(PASSWORD)
    async with local_cluster(gateway=True) as cluster, cluster.client(deadline_s=60) as mail:
        tls = ssl.create_default_context(cafile=f"{cluster.certs_folder}/ca.pem")
        groups = [cluster.children()[-1].pid], [cluster.pid_of(each) for each in cluster.nodes]

        async def cost(name: str, seconds: float) -> list[str]:
            before = [cpu_s(pids) for pids in groups]
            await asyncio.sleep(seconds)
            row = [name]
            for pids, used_s in zip(groups, before, strict=True):
                share = (cpu_s(pids) - used_s) / seconds
                row += [f"{sum(map(memory_mib, pids)):.0f}", f"{share * 100:.1f}"]
            return row

        def open_idle_connection(account: str) -> RawImapClient:
            program = RawImapClient(cluster.imap_address, account, tls)
            program.run_command("SELECT INBOX")
            program.idle()
            return program

        accounts = [f"user-{number}" for number in range(connections)]
        for some in (accounts[at : at + CONCURRENCY] for at in range(0, connections, CONCURRENCY)):
            await asyncio.gather(*map(mail.create_account, some))
            await asyncio.gather(*(mail.set_password(each, shared_hash) for each in some))
        quiet_s = QUIET_S * connections / CONNECTIONS
        rows = [await cost("none", quiet_s / 8)]
        programs = await asyncio.gather(
            *(asyncio.to_thread(open_idle_connection, each) for each in accounts)
        )
        await asyncio.sleep(quiet_s / 20)
        rows.append(await cost(f"{connections:,}", quiet_s))

        async def measure_notifications_ms() -> list[float]:
            latencies_ms = []
            for number in random.sample(range(connections), WOKEN):
                start_s = time.perf_counter()
                await mail.deliver(b"Subject: new\r\n\r\nx\r\n", [accounts[number]])
                programs[number].read_until(b" EXISTS")
                latencies_ms.append((time.perf_counter() - start_s) * 1000)
            return latencies_ms

        median_ms = median(await measure_notifications_ms())
        cluster.kill(await cluster.leader_of(cluster.map.shards[0].id) or 1)
        worst_s = max(await measure_notifications_ms()) / 1000
    heads = ["in IDLE", "gateway, MiB", "% of a core", "3 nodes, MiB", "% of a core"]
    summary = (
        f"New messages are announced after {median_ms:.0f} ms, and just after a node failure within"
    )
    return [*figures.table(heads, rows), "", f"{summary} {worst_s:.1f} s."]


def main(arguments: Sequence[str]) -> int:
    return measure.run("imap-idle", _table, CONNECTIONS, arguments)
