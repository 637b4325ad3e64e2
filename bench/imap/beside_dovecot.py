"""Compares IMAP command latency with Dovecot's in a mailbox of 10,000 messages."""

from __future__ import annotations

import asyncio
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median

from bench import figures
from bench.compare import message_source
from bench.compare.dovecot import DovecotServer
from bench.harness import local_cluster
from bench.imap import measure
from bench.imap.client import PASSWORD, RawImapClient
from mailraft.wire import passwords

MESSAGES, ROUNDS, CONCURRENCY = 10_000, 21, 50
ACCOUNT = "alice"
WORDS = ("meeting", "patch", "invoice", "question", "release", "offer", "python")


class CommandTimer:
    """Times IMAP commands on one server, using two connections.

    Each measuring method takes the round number and returns milliseconds.
    """

    def __init__(self, address: str, messages: int) -> None:
        self._messages, self._source = (
            messages,
            message_source.MessageSource(message_source.load(), 1),
        )
        self._one, self._other = RawImapClient(address, ACCOUNT), RawImapClient(address, ACCOUNT)
        for _ in range(messages // CONCURRENCY):
            self._one.run_command(
                "APPEND INBOX", *(self._source.next()[2] for _ in range(CONCURRENCY))
            )
        self._one.run_command("SELECT INBOX")
        self._one.run_command(f"STORE 1:{messages * 9 // 10} +FLAGS.SILENT (\\Seen)")
        self._address = address

    def reconnect(self) -> None:
        self._one.close()
        self._other.close()
        self._one, self._other = (
            RawImapClient(self._address, ACCOUNT),
            RawImapClient(self._address, ACCOUNT),
        )

    def warm_up(self) -> None:
        self._one.run_command("FETCH 1:* (ENVELOPE BODYSTRUCTURE)")

    def select(self, _: int) -> float:
        return self._one.time_command_ms("SELECT INBOX")

    def flags(self, _: int) -> float:
        return self._one.time_command_ms("FETCH 1:* (FLAGS)")

    def envelopes(self, number: int) -> float:
        return self._fifty(number, "ENVELOPE")

    def structures(self, number: int) -> float:
        return self._fifty(number, "BODYSTRUCTURE")

    def _fifty(self, number: int, item: str) -> float:
        first = random.Random(number).randint(1, self._messages - 49)
        return self._one.time_command_ms(f"FETCH {first}:{first + 49} ({item})")

    def search(self, number: int) -> float:
        return self._one.time_command_ms(f"SEARCH SUBJECT {WORDS[number % len(WORDS)]}")

    def append(self, _: int) -> float:
        return self._one.time_command_ms("APPEND INBOX", self._source.next()[2])

    def store(self, number: int) -> float:
        return self._one.time_command_ms(f"STORE {number + 1} +FLAGS (\\Flagged)")

    def idle_notification(self, _: int) -> float:
        self._one.idle()
        time.sleep(0.1)
        start_s = time.perf_counter()
        self._other.send("APPEND INBOX", self._source.next()[2])
        self._one.read_until(b" EXISTS")
        took_s = time.perf_counter() - start_s
        self._other.read_response()
        self._one.done()
        return took_s * 1000


ROWS: dict[str, Callable[[CommandTimer, int], float]] = {
    "SELECT": CommandTimer.select,
    "FETCH 1:* (FLAGS)": CommandTimer.flags,
    "FETCH of 50 envelopes": CommandTimer.envelopes,
    "FETCH of 50 structures": CommandTimer.structures,
    "SEARCH SUBJECT": CommandTimer.search,
    "APPEND": CommandTimer.append,
    "STORE": CommandTimer.store,
    "IDLE: another client's APPEND to EXISTS": CommandTimer.idle_notification,
}


def _rows(readers: Sequence[CommandTimer]) -> list[Sequence[str]]:
    for reader in readers:
        reader.reconnect()
    first_ms = {name: [row(reader, ROUNDS) for reader in readers] for name, row in ROWS.items()}
    for reader in readers:
        reader.warm_up()
    took_ms: dict[str, list[list[float]]] = {name: [] for name in ROWS}
    for number in range(ROUNDS):  # Each round changes the mailbox, so no read finds it unchanged.
        for name, row in ROWS.items():
            took_ms[name].append([row(reader, number) for reader in readers])
    rows: list[Sequence[str]] = []
    for name, pairs in took_ms.items():
        mailraft_ms, dovecot_ms = map(median, zip(*pairs, strict=True))
        first = (f"{each:.1f}" for each in first_ms[name])
        rows.append(
            (
                name,
                f"{mailraft_ms:.1f}",
                f"{dovecot_ms:.1f}",
                f"{mailraft_ms / dovecot_ms:.2f}",
                *first,
            )
        )
    return rows


async def _table(messages: int) -> list[str]:
    dovecot = DovecotServer()
    if missing := dovecot.missing():
        raise SystemExit(f"this benchmark requires {missing}")
    with tempfile.TemporaryDirectory(prefix="mailraft-dovecot-") as directory:
        await asyncio.to_thread(Path(directory).chmod, 0o711)
        try:
            await dovecot.start(Path(directory))
            async with local_cluster(gateway=True) as cluster:
                async with cluster.client() as mail:
                    await mail.create_account(ACCOUNT)
                    await mail.set_password(ACCOUNT, passwords.hash_password(PASSWORD))
                both = cluster.imap_address, f"127.0.0.1:{dovecot.address['imap']}"
                readers = [await asyncio.to_thread(CommandTimer, each, messages) for each in both]
                await measure.restart_gateway(cluster)
                rows = await asyncio.to_thread(_rows, readers)
        finally:
            await dovecot.stop()
    heads = ["ms", "mailraft, 3 nodes", "Dovecot, 1 node", "ratio"]
    return figures.table([*heads, "mailraft, first", "Dovecot, first"], rows)


def main(arguments: Sequence[str]) -> int:
    return measure.run("imap", _table, MESSAGES, arguments)
