"""Compares the time of RCPT in a cluster of 1,000 accounts and in one of 100,000, in turns."""

from __future__ import annotations

import argparse
import asyncio
import random
import smtplib
import time
from contextlib import AsyncExitStack
from statistics import median

from bench import figures
from bench.growth.load import DEADLINE_S, get_account_name, run_tasks
from bench.harness import local_cluster

FEW, MANY, LOOKUPS = 1_000, 100_000, 900
# Each kind of recipient has the spelling of an account's name, and the expected reply code.
RECIPIENTS = {
    "an account": (str.lower, 250),
    "an account in another letter case": (str.upper, 250),
    "an unknown user": ("no-{}".format, 550),
}


def _time_rcpt_ms(lmtp: smtplib.LMTP, name: str, expected_code: int) -> float:
    lmtp.mail("sender@example.org")
    start_s = time.perf_counter()
    code, text = lmtp.rcpt(f"{name}@example.org")
    elapsed_s = time.perf_counter() - start_s
    if code != expected_code:
        raise RuntimeError(f"RCPT for {name} returned {code} {text!r}")
    lmtp.rset()
    return elapsed_s * 1000


def _compare(addresses: dict[int, str]) -> list[list[str]]:
    # No account is looked up twice, so a cache cannot favour the smaller cluster.
    numbers = {size: iter(random.sample(range(size), LOOKUPS)) for size in addresses}
    rows = []
    for kind, (spell, code) in RECIPIENTS.items():
        times_ms: dict[int, list[float]] = {size: [] for size in addresses}
        for _ in range(LOOKUPS // len(RECIPIENTS)):
            for size, address in addresses.items():
                host, _, port = address.rpartition(":")
                with smtplib.LMTP(host, int(port), "localhost", timeout=DEADLINE_S) as lmtp:
                    lmtp.ehlo()
                    name = spell(get_account_name(next(numbers[size])))
                    times_ms[size].append(_time_rcpt_ms(lmtp, name, code))
        few_ms, many_ms = map(median, times_ms.values())
        rows.append([kind, f"{few_ms:.2f}", f"{many_ms:.2f}", f"{many_ms / few_ms:.2f}"])
    return rows


async def _measure(many: int) -> list[str]:
    addresses = {}
    async with AsyncExitStack() as stack:
        for size in (FEW, many):
            cluster = await stack.enter_async_context(local_cluster(1, 1, gateway=True))
            async with cluster.client(deadline_s=DEADLINE_S) as mail:
                await run_tasks(128, map(get_account_name, range(size)), mail.create_account)
            addresses[size] = cluster.lmtp_address
        rows = await asyncio.to_thread(_compare, addresses)
    sizes = (f"{size:,} accounts, ms" for size in addresses)
    return figures.table(["median RCPT for", *sizes, "ratio"], rows)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench many-accounts", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="create only 2,000 accounts")
    is_quick = parser.parse_args(arguments).quick
    table = asyncio.run(_measure(2 * FEW if is_quick else MANY))
    print("\n".join(table))
    if not is_quick:
        figures.write(
            "many-accounts",
            [figures.format_provenance("make bench NAME=many-accounts"), "", *table],
        )
    return 0
