"""The Prometheus metrics that a node's components update while they run.

Label values are bounded: `shard` by the replicas on this node, and `outcome` by the values that the
help texts list. Metrics that are read at scrape time are in `admin/collector.py`.
"""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

# From a fast NVMe flush to a disk that is about to lose its leaderships.
FLUSH_BUCKETS_S = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)


class NodeMetrics:
    """What is counted while a node runs."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.native_core = Gauge(
            "mailraft_native_core",
            "1 if this node runs the native core, 0 if Python does all the work.",
            registry=registry,
        )
        self.flush_seconds = Histogram(
            "mailraft_flush_seconds",
            "Time of one flush of the write-ahead log, seconds.",
            buckets=FLUSH_BUCKETS_S,
            registry=registry,
        )
        self.entries = Counter(
            "mailraft_proposals_total",
            "Entries proposed here, by what became of them: appended, rejected, discarded.",
            ("shard", "outcome"),
            registry=registry,
        )
        self.leader_changes = Counter(
            "mailraft_leader_changes_total",
            "Times that the leader of a shard changed, as its replica here saw it.",
            ("shard",),
            registry=registry,
        )
        self.snapshots = Counter(
            "mailraft_snapshots_arrived_total",
            "Snapshots that arrived, by what became of them: installed, dropped.",
            ("shard", "outcome"),
            registry=registry,
        )
        self.diverged = Gauge(
            "mailraft_shard_diverged_replicas",
            "Replicas whose state was found to differ from that of their peers. Not 0: act.",
            ("shard",),
            registry=registry,
        )
        self.compared_index = Gauge(
            "mailraft_shard_compared_index",
            "The applied index at which the replica here was last compared with its peers.",
            ("shard",),
            registry=registry,
        )
        self.derived_again = Counter(
            "mailraft_derived_again_total",
            "Stored messages whose envelope and preview were made anew here, by newer rules.",
            registry=registry,
        )
        self.clock_skew = Gauge(
            "mailraft_clock_skew_seconds",
            "How far this node's wall clock is ahead of those of its peers, or of the time that a "
            "majority agreed on last. Past 300, or below -300, it leads nothing.",
            registry=registry,
        )
