"""Times the search for a rare word in a small and in a large mailbox, on one node."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from statistics import median

from bench import figures
from bench.compare.mailraft_peer import build_body_filter
from bench.pairing import divide, format_ratio, order_for_round
from bench.search.short_mail import ShortMail
from mailraft.client import AsyncClient
from mailraft.wire.errors import AccountExistsError

MESSAGES_PER_APPEND = 250
PROGRESS_MESSAGES = 100_000


def _get_account(size: int) -> str:
    return f"short-{size}"


async def fill(client: AsyncClient, mail: ShortMail, size: int) -> None:
    """Fill an account with `size` messages, continuing where an interrupted run has stopped."""
    account, start_s = _get_account(size), time.monotonic()
    with suppress(AccountExistsError):
        await client.create_account(account)
    next_uid = (await client.get_mailbox(account, "INBOX")).uid_next
    for first in range(next_uid, size + 1, MESSAGES_PER_APPEND):
        uids = range(first, min(first + MESSAGES_PER_APPEND, size + 1))
        await client.append(account, mail.generate(uids, size))
        if not uids[-1] % PROGRESS_MESSAGES:
            print(f"{uids[-1]:,} messages, {time.monotonic() - start_s:.0f} s", flush=True)


async def _time_search_ms(client: AsyncClient, mail: ShortMail, word: str, size: int) -> float:
    start_s = time.perf_counter()
    ranges = await client.search_uids(_get_account(size), build_body_filter(word))
    took_s = time.perf_counter() - start_s
    uids = [uid for first, last in ranges for uid in range(first, last + 1)]
    if uids != mail.list_hits(word, size):
        raise RuntimeError(f"the search for {word} in {size:,} messages found the UIDs {uids}")
    return 1000 * took_s


async def measure(
    client: AsyncClient, mail: ShortMail, sizes: Sequence[int], rounds: int
) -> list[str]:
    """Search for each rare word once and then in `rounds` rounds, and return the table."""

    async def search_all_words() -> dict[int, list[float]]:
        took_ms: dict[int, list[float]] = {size: [] for size in sizes}
        for number, word in enumerate(mail.rare_words):
            for size in order_for_round(sizes, number):
                took_ms[size].append(await _time_search_ms(client, mail, word, size))
        return took_ms

    first = await search_all_words()
    passes = [await search_all_words() for _ in range(rounds)]
    repeated = {size: [median(each[size]) for each in passes] for size in sizes}
    small, large = sizes
    rows = (
        (
            title,
            *(f"{median(took_ms[size]):,.1f}" for size in sizes),
            format_ratio(divide(took_ms[large], took_ms[small])),
        )
        for title, took_ms in (("first search for a word", first), ("repeated search", repeated))
    )
    heads = ["rare word, ms", *(f"{size:,} messages" for size in sizes), "ratio"]
    return figures.table(heads, rows)
