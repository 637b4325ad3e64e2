"""The PostgreSQL peer: a primary and two standbys, one of which must flush each commit.

A message is a row with mailbox, UID, flags, size and body. The client assigns UIDs, and messages
are not parsed. Reads go to the primary, which may be stale after a partition. Pages contain UID,
flags and size.
"""

from __future__ import annotations

import asyncio
import random
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import asyncpg

from bench.compare import message_source
from bench.compare.daemon import Daemon, change_owner, run_to_completion, wait_until_ready
from bench.compare.interface import BATCH, MAILBOXES, PAGE, Address, Fill, PeerServer, add_changes
from bench.harness import Workload, run_units
from mailraft.cluster.local.ports import choose as choose_ports
from mailraft.router.aio.batching import BatchQueue

MessageRow = tuple[int, int, int, bytes]  # mailbox, UID, size, body

BINARIES = Path("/usr/lib/postgresql/15/bin")
USER = "postgres"
STANDBYS = ("s1", "s2")
# The number of connections has not been tuned.
CONNECTIONS = 32
DEADLINE_S = 20.0
LARGE = MAILBOXES
SETTINGS = {
    "listen_addresses": "127.0.0.1",
    "unix_socket_directories": "",
    "max_connections": "200",
    "shared_buffers": "512MB",
    "wal_level": "replica",
    "max_wal_size": "4GB",
    "checkpoint_timeout": "15min",
    "synchronous_commit": "on",
    "fsync": "on",
    "full_page_writes": "on",
    "wal_compression": "lz4",
    "default_toast_compression": "lz4",
    "hot_standby": "on",
    "jit": "off",
}
ANY_ONE = "ANY 1 (s1, s2)"
TABLE = """
CREATE TABLE mail (
    mailbox int, uid bigint, flags int NOT NULL DEFAULT 0, size int NOT NULL, body bytea NOT NULL,
    PRIMARY KEY (mailbox, uid)
)
"""
INSERT = "INSERT INTO mail (mailbox, uid, size, body) VALUES ($1, $2, $3, $4)"
INSERT_MANY = (
    "INSERT INTO mail (mailbox, uid, size, body) "
    "SELECT * FROM unnest($1::int[], $2::bigint[], $3::int[], $4::bytea[])"
)
GET = "SELECT body FROM mail WHERE mailbox = $1 AND uid = $2"
SELECT_PAGE = (
    "SELECT uid, flags, size FROM mail WHERE mailbox = $1 AND uid > $2 ORDER BY uid LIMIT $3"
)
FLAG = "UPDATE mail SET flags = flags # 1 WHERE mailbox = $1 AND uid = $2"


class PostgresServer(PeerServer):
    """Runs three servers of Debian's PostgreSQL 15 on loopback, with fsync."""

    name, title = "postgres", "PostgreSQL 15, two standbys, ANY 1"
    version_command: Sequence[str] = (str(BINARIES / "postgres"), "--version")

    def __init__(self) -> None:
        self._servers: list[Daemon] = []
        self._port = 0

    def missing(self) -> str:
        return "" if (BINARIES / "postgres").exists() else "postgresql-15"

    async def start(self, directory: Path) -> None:
        change_owner(directory, USER)  # PostgreSQL does not run as root.
        ports = choose_ports(1 + len(STANDBYS))
        self._port = ports[0]
        primary = directory / "primary"
        initdb = [BINARIES / "initdb", "-D", primary, "-U", USER, "-A", "trust", "-E", "UTF8"]
        await run_to_completion(
            [*map(str, initdb), "--no-sync"], directory / "initdb.log", user=USER
        )
        await self._launch(directory, "primary", ports[0])
        for name, port in zip(STANDBYS, ports[1:], strict=True):
            source = f"host=127.0.0.1 port={self._port} user={USER} application_name={name}"
            copy = [BINARIES / "pg_basebackup", "-D", directory / name, "-R", "-c", "fast", "-d"]
            await run_to_completion(
                [*map(str, copy), source], directory / f"{name}.copy.log", user=USER
            )
            await self._launch(directory, name, port)
        connection = await self._connect()
        await connection.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{ANY_ONE}'")
        await connection.execute("SELECT pg_reload_conf()")
        await connection.execute(TABLE)
        await connection.close()
        await wait_until_ready(self._servers, self._is_replicating)

    async def _launch(self, directory: Path, name: str, port: int) -> None:
        options = [f"-c{key}={value}" for key, value in {**SETTINGS, "port": port}.items()]
        command = [str(BINARIES / "postgres"), "-D", str(directory / name), *options]
        # SIGINT requests a fast shutdown, which does not wait for clients.
        server = Daemon(command, directory / f"{name}.log", user=USER, stop=signal.SIGINT)
        server.start()
        self._servers.append(server)

        async def serves() -> bool:
            try:
                connection = await asyncpg.connect(host="127.0.0.1", port=port, user=USER)
            except asyncpg.PostgresError:
                return False  # The server is still starting.
            await connection.close()
            return True

        await wait_until_ready([server], serves)

    async def _connect(self) -> Any:
        return await asyncpg.connect(host="127.0.0.1", port=self._port, user=USER)

    async def _is_replicating(self) -> bool:
        connection = await self._connect()
        count = await connection.fetchval(
            "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        )
        await connection.close()
        return bool(count == len(STANDBYS))

    async def stop(self) -> None:
        for server in reversed(self._servers):  # The standbys are stopped before the primary.
            await server.stop()

    async def checkpoint(self) -> None:
        connection = await self._connect()
        await connection.execute("CHECKPOINT", timeout=60)
        await connection.close()

    @property
    def address(self) -> Address:
        return {"port": self._port}

    def node_pids(self) -> Sequence[int]:
        return [server.pid for server in self._servers]


class PostgresClient:
    """The PostgreSQL benchmark client, with a connection pool and prepared statements."""

    errors: tuple[type[Exception], ...] = (asyncpg.PostgresError, OSError)

    def __init__(self) -> None:
        self.workloads: Mapping[str, Workload] = {
            "deliver128": Workload(128, self._deliver),
            "deliver128c": Workload(128, self._deliver_batched),
            "bulk": Workload(10, self._bulk),
            "single": Workload(1, self._deliver),
            "get": Workload(32, self._get),
            "page": Workload(8, self._page),
            "page-changing": add_changes(Workload(8, self._page), self._flag_large),
            "keywords": Workload(32, self._flag),
        }
        self._messages = message_source.MessageSource(message_source.load(), MAILBOXES)
        self._sent: list[tuple[int, int, int]] = []
        self._large = 0
        self._all: list[Any] = []
        self._idle: list[dict[str, Any]] = []
        # The semaphore serves tasks in arrival order, which asyncpg's pool does not guarantee.
        self._semaphore = asyncio.Semaphore(CONNECTIONS)
        self._batch_queue: BatchQueue[MessageRow, None] = BatchQueue(self._send, items_max=BATCH)

    async def open(self, address: Address, fill: Fill) -> None:
        for _ in range(CONNECTIONS):
            connection = await asyncpg.connect(host="127.0.0.1", port=address["port"], user=USER)
            self._all.append(connection)
            texts = (INSERT, INSERT_MANY, GET, SELECT_PAGE, FLAG)
            self._idle.append({text: await connection.prepare(text) for text in texts})
        if fill.corpus:
            await run_units(self.workloads["bulk"], self._messages.count, self.errors)
        for batch in message_source.batch_large_mailbox(fill.large_mailbox):
            rows = []
            for raw in batch:
                self._large += 1
                rows.append((LARGE, self._large, len(raw), raw))
            await self._insert_many(rows)
        if self._sent or self._large:  # Statistics of an empty table would favour table scans.
            await self._all[0].execute("ANALYZE mail")

    async def close(self) -> None:
        for connection in self._all:
            await connection.close()

    async def _execute(self, text: str, *values: Any) -> Any:
        async with self._semaphore:
            statements = self._idle.pop()
            try:
                return await statements[text].fetch(*values)
            finally:
                self._idle.append(statements)

    def _row(self) -> MessageRow:
        number, mailbox, raw = self._messages.next()
        return mailbox, number, len(raw), raw

    async def _deliver(self, _: int) -> int:
        row = self._row()
        await self._execute(INSERT, *row)
        self._sent.append(row[:3])
        return 1

    async def _deliver_batched(self, _: int) -> int:
        row = self._row()
        until_s = asyncio.get_running_loop().time() + DEADLINE_S
        await self._batch_queue.submit(row, row[2], until_s)
        self._sent.append(row[:3])
        return 1

    async def _send(self, rows: Sequence[MessageRow], _: float) -> Sequence[None]:
        await self._insert_many(rows)
        return [None] * len(rows)

    async def _bulk(self, _: int) -> int:
        rows = [self._row() for _ in range(BATCH)]
        await self._insert_many(rows)
        self._sent += [row[:3] for row in rows]
        return len(rows)

    async def _insert_many(self, rows: Sequence[MessageRow]) -> None:
        await self._execute(INSERT_MANY, *(list(column) for column in zip(*rows, strict=True)))

    async def _get(self, _: int) -> int:
        mailbox, uid, size = random.choice(self._sent)
        [row] = await self._execute(GET, mailbox, uid)
        assert len(row[0]) == size
        return 1

    async def _page(self, _: int) -> int:
        first = random.randrange(self._large - PAGE)
        assert len(await self._execute(SELECT_PAGE, LARGE, first, PAGE)) == PAGE
        return 1

    async def _flag(self, _: int) -> int:
        mailbox, uid, _size = random.choice(self._sent)
        await self._execute(FLAG, mailbox, uid)
        return 1

    async def _flag_large(self, _: int) -> None:
        await self._execute(FLAG, LARGE, random.randint(1, self._large))
