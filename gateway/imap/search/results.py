"""Formats the results of SEARCH and SORT, and selects those that ESEARCH returns (RFC 4731)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import Final

from mailraft.common.pacing import iterate_paced
from mailraft.gateway.imap.grammar.commands import SearchCommand
from mailraft.gateway.mailboxes import uids

_BATCH_SIZE: Final = 1_000

# Inclusive ranges in result order. Unlike uids.Ranges, those of a SORT do not ascend.
Runs = list[tuple[int, int]]


async def iter_batches[T](items: Iterable[T]) -> AsyncIterator[list[T]]:
    """Yield items in batches that are small enough to process without blocking the event loop."""
    remaining = iter(items)
    async for batch in iterate_paced(iter(lambda: list(islice(remaining, _BATCH_SIZE)), [])):
        yield batch


async def to_runs(ranges: Iterable[tuple[int, int]]) -> Runs:
    """Join consecutive ranges without changing their order."""
    runs: Runs = []
    async for batch in iter_batches(ranges):
        for first, last in batch:
            if runs and runs[-1][1] + 1 == first:
                runs[-1] = (runs[-1][0], last)
            else:
                runs.append((first, last))
    return runs


async def to_uid_set(runs: Runs) -> uids.Ranges:
    """Convert the ranges of a search result, which may be in sort order, into an ascending UID
    set.
    """
    lasts: dict[int, int] = {}
    async for batch in iter_batches(runs):
        lasts.update(batch)
    return await to_runs((first, lasts[first]) for first in sorted(lasts))


async def format_list(runs: Runs) -> str:
    """Format the numbers of a SEARCH or SORT response, each preceded by a space."""
    return "".join(
        [f" {' '.join(map(str, batch))}" async for batch in iter_batches(uids.iter_numbers(runs))]
    )


async def format_return_data(command: SearchCommand, runs: Runs) -> str:
    """Format the return data of an ESEARCH response, each item preceded by a space."""
    options = command.returned or {"ALL"}
    items = []
    if runs and "MIN" in options:
        items.append(f" MIN {runs[0][0]}")
    if runs and "MAX" in options:
        items.append(f" MAX {runs[-1][1]}")
    if runs and "ALL" in options:
        items.append(f" ALL {await format_set(runs)}")
    if "COUNT" in options:
        items.append(f" COUNT {uids.count(runs)}")
    if command.partial:
        first, last = command.partial
        window = await format_set(await _slice_results(runs, first, last))
        items.append(f" PARTIAL ({first}:{last} {window or 'NIL'})")
    return "".join(items)


async def format_set(runs: Runs) -> str:
    """Format ranges of numbers as an IMAP sequence set, such as 1:3,5."""
    return ",".join([uids.format_set(batch) async for batch in iter_batches(runs)])


async def select_returned(command: SearchCommand, runs: Runs) -> uids.Ranges:
    """Return the results that SAVE stores and that MODSEQ describes.

    These are all results, unless the client asks only for MIN, MAX or PARTIAL (RFC 5182 section
    2.4, RFC 4731 section 3.2).
    """
    options = command.returned or frozenset()
    if not runs or options & {"ALL", "COUNT"} or not options & {"MIN", "MAX", "PARTIAL"}:
        return await to_uid_set(runs)
    window = (
        await to_uid_set(await _slice_results(runs, *command.partial)) if command.partial else []
    )
    ends = {"MIN": runs[0][0], "MAX": runs[-1][1]}
    return uids.unite(
        window, uids.from_numbers(uid for name, uid in ends.items() if name in options)
    )


async def _slice_results(runs: Runs, first: int, last: int) -> Runs:
    """Return the results from position `first` to position `last`, counted from 1."""
    window: Runs = []
    position = 1
    async for low, high in iterate_paced(runs):
        if position > last:
            break
        start, end = low + max(first - position, 0), min(high, low + last - position)
        if start <= end:
            window.append((start, end))
        position += high - low + 1
    return window
