"""The memory and the responsiveness of a gateway during 32 first syncs with messages of 45 MB."""

from __future__ import annotations

import asyncio
import re
import socket
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from bench import figures
from bench.compare import message_source, search_index
from bench.harness import MIB, local_cluster, percentile
from bench.imap import measure
from bench.imap.client import DEADLINE_S, RawImapClient, repeat_noop
from bench.imap.large_messages import GROWTH_MAX_MIB, build_large_message
from bench.imap.probe import probed_gateway
from bench.logins import PASSWORD, create_login
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.local.cluster import LocalCluster

SYNCS = 32
SMALL_MESSAGES, LARGE_MESSAGES = 200, 2  # Each mailbox has this many.
MESSAGES = SMALL_MESSAGES + LARGE_MESSAGES
UPLOADS = 4
NOOP_MAX_MS = 100
NEIGHBOUR = "neighbour"
INDEXING_S_MAX = 600.0
_LITERAL = re.compile(rb"(BODY\[\] )?\{(\d+)\}\r\n$")


async def _fill_mailboxes(cluster: LocalCluster, accounts: Sequence[str]) -> int:
    """Store the large messages in the middle of each INBOX, and return the size of one INBOX."""
    batches = list(message_source.batch_large_mailbox(SMALL_MESSAGES))
    large, slots = build_large_message(), asyncio.Semaphore(UPLOADS)

    async def fill(account: str) -> None:
        async with slots:
            await create_login(mail, account)
            await mail.append(account, batches[0])
            [stored] = await mail.append(account, [large])
            for _ in range(LARGE_MESSAGES - 1):  # A copy is stored much faster than an upload.
                await mail.copy_messages(account, [stored.message_id], "INBOX", duplicate=True)
            for batch in batches[1:]:
                await mail.append(account, batch)

    async with cluster.client(deadline_s=DEADLINE_S) as mail:
        await asyncio.gather(create_login(mail, NEIGHBOUR), *map(fill, accounts))
    addresses = [cluster.metrics_address(f"n{node}") for node in cluster.nodes]
    async with asyncio.timeout(INDEXING_S_MAX):
        while await search_index.has_backlog(addresses):  # noqa: ASYNC110
            await asyncio.sleep(1.0)
    return LARGE_MESSAGES * len(large) + sum(len(raw) for batch in batches for raw in batch)


def _list_commands(account: str, *, is_pipelined: bool) -> Iterator[str]:
    yield from (f"LOGIN {account} {PASSWORD}", "SELECT INBOX")
    if is_pipelined:  # These are the commands of mbsync.
        yield "UID FETCH 1:* (FLAGS)"
        yield from (f"UID FETCH {uid} (BODY.PEEK[])" for uid in range(1, MESSAGES + 1))
    else:
        yield "UID FETCH 1:* (FLAGS RFC822.SIZE ENVELOPE BODYSTRUCTURE)"
        yield "UID FETCH 1:* (BODY.PEEK[])"
    yield "LOGOUT"


def _synchronize(address: str, commands: Iterator[str]) -> int:
    """Send a whole session, discard the responses, and return the bytes of the bodies in them."""
    buffer, body_bytes = memoryview(bytearray(MIB)), 0
    with (
        socket.create_connection(split_address(address), DEADLINE_S) as connection,
        connection.makefile("rb") as responses,
    ):
        lines = (f"t{number} {command}\r\n" for number, command in enumerate(commands))
        connection.sendall("".join(lines).encode())
        for line in responses:
            if re.match(rb"t\d+ (NO|BAD) ", line):
                raise ValueError(line)
            if literal := _LITERAL.search(line):
                for remaining in range(int(literal[2]), 0, -MIB):
                    count = responses.readinto(buffer[:remaining])
                    body_bytes += count if literal[1] else 0
    return body_bytes


def _measure(cluster: LocalCluster, accounts: Sequence[str], inbox_bytes: int) -> list[str]:
    address, config = cluster.imap_address, cluster.folder / "gateway" / "gateway.toml"
    sessions = [_list_commands(each, is_pipelined=bool(n % 2)) for n, each in enumerate(accounts)]
    with (
        probed_gateway(config, cluster.logs_folder / "probed.log") as gateway,
        closing(RawImapClient(address, NEIGHBOUR)) as neighbour,
    ):
        neighbour.run_command("SELECT INBOX")  # Only then does NOOP call a node.
        gateway.usage()
        start_s = time.monotonic()
        with repeat_noop(neighbour) as waits_ms, ThreadPoolExecutor(len(sessions)) as pool:
            sizes = set(pool.map(lambda each: _synchronize(address, each), sessions))
        took_s, usage = time.monotonic() - start_s, gateway.usage()
    if sizes != {inbox_bytes}:
        raise ValueError(f"the clients have received {sizes} bytes of bodies, not {inbox_bytes}")
    print(f"limits: growth below {GROWTH_MAX_MIB} MiB, NOOP at most {NOOP_MAX_MS} ms")
    columns = {
        "first syncs": len(accounts),
        "received, MB": len(accounts) * inbox_bytes / 1e6,
        "total, s": took_s,
        "gateway growth, MiB": usage.memory_mib,
        "longest stall, ms": 1000 * usage.stall_s,
        "NOOP p50, ms": percentile(waits_ms, 0.5),
        "p99, ms": percentile(waits_ms, 0.99),
        "longest NOOP, ms": max(waits_ms),
    }
    return figures.table(list(columns), [[f"{each:,.0f}" for each in columns.values()]])


async def _table(count: int) -> list[str]:
    accounts = [f"user-{number}" for number in range(max(count, 2))]
    async with local_cluster(gateway=True) as cluster:
        cluster.children()[-1].kill()  # A gateway with a probe takes over its configuration.
        start_s = time.monotonic()
        inbox_bytes = await _fill_mailboxes(cluster, accounts)
        print(
            f"the mail is stored and indexed after {time.monotonic() - start_s:.0f} s", flush=True
        )
        return await asyncio.to_thread(_measure, cluster, accounts, inbox_bytes)


def main(arguments: Sequence[str]) -> int:
    return measure.run("imap-first-syncs", _table, SYNCS, arguments)
