"""Measure the search index: a search in a million messages, and its size.

The large store is built first, which takes minutes but needs no idle machine. With --dir it is
kept: `--dir DIR --build` only builds it, or resumes that, and a later `--dir DIR` measures.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from bench import figures
from bench.compare import message_source, search_index
from bench.compare.deferred import require_idle
from bench.compare.mailraft_server import MailraftServer
from bench.compare.results import QUICK, ComparisonScale
from bench.pairing import parse_rounds
from bench.search import growth
from bench.search.short_mail import ShortMail
from mailraft.client import AsyncClient

DEADLINE_S = 60.0
INDEXING_S_MAX = 1_800.0
REAL_ACCOUNT = "real"


@dataclass(frozen=True, slots=True)
class StoreSizes:
    """The number of messages in the two mailboxes of short mail, and in the one of real mail."""

    short: tuple[int, int] = (10_000, 1_000_000)
    real: int = 10_000


QUICK_SIZES = StoreSizes((500, 10_000), 500)


@asynccontextmanager
async def _open_node(directory: Path) -> AsyncIterator[tuple[MailraftServer, AsyncClient]]:
    server = MailraftServer(nodes=1)
    try:
        await server.start(directory)
        async with server.cluster.client(deadline_s=DEADLINE_S) as client:
            yield server, client
    finally:
        await server.stop()


async def _build(directory: Path, mail: ShortMail, sizes: StoreSizes) -> None:
    """Fill and index the store of short mail. This does nothing if the store is complete."""
    async with _open_node(directory) as (server, client):
        for size in sizes.short:
            await growth.fill(client, mail, size)
        print("waiting for the index", flush=True)
        await require_idle(server, INDEXING_S_MAX)


async def _measure_size(directory: Path, messages: int) -> str:
    """Index real mail, and return a sentence that states the size of the index."""
    mail_bytes = 0
    async with _open_node(directory) as (server, client):
        await client.create_account(REAL_ACCOUNT)
        for batch in message_source.batch_large_mailbox(messages):
            await client.append(REAL_ACCOUNT, batch)
            mail_bytes += sum(map(len, batch))
        await require_idle(server)
    # A restart empties the write-ahead log of the index, whose size does not depend on the mail.
    async with _open_node(directory) as (server, _):
        await require_idle(server)
        index_bytes = await search_index.measure_bytes(server.address["metrics"])
    return (
        f"The index of {messages:,} real messages uses {index_bytes / mail_bytes:.2f} bytes of a "
        "replica's disk per message byte."
    )


async def _measure(
    store: Path, scratch: Path, mail: ShortMail, sizes: StoreSizes, scale: ComparisonScale
) -> list[str]:
    async with _open_node(store) as (server, client):
        await require_idle(server)
        searches = await growth.measure(client, mail, sizes.short, scale.rounds)
    print(*searches, sep="\n", flush=True)
    size = await _measure_size(scratch / "real", sizes.real)
    print(size, flush=True)
    return [*searches, "", size]


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench search", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="only check that the benchmark works")
    parser.add_argument("--dir", type=Path, help="the directory in which the large store is kept")
    parser.add_argument("--messages", type=int, help="the size of the large mailbox")
    parser.add_argument("--build", action="store_true", help="only build the store in --dir")
    parser.add_argument(
        "--rounds", type=parse_rounds, help="only an even number balances the order"
    )
    parsed = parser.parse_args(arguments)
    if parsed.build and not parsed.dir:
        parser.error("--build requires --dir")
    sizes, scale = (QUICK_SIZES, QUICK) if parsed.quick else (StoreSizes(), ComparisonScale())
    scale = replace(scale, rounds=parsed.rounds or scale.rounds)
    if parsed.messages is not None:
        if parsed.messages <= sizes.short[0]:
            parser.error(f"--messages must be more than {sizes.short[0]}")
        sizes = replace(sizes, short=(sizes.short[0], parsed.messages))
    print(MailraftServer().describe(), flush=True)
    mail = ShortMail(message_source.load())
    with tempfile.TemporaryDirectory(prefix="mailraft-search-") as scratch:
        # A store can be reused only for the same sizes and the same source of text.
        name = f"{sizes.short[0]}-{sizes.short[1]}-from-{len(message_source.load())}"
        store = (parsed.dir or Path(scratch)) / name
        asyncio.run(_build(store, mail, sizes))
        if parsed.build:
            return 0
        tables = asyncio.run(_measure(store, Path(scratch), mail, sizes, scale))
    lines = [
        figures.format_provenance("make bench NAME=search"),
        f"Rounds: {scale.rounds}. Mail: {message_source.describe()}.",
        "",
        *tables,
    ]
    print(*lines, sep="\n")
    if not parsed.quick:
        figures.write("search", lines)
    return 0
