"""Measures the CPU time, the memory and the event loop stalls of POP3 sessions on a large INBOX."""

from __future__ import annotations

import argparse
import asyncio
import poplib
import random
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from bench import figures
from bench.imap.probe import ProbedGateway, probed_gateway
from bench.logins import PASSWORD
from mailraft.accounts.uidls.saved_uidls import SavedUidl, save_uidls
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.passwords import hashes as passwords
from mailraft.v1 import common_pb2

ACCOUNT = "alice"
APPENDED, COPIED = 250, 1_000  # These are the messages per call.
LARGE_MESSAGE = b"Subject: large\n\n" + (b"." * 76 + b"\n") * 580_000


async def _fill_inbox(mail: AsyncClient, count: int) -> None:
    """Store small LF messages with shuffled positions and saved UIDLs, and then a large one."""
    await mail.create_account(ACCOUNT)
    await mail.set_password(ACCOUNT, passwords.hash_password(PASSWORD))
    inbox = await mail.get_mailbox(ACCOUNT, "INBOX")
    for first in range(0, COPIED, APPENDED):
        await mail.append(ACCOUNT, [b"Subject: %d\n\nx\n" % (first + n) for n in range(APPENDED)])
    originals = common_pb2.UidSet(
        mailbox_id=inbox.id, uid_validity=inbox.uid_validity, ranges=[1, COPIED]
    )
    for _ in range(COPIED, count, COPIED):
        await mail.copy_messages(ACCOUNT, originals, inbox.id, duplicate=True)
    orders = enumerate(random.Random(1).sample(range(1, count + 1), count), 1)
    saved = {uid: SavedUidl(1, uid, f"{uid:010d}.M1P1.host,S=1234", order) for uid, order in orders}
    await save_uidls(mail, ACCOUNT, inbox.uid_validity, saved)
    await mail.append(ACCOUNT, [LARGE_MESSAGE])


def _log_in(address: str) -> poplib.POP3:
    host, _, port = address.rpartition(":")
    client = poplib.POP3(host, int(port), timeout=600)
    client.user(ACCOUNT)
    client.pass_(PASSWORD)
    return client


def _measure(gateway: ProbedGateway, address: str, count: int) -> list[str]:
    clients: list[poplib.POP3] = []

    def delete_half() -> None:
        for number in range(1, count, 2):
            clients[0].dele(number)

    steps: dict[str, Callable[[], object]] = {
        "first login": lambda: clients.append(_log_in(address)),
        "ten more logins": lambda: clients.extend(_log_in(address) for _ in range(10)),
        "LIST": lambda: _check(len(clients[0].list()[1]), count + 1),
        "UIDL": lambda: _check(len(clients[0].uidl()[1]), count + 1),
        "RETR of 45 MB": lambda: _check(len(clients[0].retr(count + 1)[1]), 580_002),
        "DELE of every second message": delete_half,
        "QUIT": lambda: clients.pop(0).quit(),
        "next login": lambda: clients.append(_log_in(address)),
        "STAT": lambda: _check(clients[-1].stat()[0], count // 2 + 1),
    }
    rows = []
    for name, step in steps.items():
        step()
        cpu_s, memory_mib, stall_s = gateway.usage()
        rows.append((name, f"{cpu_s:.2f}", f"{memory_mib:.0f}", f"{1000 * stall_s:.0f}"))
    for each in clients:
        each.close()
    return figures.table(["step", "gateway CPU, s", "memory, MiB", "longest stall, ms"], rows)


def _check(actual: int, expected: int) -> None:
    if actual != expected:
        raise ValueError(f"the gateway has reported {actual} messages or lines, not {expected}")


async def _run(count: int) -> list[str]:
    with tempfile.TemporaryDirectory(prefix="mailraft-bench-") as directory:
        options = LocalOptions(1, 1, imap_port=0, pop3_port=0)
        async with LocalCluster(Path(directory) / "cluster", options) as cluster:
            await cluster.wait_ready()
            cluster.children()[-1].kill()  # A gateway with a probe takes over its configuration.
            async with cluster.client(deadline_s=60) as mail:
                await _fill_inbox(mail, count)
            config = cluster.folder / "gateway" / "gateway.toml"
            with probed_gateway(config, cluster.logs_folder / "probed.log") as gateway:
                return await asyncio.to_thread(_measure, gateway, cluster.pop3_address, count)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench pop3")
    parser.add_argument("--quick", action="store_true", help="use 5,000 messages")
    print("\n".join(asyncio.run(_run(5_000 if parser.parse_args(arguments).quick else 100_000))))
    return 0
