"""The benchmarks whose figures the manual and the README publish."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PublishedBenchmark:
    """A benchmark with the arguments that its published result is measured with."""

    arguments: str
    minutes: int  # This is an estimate for two idle cores.
    requires: tuple[str, ...] = ()
    disk_gib: int = 5


_STORES = ("etcd", "postgres", "nats", "dovecot", "corpus")

# Each key names a file in bench/results. Short benchmarks come first, so that faults show early.
PUBLISHED = {
    "sieve": PublishedBenchmark("sieve --rounds 4", 2, ("dovecot", "pigeonhole", "corpus")),
    "restore": PublishedBenchmark("restore --megabytes 1024", 3, ("corpus",)),
    "many-shards": PublishedBenchmark("many-shards", 4),
    "imap-idle": PublishedBenchmark("imap-idle", 5),
    "sites": PublishedBenchmark("sites", 3, ("links",)),
    "scale-out": PublishedBenchmark("scale-out", 6),
    "mix": PublishedBenchmark("mix", 6),
    "neighbours": PublishedBenchmark("neighbours", 5),
    "overload": PublishedBenchmark("overload", 7),
    "tradeoffs": PublishedBenchmark("tradeoffs", 7, ("etcd", "links")),
    "imap": PublishedBenchmark("imap --rounds 4", 5, ("dovecot", "pop3", "mbsync", "corpus")),
    "cold": PublishedBenchmark("cold --megabytes 1000", 5, ("seaweedfs", "corpus"), disk_gib=10),
    "compare-failovers": PublishedBenchmark("compare --rows failovers", 7, ("etcd", "corpus")),
    "compare": PublishedBenchmark("compare --rows rotation --rounds 4 --slice 0.5", 9, _STORES),
    "growth": PublishedBenchmark("growth --megabytes 2560", 18, disk_gib=15),
    "sustained": PublishedBenchmark("sustained", 18, ("etcd", "xapian", "corpus"), disk_gib=10),
    # On slow cores, the time limit ends the load before its number of requests.
    "load": PublishedBenchmark(
        "load --requests 3000000 --users 256 --seconds 6600", 115, disk_gib=40
    ),
}
