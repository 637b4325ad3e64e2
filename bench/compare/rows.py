"""The rows of the comparison table, and the calculation of their ratios."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from bench.compare.results import TimedRun
from bench.harness import percentile

MAILRAFT: Final = "mailraft"
PEERS: Final = ("etcd", "postgres", "nats", "dovecot")

# Samples by row and peer, one per round. The samples of a round were taken consecutively.
Samples = Mapping[str, Mapping[str, Sequence[float]]]


@dataclass(frozen=True, slots=True)
class ComparisonRow:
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
    figure: Callable[[TimedRun], float] | None = None
    digits: int = 0
    share: float = 0.5
    others: tuple[str, ...] = PEERS

    def summarize(self, samples: Sequence[float]) -> float:
        """Return the row's quantile of a peer's samples."""
        return median(samples) if self.share == 0.5 else percentile(samples, self.share)

    def ratio(self, mailraft_samples: Sequence[float], peer_samples: Sequence[float]) -> float:
        """Return mailraft's figure divided by the peer's.

        For medians this is the median of the per-round ratios, because background load affects both
        systems in a round alike.
        """
        if self.share == 0.5 and len(mailraft_samples) == len(peer_samples):
            return median(
                sample / other for sample, other in zip(mailraft_samples, peer_samples, strict=True)
            )
        return self.summarize(mailraft_samples) / self.summarize(peer_samples)


def per_s(timed_run: TimedRun) -> float:
    return timed_run.done.per_s


def p50_ms(timed_run: TimedRun) -> float:
    return timed_run.done.p50_ms


def cpu_s_per_1000(timed_run: TimedRun) -> float:
    return timed_run.cpu_s_per_1000


ROWS: Final = (
    ComparisonRow(
        "deliver128",
        "deliver, 128 tasks",
        "messages/s",
        "etcd",
        "deliver128",
        per_s,
    ),
    ComparisonRow(
        "deliver128c",
        "deliver, 128 tasks, all clients batching",
        "messages/s",
        "",
        "deliver128c",
        per_s,
    ),
    ComparisonRow(
        "bulk",
        "deliver, 1,024 in flight",
        "messages/s",
        "etcd",
        "bulk",
        per_s,
    ),
    ComparisonRow(
        "single",
        "deliver, one in flight, p50",
        "ms",
        "etcd",
        "single",
        p50_ms,
        digits=2,
    ),
    ComparisonRow(
        "deliver64",
        "deliver to one recipient, 64 in flight",
        "messages/s",
        "dovecot",
        "deliver64",
        per_s,
    ),
    ComparisonRow("fanout", "deliver to 20 recipients", "deliveries/s", "dovecot", "fanout", per_s),
    ComparisonRow(
        "fetch",
        "fetch, default consistency, 32 tasks",
        "messages/s",
        "dovecot",
        "fetch",
        per_s,
    ),
    ComparisonRow(
        "get",
        "fetch, linearizable, 32 tasks",
        "messages/s",
        "etcd",
        "get",
        per_s,
    ),
    ComparisonRow(
        "page",
        "list 50 from a large mailbox, 8 tasks",
        "pages/s",
        "dovecot",
        "page",
        per_s,
    ),
    ComparisonRow(
        "keywords",
        "keyword change, 32 tasks",
        "changes/s",
        "postgres",
        "keywords",
        per_s,
    ),
    ComparisonRow(
        "cpu",
        "server CPU per 1,000 bulk deliveries",
        "s",
        "etcd",
        "bulk",
        cpu_s_per_1000,
        digits=3,
    ),
    ComparisonRow(
        "device",
        "disk writes per message byte, after compaction",
        "bytes",
        "etcd",
        digits=2,
    ),
    ComparisonRow(
        "size",
        "storage per message byte, one replica",
        "bytes",
        "",
        digits=3,
    ),
    ComparisonRow(
        "restart",
        "restart time of a full node",
        "s",
        "",
        digits=2,
    ),
    ComparisonRow(
        "router",
        "delivery latency added by a router, p50",
        "ms",
        "direct",
        digits=2,
        others=("direct",),
    ),
    ComparisonRow(
        "failover",
        "leader failover time, p95",
        "s",
        "etcd",
        digits=2,
        share=0.95,
    ),
    ComparisonRow("tls128", "deliver with TLS, 128 tasks", "messages/s", others=("plain",)),
    ComparisonRow(
        "tls1", "deliver with TLS, one in flight, p50", "ms", digits=2, others=("plain",)
    ),
)
