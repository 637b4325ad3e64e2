"""The rows of the comparison table, and the calculation of their ratios."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from bench.compare.results import Slice
from bench.harness import percentile

OURS: Final = "mailraft"
PEERS: Final = ("etcd", "postgres", "nats", "dovecot")

# Samples by row and peer, one per round. The samples of a round were taken consecutively.
Samples = Mapping[str, Mapping[str, Sequence[float]]]


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the comparison table.

    `baseline` is the peer with which mailraft is compared. `figure` extracts the value from a timed
    run of the workload `work`. `digits` is the number of decimal places, and `share` is the
    reported quantile.
    """

    name: str
    title: str
    unit: str
    baseline: str = ""
    work: str = ""
    figure: Callable[[Slice], float] | None = None
    digits: int = 0
    share: float = 0.5
    others: tuple[str, ...] = PEERS

    def told(self, samples: Sequence[float]) -> float:
        """Return the row's quantile of a peer's samples."""
        return median(samples) if self.share == 0.5 else percentile(samples, self.share)

    def ratio(self, ours: Sequence[float], theirs: Sequence[float]) -> float:
        """Return mailraft's figure divided by the peer's.

        For medians this is the median of the per-round ratios, because background load affects both
        systems in a round alike.
        """
        if self.share == 0.5 and len(ours) == len(theirs):
            return median(mine / other for mine, other in zip(ours, theirs, strict=True))
        return self.told(ours) / self.told(theirs)


def per_s(found: Slice) -> float:
    return found.done.per_s


def p50_ms(found: Slice) -> float:
    return found.done.p50_ms


def cpu_s_per_1000(found: Slice) -> float:
    return found.cpu_s_per_1000


ROWS: Final = (
    Row(
        "deliver128",
        "deliver, 128 tasks",
        "messages/s",
        "etcd",
        "deliver128",
        per_s,
    ),
    Row(
        "deliver128c",
        "deliver, 128 tasks, all clients batching",
        "messages/s",
        "",
        "deliver128c",
        per_s,
    ),
    Row(
        "bulk",
        "deliver, 1,024 in flight",
        "messages/s",
        "etcd",
        "bulk",
        per_s,
    ),
    Row(
        "single",
        "deliver, one in flight, p50",
        "ms",
        "etcd",
        "single",
        p50_ms,
        digits=2,
    ),
    Row(
        "deliver64",
        "deliver to one recipient, 64 in flight",
        "messages/s",
        "dovecot",
        "deliver64",
        per_s,
    ),
    Row("fanout", "deliver to 20 recipients", "deliveries/s", "dovecot", "fanout", per_s),
    Row(
        "fetch",
        "fetch, default consistency, 32 tasks",
        "messages/s",
        "dovecot",
        "fetch",
        per_s,
    ),
    Row(
        "get",
        "fetch, linearizable, 32 tasks",
        "messages/s",
        "etcd",
        "get",
        per_s,
    ),
    Row(
        "page",
        "list 50 from a large mailbox, 8 tasks",
        "pages/s",
        "dovecot",
        "page",
        per_s,
    ),
    Row(
        "keywords",
        "keyword change, 32 tasks",
        "changes/s",
        "postgres",
        "keywords",
        per_s,
    ),
    Row(
        "cpu",
        "server CPU per 1,000 bulk deliveries",
        "s",
        "etcd",
        "bulk",
        cpu_s_per_1000,
        digits=3,
    ),
    Row(
        "device",
        "disk writes per message byte, after compaction",
        "bytes",
        "etcd",
        digits=2,
    ),
    Row(
        "size",
        "storage per message byte, one replica",
        "bytes",
        "",
        digits=3,
    ),
    Row(
        "restart",
        "restart time of a full node",
        "s",
        "",
        digits=2,
    ),
    Row(
        "router",
        "delivery latency added by a router, p50",
        "ms",
        "direct",
        digits=2,
        others=("direct",),
    ),
    Row(
        "failover",
        "leader failover time, p95",
        "s",
        "etcd",
        digits=2,
        share=0.95,
    ),
    Row("tls128", "deliver with TLS, 128 tasks", "messages/s", others=("plain",)),
    Row("tls1", "deliver with TLS, one in flight, p50", "ms", digits=2, others=("plain",)),
)
