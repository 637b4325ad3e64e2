"""The Prometheus metrics that are read from a node's components at scrape time.

Label values are bounded: `shard` by the replicas on this node, `node` by their peers, and `family`
by the RocksDB column families.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from mailraft.internal.v1.repair_pb2 import DamageState
from mailraft.internal.v1.split_pb2 import SPLIT_PHASE_COMMITTED, SPLIT_PHASE_COPYING
from mailraft.node.common.interfaces import get_node_number
from mailraft.node.common.throttle import LoopLag
from mailraft.node.engine.disk_space import DiskSpace
from mailraft.node.engine.errors import EngineError
from mailraft.node.mailstore import shard_clock
from mailraft.node.mailstore.splits import ownership
from mailraft.node.peers.snapshot_sender import SnapshotMetrics
from mailraft.node.repair.repairs import RepairManager
from mailraft.node.repair.scrub import Scrub
from mailraft.node.runtime.loop import Runtime


class _RocksProperty(NamedTuple):
    """A RocksDB property exported as a gauge. A database-wide one is equal for all families."""

    property: str
    name: str
    documentation: str
    by_family: bool = True


_PROPERTIES = (
    _RocksProperty(
        "rocksdb.is-write-stopped",
        "write_stopped",
        "1 while RocksDB has stopped all writes because compaction is behind; the node is stalled.",
        by_family=False,
    ),
    _RocksProperty(
        "rocksdb.actual-delayed-write-rate",
        "write_limit_bytes_per_second",
        "The rate to which RocksDB currently limits writes, or 0 if it does not.",
        by_family=False,
    ),
    _RocksProperty(
        "rocksdb.num-running-compactions",
        "compactions_running",
        "Compactions currently running.",
        by_family=False,
    ),
    _RocksProperty(
        "rocksdb.estimate-pending-compaction-bytes",
        "compaction_pending_bytes",
        "Estimated bytes that compaction still has to rewrite.",
    ),
    _RocksProperty(
        "rocksdb.num-files-at-level0",
        "level0_files",
        "SST files at level 0, which have not been compacted yet.",
    ),
    _RocksProperty(
        "rocksdb.total-sst-files-size", "table_bytes", "Total size of the SST files on disk."
    ),
    _RocksProperty(
        "rocksdb.total-blob-file-size",
        "blob_bytes",
        "Total size of the blob files, which store message bodies.",
    ),
    _RocksProperty(
        "rocksdb.live-blob-file-garbage-size",
        "blob_garbage_bytes",
        "Bytes in blob files that belong to deleted message bodies.",
    ),
    _RocksProperty(
        "rocksdb.cur-size-all-mem-tables",
        "memtable_bytes",
        "Size of the memtables, which hold recent writes.",
    ),
)


class NodeCollector(Collector):
    """Collects the shard, snapshot, disk and repair metrics of a node when Prometheus scrapes
    it.
    """

    def __init__(
        self,
        runtime: Runtime,
        snapshots: SnapshotMetrics,
        space: DiskSpace,
        lag: LoopLag,
        scrub: Scrub,
        repairs: RepairManager,
    ) -> None:
        self._runtime, self._snapshots, self._space = runtime, snapshots, space
        self._lag, self._scrub, self._repairs = lag, scrub, repairs

    def collect(self) -> Iterator[Metric]:
        yield from self._collect_shards()
        yield from self._collect_witnesses()
        yield from self._collect_request_ids()
        yield from self._collect_splits()
        yield from self._collect_snapshots()
        yield from self._collect_disk()
        yield from self._collect_repairs()

    def _collect_shards(self) -> Iterator[Metric]:
        leading = _shard_gauge("leader", "1 if this node is the leader of the shard, otherwise 0.")
        term = _shard_gauge("term", "Raft term of the shard, as known to its replica on this node.")
        lag = _shard_gauge(
            "lag_entries",
            "Log entries that are committed but not yet applied on this node, except those that "
            "wait only for a follower's next batch.",
        )
        last = _shard_gauge("last_index", "Index of the last log entry on this node.")
        waiting = _shard_gauge(
            "commands_waiting", "Commands queued on this node that are not yet part of a log entry."
        )
        age = _shard_gauge(
            "heard_age_seconds", "Seconds since the last contact with the leader; 0 on the leader."
        )
        in_flight = _shard_gauge(
            "entries_open", "Log entries proposed on this node that are not yet applied."
        )
        size = _shard_gauge(
            "log_bytes", "Approximate size of the log on this node, without message bodies."
        )
        stopped = _shard_gauge(
            "stopped",
            "1 if the replica on this node has stopped after an error. Investigate any value "
            "above 0.",
        )
        behind = GaugeMetricFamily(
            "mailraft_shard_follower_lag_entries",
            "Reported by the leader: log entries that are not yet durable on the follower "
            "named by the node label.",
            labels=["shard", "node"],
        )
        leases = CounterMetricFamily(
            "mailraft_shard_lease_checks",
            "Checks of the leader's lease for LEASE reads. The outcome is valid, or read_index if "
            "the read needed a round trip to a majority. The reads of a batch share one check.",
            labels=["shard", "outcome"],
        )
        host = self._runtime.host
        for group, replica in self._runtime.replicas.items():
            label = [str(group)]
            leases.add_metric([*label, "valid"], replica.lease_hits)
            leases.add_metric([*label, "read_index"], replica.lease_misses)
            stopped.add_metric(label, int(replica.stopped))
            status = host.status(group)
            if status is None:
                continue
            leading.add_metric(label, int(status.leading and not replica.is_witness))
            term.add_metric(label, status.term)
            due_index = status.commit_index - status.deferred_entries
            unapplied = 0 if replica.is_witness else due_index - replica.applied_index
            lag.add_metric(label, max(0, unapplied))
            last.add_metric(label, status.last_index)
            waiting.add_metric(label, replica.commands_waiting)
            age.add_metric(label, replica.heard_age_ms() / 1000)
            in_flight.add_metric(label, replica.entries_in_flight)
            size.add_metric(label, host.log_bytes(group))
            for other, index in host.progress(group).items():
                missing = max(0, status.last_index - index)
                behind.add_metric([str(group), str(get_node_number(other))], missing)
        yield from (leading, term, lag, last, waiting, age, in_flight, size, stopped, behind)
        yield leases

    def _collect_witnesses(self) -> Iterator[Metric]:
        retained = _shard_gauge(
            "witness_retained_entries",
            "Log entries that the witness on this node keeps until all full replicas have them.",
        )
        for group, replica in self._runtime.replicas.items():
            if replica.is_witness and not replica.stopped:
                base_index, last_index = self._runtime.store.log_range(group)
                retained.add_metric([str(group)], last_index - base_index)
        yield retained

    def _collect_request_ids(self) -> Iterator[Metric]:
        counted = _shard_gauge(
            "request_ids",
            "Reported by the leader: request ids that count towards the limit of 50 million.",
        )
        for group, replica in self._runtime.replicas.items():
            if replica.leadership.leading and not replica.stopped:
                with suppress(EngineError):  # A failing disk must not hide the other metrics.
                    counted.add_metric([str(group)], shard_clock.read_request_count(replica.view))
        yield counted

    def _collect_splits(self) -> Iterator[Metric]:
        splitting = _shard_gauge(
            "splitting",
            "1 while a split copies the shard or waits for the replicas of the new shard. The Raft "
            "log grows meanwhile.",
        )
        # Followers report too, so that an election does not restart the alert's waiting period.
        for group, replica in self._runtime.replicas.items():
            if group and not replica.is_witness and not replica.stopped:
                with suppress(EngineError):
                    phase = ownership.read_split(replica.view).phase
                    is_splitting = phase in {SPLIT_PHASE_COPYING, SPLIT_PHASE_COMMITTED}
                    splitting.add_metric([str(group)], int(is_splitting))
        yield splitting

    def _collect_snapshots(self) -> Iterator[Metric]:
        sent = self._snapshots
        yield CounterMetricFamily(
            "mailraft_snapshots_sent", "Snapshots that were sent completely.", sent.sent
        )
        yield CounterMetricFamily(
            "mailraft_snapshots_failed", "Snapshot transfers that failed.", sent.failed
        )
        yield CounterMetricFamily(
            "mailraft_snapshot_sent_bytes", "Bytes of snapshots sent.", sent.sent_bytes
        )
        yield GaugeMetricFamily(
            "mailraft_snapshot_held_loop_seconds",
            "Longest time for which reading a snapshot blocked the event loop.",
            sent.held_loop_ms_max / 1000,
        )

    def _collect_disk(self) -> Iterator[Metric]:
        store = self._runtime.store
        statistics = store.statistics([each.property for each in _PROPERTIES])
        for each in _PROPERTIES:
            name, labels = f"mailraft_disk_{each.name}", ["family"] if each.by_family else []
            gauge = GaugeMetricFamily(name, each.documentation, labels=labels)
            families = statistics.get(each.property, {})
            if each.by_family:
                for family, value in families.items():
                    gauge.add_metric([family], value)
            elif families:
                gauge.add_metric([], max(families.values()))
            yield gauge
        usage = store.disk_usage()
        yield GaugeMetricFamily(
            "mailraft_disk_free_bytes",
            "Free space on the data directory's file system that is available to this process.",
            usage.free_bytes,
        )
        yield GaugeMetricFamily(
            "mailraft_disk_total_bytes",
            "Size of the data directory's file system.",
            usage.total_bytes,
        )
        yield GaugeMetricFamily(
            "mailraft_disk_full",
            "1 while free space is below the reserve; the node then accepts no new mail as "
            "a leader.",
            int(self._space.full),
        )
        yield GaugeMetricFamily(
            "mailraft_loop_lag_seconds",
            "Worst event loop lag in the last five seconds. The lag adds to the latency of "
            "every call.",
            self._lag.worst_ms / 1000,
        )

    def _collect_repairs(self) -> Iterator[Metric]:
        state, repairs = self._scrub.state, self._repairs
        yield GaugeMetricFamily(
            "mailraft_scrub_completed_timestamp_seconds",
            "Time at which the last complete scrub pass ended, or 0 if there was none.",
            state.completed_ms / 1000,
        )
        yield GaugeMetricFamily(
            "mailraft_scrub_pass_bytes", "Bytes read by the current scrub pass.", state.read_bytes
        )
        yield GaugeMetricFamily(
            "mailraft_scrub_running", "1 while a scrub pass is running.", int(self._scrub.running)
        )
        yield GaugeMetricFamily(
            "mailraft_scrub_overdue_seconds",
            "Time by which the current scrub pass has exceeded its period of one day.",
            self._scrub.overdue_s,
        )
        yield CounterMetricFamily(
            "mailraft_scrub_errors", "Errors that scrubs have found on this node.", state.errors
        )
        yield GaugeMetricFamily(
            "mailraft_repair_waiting",
            "Damaged replicas whose rebuild has not started yet.",
            len(repairs.list_waiting_groups()),
        )
        yield GaugeMetricFamily(
            "mailraft_repair_running",
            "Replicas that are being rebuilt from their peers and do not vote yet.",
            len(repairs.list_rebuilding_groups()),
        )
        yield GaugeMetricFamily(
            "mailraft_repair_kept",
            "1 while damaged data is kept in quarantine until its repair is complete.",
            int(bool(repairs.quarantine_reason)),
        )
        yield CounterMetricFamily(
            "mailraft_repairs_completed",
            "Completed rebuilds of replicas.",
            repairs.counters.completed,
        )
        repaired = CounterMetricFamily(
            "mailraft_disk_repairs",
            "Repairs of damaged, unreadable or deleted data since the data directory was created. "
            "The kind is body, blob_file, table, wal, manifest, parity, index, other_file or "
            "replica.",
            labels=["kind"],
        )
        for kind, count in repairs.files.counts.read().items():
            repaired.add_metric([kind.value], count)
        yield repaired
        yield from self._collect_damage()

    def _collect_damage(self) -> Iterator[Metric]:
        damaged = GaugeMetricFamily(
            "mailraft_shard_damaged",
            "1 for a replica with damage that is not repaired yet. The state is unreadable, "
            "fetching_bodies, rebuilding, waiting, lost_bodies or irreparable.",
            labels=["shard", "state"],
        )
        lost = _shard_gauge(
            "lost_bodies",
            "Message bodies of which no node has an intact copy. Only damaged replicas have it.",
        )
        for each in self._repairs.list_damage():
            state = DamageState.Name(each.state).removeprefix("DAMAGE_STATE_").lower()
            damaged.add_metric([str(each.group), state], 1)
            lost.add_metric([str(each.group)], each.lost_bodies)
        yield damaged
        yield lost


def _shard_gauge(name: str, documentation: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"mailraft_shard_{name}", documentation, labels=["shard"])
