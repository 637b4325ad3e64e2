"""Compares the account list and its search over HTTP with 1,000 and 100,000 accounts, in turns.

Each size has one process with a web server and a node. All accounts are in a single shard, which is
the worst case for the index of names. Each request returns the same number of accounts at both
sizes. The benchmark fails if a median at the larger size is more than twice that at the smaller.
The CPU time of the server's event loop is compared too, because a busy machine hides differences.

With --against, it compares the first list after a restart with that of another checkout instead.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import NamedTuple
from urllib.parse import urlencode

from tests.support.web_site import run_web_site

from bench import figures
from bench.growth import first_list
from bench.growth.first_list import DEADLINE_S, SMALL_DOMAIN, SMALL_DOMAIN_ACCOUNTS
from mailraft.accounts.administration.authority import GLOBAL_AUTHORITY, AdminAuthority
from mailraft.web.api.paging import encode_cursor

FEW, MANY, REPEATS, RATIO_MAX = 1_000, 100_000, 41, 2.0
PAGE_ACCOUNTS = 50
PATHS = {"page": "/admin/accounts", "API": "/api/v1/accounts"}
_NAME = re.compile(r"[a-z]+\.[a-z]+@\w+\.example")


class ListRequest(NamedTuple):
    """One kind of request, and the number of accounts that it must return."""

    label: str
    accounts: int
    text: str = ""
    is_late: bool = False
    is_limited: bool = False


REQUESTS = (
    ListRequest("the first page", PAGE_ACCOUNTS),
    ListRequest("a late page", PAGE_ACCOUNTS, is_late=True),
    ListRequest("a search with many matches", PAGE_ACCOUNTS, "SITE1"),
    ListRequest("a search with one match", 1, "Berg"),
    ListRequest("a search without a match", 0, "marinadelo"),
    ListRequest("two letters without a match", 0, "aa"),
    ListRequest("the admin of a small domain", SMALL_DOMAIN_ACCOUNTS, is_limited=True),
)


class FilledSite(NamedTuple):
    """A running site. `headers` holds the credentials by interface and by `is_limited`."""

    address: str
    headers: dict[tuple[str, bool], dict[str, str]]
    late_name: str
    indexing_s: float
    pid: int

    def read_cpu_ms(self) -> float:
        """Return the CPU time that the thread of the site's event loop has used."""
        return int(Path(f"/proc/{self.pid}/schedstat").read_text().split()[0]) / 1e6


async def _serve(directory: Path, count: int, parent: Connection) -> None:
    async with run_web_site(directory) as site:
        headers, names = {}, first_list.generate_names(count)
        for limited, authority in (
            (False, GLOBAL_AUTHORITY),
            (True, AdminAuthority((SMALL_DOMAIN,))),
        ):
            admin = await site.log_in_admin(f"zz{limited:d}", authority)
            headers["page", limited] = {"Cookie": "; ".join(map("=".join, admin.cookies.items()))}
            headers["API", limited] = (await site.use_token(authority)).headers
        await first_list.create_accounts(site.node, names)
        start_s = time.process_time()
        await first_list.search_until_indexed(site.store, "berg", count)
        indexing_s = time.process_time() - start_s
        parent.send(
            FilledSite(
                site.url.removeprefix("http://"), headers, names[-100], indexing_s, os.getpid()
            )
        )
        await asyncio.to_thread(parent.poll, None)


def _run_child(count: int, parent: Connection) -> None:
    with tempfile.TemporaryDirectory(prefix="mailraft-bench-") as directory:
        asyncio.run(_serve(Path(directory), count, parent))


@contextmanager
def _run_site(count: int) -> Iterator[FilledSite]:
    """Run a site in a child process, which stops when its pipe is closed."""
    ours, theirs = multiprocessing.Pipe()
    child = multiprocessing.get_context("spawn").Process(target=_run_child, args=(count, theirs))
    with theirs:
        child.start()
    try:
        yield ours.recv()
    finally:
        ours.close()
        child.join()


def _time_request_ms(site: FilledSite, interface: str, request: ListRequest) -> float:
    query = {"search": request.text, **({"limit": PAGE_ACCOUNTS} if interface == "API" else {})}
    if request.is_late:
        query["cursor"] = encode_cursor(site.late_name) if interface == "API" else site.late_name
    path = f"{PATHS[interface]}?{urlencode(query)}"
    with closing(HTTPConnection(site.address, timeout=DEADLINE_S)) as http:
        http.connect()
        start_s = time.perf_counter()
        http.request("GET", path, headers=site.headers[interface, request.is_limited])
        response = http.getresponse()
        text = response.read().decode()
        elapsed_s = time.perf_counter() - start_s
    after = site.late_name if request.is_late else ""
    found = len({each for each in _NAME.findall(text) if each > after})
    if (response.status, found) != (200, request.accounts):
        raise RuntimeError(f"{path} returned the status {response.status} and {found} accounts")
    return elapsed_s * 1000


def _compare(sites: tuple[FilledSite, FilledSite], repeats: int) -> Iterator[list[str]]:
    for interface in PATHS:
        for request in REQUESTS:
            before_ms = [site.read_cpu_ms() for site in sites]
            pairs = [
                [_time_request_ms(site, interface, request) for site in sites]
                for _ in range(repeats)
            ]
            few_ms, many_ms = map(median, zip(*pairs, strict=True))
            few_cpu, many_cpu = (site.read_cpu_ms() - before_ms[n] for n, site in enumerate(sites))
            ratios = f"{many_ms / few_ms:.2f}", f"{many_cpu / few_cpu:.2f}"
            label = f"{interface}: {request.label}"
            yield [label, f"{few_ms:.1f}", f"{many_ms:.1f}", *ratios]


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench web-accounts", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="create only 2,000 accounts")
    parser.add_argument("--against", type=Path, metavar="TREE", help="a checkout with a .venv")
    parser.add_argument("--rounds", type=int, default=5, help="the number of pairs for --against")
    parsed = parser.parse_args(arguments)
    if parsed.rounds < 1:
        parser.error("--rounds must be at least 1")
    is_quick = parsed.quick
    many = 2 * FEW if is_quick else MANY
    if parsed.against:
        print("\n".join(first_list.compare_checkouts(parsed.against, many, parsed.rounds)))
        return 0
    with _run_site(FEW) as small, _run_site(many) as large:
        rows = list(_compare((small, large), 3 if is_quick else REPEATS))
    sizes = (f"{size:,} accounts, ms" for size in (FEW, many))
    lines = [
        *figures.table(["median request", *sizes, "ratio", "ratio of CPU time"], rows),
        "",
        (
            f"The first search of a replica built its index in {small.indexing_s:.2f} s and "
            f"{large.indexing_s:.1f} s of CPU time."
        ),
    ]
    print("\n".join(lines))
    if is_quick:
        return 0
    provenance = figures.format_provenance("make bench NAME=web-accounts")
    figures.write("web-accounts", [provenance, "", *lines])
    return int(any(float(ratio) > RATIO_MAX for row in rows for ratio in row[-2:]))
