"""The Prometheus metrics that a node's components update while they run.

Label values are bounded: `shard` by the replicas on this node, and `outcome` by the values that the
help texts list. Metrics that are read at scrape time are in `admin/collector.py`.
"""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

# The buckets range from a fast NVMe flush to a disk so slow that its node loses leadership.
FLUSH_BUCKETS_S = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)
BUCKET_READ_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


class ColdMetrics:
    """The metrics that the mover, the collector and the readers of cold storage update."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.reads = Counter(
            "mailraft_cold_reads_total",
            "Reads of pack ranges, by outcome: cached, fetched, unavailable, missing or damaged.",
            ("outcome",),
            registry=registry,
        )
        self.read_seconds = Histogram(
            "mailraft_cold_read_seconds",
            "Duration of a read of a cold body from the bucket, in seconds.",
            buckets=BUCKET_READ_BUCKETS_S,
            registry=registry,
        )
        self.cache_bytes = Gauge(
            "mailraft_cold_cache_bytes",
            "Size of the cache of cold bodies, in bytes.",
            registry=registry,
        )
        self.bodies = Counter(
            "mailraft_cold_transferred_bodies_total",
            "Bodies that this node transferred as a leader, by operation: move, repack or recall.",
            ("operation",),
            registry=registry,
        )
        self.bytes = Counter(
            "mailraft_cold_transferred_bytes_total",
            "Stored size of the transferred bodies, by operation: move, repack or recall.",
            ("operation",),
            registry=registry,
        )
        self.packs = Counter(
            "mailraft_cold_pack_events_total",
            "Packs that this node handled, by event: uploaded, deleted, swept, verified, missing "
            "or damaged.",
            ("event",),
            registry=registry,
        )
        # An alert sees the first increase only of a series that already exists.
        for kind in ("missing", "damaged"):
            self.reads.labels(kind)
            self.packs.labels(kind)
        self.errors = Counter(
            "mailraft_cold_errors_total",
            "Failed background steps of cold storage, by operation: move, repack, recall, delete "
            "or scrub.",
            ("operation",),
            registry=registry,
        )


class NodeMetrics:
    """The counters, gauges and histograms that a node's components update."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.dropped_deletion_records = Counter(
            "mailraft_deletion_log_dropped_records_total",
            "Records that the deletion log has dropped because its disk was full, failing or slow.",
            registry=registry,
        )
        self.native_core = Gauge(
            "mailraft_native_core",
            "1 if this node uses the native core, 0 if it uses the Python implementation.",
            registry=registry,
        )
        self.backup_log_read = Gauge(
            "mailraft_backup_log_read_timestamp_seconds",
            "Time at which the backup service last read a Raft log of this node to its end, or 0 "
            "if it has not done so since the node started.",
            registry=registry,
        )
        self.flush_seconds = Histogram(
            "mailraft_flush_seconds",
            "Duration of one flush of the write-ahead log, in seconds.",
            buckets=FLUSH_BUCKETS_S,
            registry=registry,
        )
        self.entries = Counter(
            "mailraft_proposals_total",
            "Log entries proposed on this node, by outcome: appended, rejected or discarded.",
            ("shard", "outcome"),
            registry=registry,
        )
        self.leader_changes = Counter(
            "mailraft_leader_changes_total",
            "Leader changes of a shard, as observed by its replica on this node.",
            ("shard",),
            registry=registry,
        )
        self.snapshots = Counter(
            "mailraft_snapshots_arrived_total",
            "Snapshots received by this node, by outcome: installed or dropped.",
            ("shard", "outcome"),
            registry=registry,
        )
        self.diverged = Gauge(
            "mailraft_shard_diverged_replicas",
            "Replicas whose state differs from that of their peers. Investigate any value above 0.",
            ("shard",),
            registry=registry,
        )
        self.compared_index = Gauge(
            "mailraft_shard_compared_index",
            "The applied index at which the local replica was last compared with its peers.",
            ("shard",),
            registry=registry,
        )
        self.rederived = Counter(
            "mailraft_derived_again_total",
            "Stored messages whose envelope and preview this node recomputed with a newer parser.",
            registry=registry,
        )
        self.peer_transport = Gauge(
            "mailraft_peer_transport",
            "1 for the transport on which this node sends Raft messages to a peer: framed (reason "
            "connected), grpc (not-offered, connecting, unreachable or stalled) or none (down).",
            ("peer", "transport", "reason"),
            registry=registry,
        )
        self.index_pending = Gauge(
            "mailraft_search_index_pending_accounts",
            "Accounts whose search index awaits an update. 0 means that the index is complete.",
            registry=registry,
        )
        self.index_runs = Gauge(
            "mailraft_search_index_open_runs",
            "Pending accounts whose update waits for more mail, and not for CPU time.",
            registry=registry,
        )
        self.index_bytes = Gauge(
            "mailraft_search_index_bytes",
            "Size of the search index on disk, in bytes.",
            registry=registry,
        )
        self.index_messages = Counter(
            "mailraft_search_index_messages_total",
            "Messages added to the search index.",
            registry=registry,
        )
        self.index_parsed = Counter(
            "mailraft_search_index_parsed_messages_total",
            "Messages parsed for the search index. Others were copied from the leader or from an "
            "identical message.",
            registry=registry,
        )
        self.index_lookups = Counter(
            "mailraft_search_index_lookups_total",
            "Pages of text searches, by outcome: used the index of the account, or unavailable.",
            ("outcome",),
            registry=registry,
        )
        self.index_errors = Counter(
            "mailraft_search_index_errors_total",
            "Failures to read or write the search index. A damaged index is rebuilt automatically.",
            registry=registry,
        )
        self.cold = ColdMetrics(registry)
        self.clock_conflict = Gauge(
            "mailraft_clock_conflict_seconds",
            "Seconds by which the clock of a shard that this node leads, or the time of a recently "
            "rejected write, differs from this node's clock. It is 0 within the tolerated skew.",
            registry=registry,
        )
        self.clock_skew = Gauge(
            "mailraft_clock_skew_seconds",
            "Seconds by which this node's wall clock is ahead of its peers' clocks, or of "
            "the last time that a majority agreed on. Above 300 or below -300, the node "
            "gives up leadership of all shards.",
            registry=registry,
        )
