"""Decides from the censuses of all quarters which measures grow with history."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

# The first deletions follow in the second quarter, and the deletion log keeps them for 400 days.
SETTLING_QUARTERS = 6
QUARTERS_MIN = 2 * SETTLING_QUARTERS

# What may grow, and why. A cache that is listed here is still part of the memory of its process.
EXCEPTIONS = {
    "rows shard/0x1a": "the manual lists the hash of a deleted account's name",
    "rows shard/0x11": "the manual lists removed nodes",
    "files n1/data/cluster-map.json": "the manual lists removed nodes",
    "rows log-of-meta-group": "Raft compacts it at 20,000 entries",
    "items n1/*.Journal.*": "Raft compacts the log of the meta group at 20,000 entries",
    "files n1/audit.jsonl.deletions-#/*": "the age of its oldest record is checked instead",
    "files */audit.jsonl": "logrotate rotates the audit log",
    "files backup/chunks/#": "there are at most 256 of these directories",
    "files backup/replaced/#": "there are at most 256 of these directories",
    "files n1/data/db/LOG*": "RocksDB keeps 4 logs of 16 MiB",
    "files n1/data/db/MANIFEST-#": "RocksDB replaces its manifest at 64 MiB",
    "files n1/data/backup-tokens.json": "it has at most TOKENS_MAX tokens",
    "items n1/*.OutgoingHeartbeats.*": "a removed node keeps its samples until a restart",
    "items */*.ClusterTopology.nodes": "the manual lists removed nodes",
    "items */client.session.Session._states": "it has at most ACCOUNTS_MAX entries",
    "cached bytes *": "this cache has a budget",
    "items */wire.caches.Budgeted*": "each of these caches has a budget",
    "items gateway/gateway.filtering.script_cache.*": "this cache has a budget",
    "items n1/node.query_index.*": "this cache has a budget",
    "items */router.core.hedging._LatencySamples.recent": "it keeps the newest samples",
    "items n1/*._AccountWatchStream._request_tasks": "it has at most SUBSCRIBING_MAX entries",
    "items */*.PresentedCertificates._used_s": "it has at most CERTIFICATES_MAX entries",
    "items */wire.server.rate_limits.Caller*": "idle callers go at TRACKED_CALLERS_MAX",
    "items */*.BatchQueues._queues": "idle queues go at QUEUES_KEPT",
    "items */*._Bulkhead.baselines": "it has one entry for each method",
    "items */wire.fairness.fair_queue.FairQueue._callers": "idle callers go at TRACKED_MAX",
}
# By unit, the factor and the amount by which a level measure may exceed its early maximum.
TOLERANCES = {
    "bytes of": (1.25, 64),
    "items": (1.25, 12),  # A node gains some items when it first leads the meta group.
    "series": (1.5, 32),  # A method or an error gains its series when it first occurs.
    # The caches above are not full yet, and each removed node keeps a few objects.
    "blocks": (1.1, 0),
    "malloc bytes": (1.25, 0),
    "resident bytes": (1.5, 0),  # The malloc arena of each thread keeps what it has once needed.
}
DEFAULT_TOLERANCE = (1.25, 2)
# These files contain the rows that may grow, as often as there are backups or old tables.
COPIES_OF_ROWS = ("bytes of files n1/data/db/", "bytes of files backup/chunks/")
COPIES_MAX = 4

Census = Mapping[str, int]


def find_exception(measure: str) -> str:
    """Return the reason why a measure may grow, or an empty text."""
    counted = measure.removeprefix("bytes of ")
    return next((each for name, each in EXCEPTIONS.items() if fnmatchcase(counted, name)), "")


def _list_values(censuses: Sequence[Census], measure: str) -> list[int]:
    return [each.get(measure, 0) for each in censuses]


def list_growing(censuses: Sequence[Census]) -> list[str]:
    """Return the measures of which every late value clearly exceeds every early one.

    Compactions and caches make single values fluctuate, but rarely all in the same direction.
    """
    assert len(censuses) >= QUARTERS_MIN
    late_start = (SETTLING_QUARTERS + len(censuses)) // 2
    sizes = censuses[late_start].items()
    lasting_bytes = sum(
        size for name, size in sizes if name.startswith("bytes of rows") and find_exception(name)
    )
    growing = []
    for measure in sorted(set().union(*censuses)):
        tolerances = (each for unit, each in TOLERANCES.items() if measure.startswith(unit))
        factor, amount = next(tolerances, DEFAULT_TOLERANCE)
        if measure.startswith(COPIES_OF_ROWS):
            amount += COPIES_MAX * lasting_bytes
        values = _list_values(censuses, measure)
        if min(values[late_start:]) > factor * max(values[:SETTLING_QUARTERS]) + amount:
            growing.append(measure)
    return growing


def _name_total(measure: str) -> str:
    """Return the line of the summary to which a measure is added."""
    unit, _, kind = measure.rpartition(" ")
    if find_exception(measure):
        return f"{unit} that may grow"
    owner = "n1" if unit.endswith("rows") else kind.partition("/")[0]
    return f"{unit} {owner}"


def format_summary(censuses: Sequence[Census]) -> Iterator[str]:
    """Yield a table with the totals of each unit and process, as the means of each year."""
    totals: list[Counter[str]] = [Counter() for _ in censuses]
    for total, census in zip(totals, censuses, strict=True):
        for measure, value in census.items():
            total[_name_total(measure)] += value
    starts = range(0, len(censuses), 4)
    yield "".ljust(32) + "".join(f"year {each // 4 + 1}".rjust(13) for each in starts)
    for name in sorted(set().union(*totals)):
        values = _list_values(totals, name)
        yield name.ljust(32) + "".join(f"{sum(values[e : e + 4]) // 4:13,}" for e in starts)


def describe_growth(censuses: Sequence[Census], measure: str) -> str:
    """Return a measure with its value at the end of each year."""
    values = ", ".join(f"{each:,}" for each in _list_values(censuses, measure)[3::4])
    return f"{measure} grows: {values}"
