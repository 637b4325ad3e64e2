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
from bench.compare import mails
from bench.compare.dovecot import DovecotServer
from bench.harness import local_cluster
from bench.imap import measure
from bench.imap.program import PASSWORD, Program
from mailraft.wire import passwords

MESSAGES, ROUNDS, AT_ONCE = 10_000, 21, 50
ACCOUNT = "alice"
WORDS = ("meeting", "patch", "invoice", "question", "release", "offer", "python")


class Reader:
    """Times IMAP commands on one server, using two connections.

    Each measuring method takes the round number and returns milliseconds.
    """

    def __init__(self, address: str, messages: int) -> None:
        self._messages, self._mails = messages, mails.Mails(mails.load(), 1)
        self._one, self._other = Program(address, ACCOUNT), Program(address, ACCOUNT)
        for _ in range(messages // AT_ONCE):
            self._one.ask("APPEND INBOX", *(self._mails.next()[2] for _ in range(AT_ONCE)))
        self._one.ask("SELECT INBOX")
        self._one.ask(f"STORE 1:{messages * 9 // 10} +FLAGS.SILENT (\\Seen)")
        self._address = address

    def connect_again(self) -> None:
        self._one.close()
        self._other.close()
        self._one, self._other = Program(self._address, ACCOUNT), Program(self._address, ACCOUNT)

    def warm_up(self) -> None:
        self._one.ask("FETCH 1:* (ENVELOPE BODYSTRUCTURE)")

    def select(self, _: int) -> float:
        return self._one.took_ms("SELECT INBOX")

    def flags(self, _: int) -> float:
        return self._one.took_ms("FETCH 1:* (FLAGS)")

    def envelopes(self, number: int) -> float:
        return self._fifty(number, "ENVELOPE")

    def structures(self, number: int) -> float:
        return self._fifty(number, "BODYSTRUCTURE")

    def _fifty(self, number: int, item: str) -> float:
        first = random.Random(number).randint(1, self._messages - 49)
        return self._one.took_ms(f"FETCH {first}:{first + 49} ({item})")

    def search(self, number: int) -> float:
        return self._one.took_ms(f"SEARCH SUBJECT {WORDS[number % len(WORDS)]}")

    def append(self, _: int) -> float:
        return self._one.took_ms("APPEND INBOX", self._mails.next()[2])

    def store(self, number: int) -> float:
        return self._one.took_ms(f"STORE {number + 1} +FLAGS (\\Flagged)")

    def news(self, _: int) -> float:
        self._one.idle()
        time.sleep(0.1)
        began_s = time.perf_counter()
        self._other.send("APPEND INBOX", self._mails.next()[2])
        self._one.until(b" EXISTS")
        took_s = time.perf_counter() - began_s
        self._other.answer()
        self._one.done()
        return took_s * 1000


ROWS: dict[str, Callable[[Reader, int], float]] = {
    "SELECT": Reader.select,
    "FETCH 1:* (FLAGS)": Reader.flags,
    "FETCH of 50 envelopes": Reader.envelopes,
    "FETCH of 50 structures": Reader.structures,
    "SEARCH SUBJECT": Reader.search,
    "APPEND": Reader.append,
    "STORE": Reader.store,
    "IDLE: another client's APPEND to EXISTS": Reader.news,
}


def _rows(readers: Sequence[Reader]) -> list[Sequence[str]]:
    for reader in readers:
        reader.connect_again()
    first_ms = {name: [row(reader, ROUNDS) for reader in readers] for name, row in ROWS.items()}
    for reader in readers:
        reader.warm_up()
    took_ms: dict[str, list[list[float]]] = {name: [] for name in ROWS}
    for number in range(ROUNDS):  # Each round changes the mailbox, so no read finds it unchanged.
        for name, row in ROWS.items():
            took_ms[name].append([row(reader, number) for reader in readers])
    rows: list[Sequence[str]] = []
    for name, pairs in took_ms.items():
        ours, theirs = map(median, zip(*pairs, strict=True))
        first = (f"{each:.1f}" for each in first_ms[name])
        rows.append((name, f"{ours:.1f}", f"{theirs:.1f}", f"{ours / theirs:.2f}", *first))
    return rows


async def _table(messages: int) -> list[str]:
    dovecot = DovecotServer()
    if missing := dovecot.missing():
        raise SystemExit(f"this benchmark requires {missing}")
    with tempfile.TemporaryDirectory(prefix="mailraft-dovecot-") as folder:
        await asyncio.to_thread(Path(folder).chmod, 0o711)
        try:
            await dovecot.start(Path(folder))
            async with local_cluster(gateway=True) as cluster:
                async with cluster.client() as mail:
                    await mail.create_account(ACCOUNT)
                    await mail.set_password(ACCOUNT, passwords.hashed(PASSWORD))
                both = cluster.imap_address, f"127.0.0.1:{dovecot.address['imap']}"
                readers = [await asyncio.to_thread(Reader, each, messages) for each in both]
                await measure.restart_gateway(cluster)
                rows = await asyncio.to_thread(_rows, readers)
        finally:
            await dovecot.stop()
    heads = ["ms", "mailraft, 3 nodes", "Dovecot, 1 node", "ratio"]
    return figures.table([*heads, "mailraft, first", "Dovecot, first"], rows)


def main(arguments: Sequence[str]) -> int:
    return measure.run("imap", _table, MESSAGES, arguments)
