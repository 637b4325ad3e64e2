"""The Prometheus metrics that are read from a node's components at scrape time.

Label values are bounded: `shard` by the replicas on this node, `node` by their peers, and `family`
by the RocksDB column families.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from mailraft.node.common.interfaces import node_of
from mailraft.node.common.throttle import LoopLag
from mailraft.node.engine.disk_space import DiskSpace
from mailraft.node.peers.snapshot_sender import SnapshotMetrics
from mailraft.node.repair.repairs import Repairs
from mailraft.node.repair.scrub import Scrub
from mailraft.node.runtime.loop import Runtime


class _Property(NamedTuple):
    """A property of RocksDB. One of the whole database is the same for every family."""

    property: str
    name: str
    documentation: str
    by_family: bool = True


_PROPERTIES = (
    _Property(
        "rocksdb.is-write-stopped",
        "write_stopped",
        "1 while RocksDB takes no write (too much waits for compaction): the node stands still.",
        by_family=False,
    ),
    _Property(
        "rocksdb.actual-delayed-write-rate",
        "write_limit_bytes_per_second",
        "What RocksDB slows writes down to; 0 while it does not.",
        by_family=False,
    ),
    _Property(
        "rocksdb.num-running-compactions",
        "compactions_running",
        "Compactions that run now.",
        by_family=False,
    ),
    _Property(
        "rocksdb.estimate-pending-compaction-bytes",
        "compaction_pending_bytes",
        "About what compaction still has to rewrite.",
    ),
    _Property(
        "rocksdb.num-files-at-level0", "level0_files", "Tables that no compaction has taken."
    ),
    _Property("rocksdb.total-sst-files-size", "table_bytes", "Tables on disk."),
    _Property("rocksdb.total-blob-file-size", "blob_bytes", "Blob files: where bodies lie."),
    _Property(
        "rocksdb.live-blob-file-garbage-size",
        "blob_garbage_bytes",
        "In blob files, of bodies that nothing refers to any more.",
    ),
    _Property("rocksdb.cur-size-all-mem-tables", "memtable_bytes", "Written lately, in memory."),
)


class NodeCollector(Collector):
    """What is read when Prometheus asks."""

    def __init__(
        self,
        runtime: Runtime,
        snapshots: SnapshotMetrics,
        space: DiskSpace,
        lag: LoopLag,
        scrub: Scrub,
        repairs: Repairs,
    ) -> None:
        self._runtime, self._snapshots, self._space = runtime, snapshots, space
        self._lag, self._scrub, self._repairs = lag, scrub, repairs

    def collect(self) -> Iterator[Metric]:
        yield from self._of_shards()
        yield from self._of_snapshots()
        yield from self._of_disk()
        yield from self._of_repairs()

    def _of_shards(self) -> Iterator[Metric]:
        leading = _of_shard("leader", "1 where this node leads the shard, else 0.")
        term = _of_shard("term", "Raft term of the shard, as its replica here knows it.")
        lag = _of_shard("lag_entries", "Entries that are committed and not applied here yet.")
        last = _of_shard("last_index", "Index of the last entry in the log here.")
        waiting = _of_shard("commands_waiting", "Commands that wait for their entry here.")
        age = _of_shard("heard_age_seconds", "Seconds since the leader was heard; 0 on the leader.")
        still = _of_shard("entries_open", "Entries proposed here that are not applied yet.")
        size = _of_shard("log_bytes", "About what the log here takes, without bodies.")
        stopped = _of_shard("stopped", "1 where the replica here has stopped itself. Not 0: act.")
        behind = GaugeMetricFamily(
            "mailraft_shard_follower_lag_entries",
            "On the leader: entries that are not on the disk of the replica on this node yet.",
            labels=["shard", "node"],
        )
        host = self._runtime.host
        for group, replica in self._runtime.replicas.items():
            label = [str(group)]
            stopped.add_metric(label, int(replica.stopped))
            status = host.status(group)
            if status is None:
                continue
            leading.add_metric(label, int(status.leading))
            term.add_metric(label, status.term)
            lag.add_metric(label, max(0, status.commit_index - replica.applied_index))
            last.add_metric(label, status.last_index)
            waiting.add_metric(label, replica.commands_waiting)
            age.add_metric(label, replica.heard_age_ms() / 1000)
            still.add_metric(label, replica.entries_open)
            size.add_metric(label, host.log_bytes(group))
            for other, index in host.progress(group).items():
                lacks = max(0, status.last_index - index)
                behind.add_metric([str(group), str(node_of(other))], lacks)
        yield from (leading, term, lag, last, waiting, age, still, size, stopped, behind)

    def _of_snapshots(self) -> Iterator[Metric]:
        sent = self._snapshots
        yield CounterMetricFamily("mailraft_snapshots_sent", "Snapshots sent whole.", sent.sent)
        yield CounterMetricFamily(
            "mailraft_snapshots_failed", "Snapshots that broke off.", sent.failed
        )
        yield CounterMetricFamily(
            "mailraft_snapshot_sent_bytes", "Bytes of snapshots sent.", sent.sent_bytes
        )
        yield GaugeMetricFamily(
            "mailraft_snapshot_held_loop_seconds",
            "Longest time a snapshot held the loop.",
            sent.held_loop_ms_max / 1000,
        )

    def _of_disk(self) -> Iterator[Metric]:
        store = self._runtime.store
        figures = store.figures([each.property for each in _PROPERTIES])
        for each in _PROPERTIES:
            name, labels = f"mailraft_disk_{each.name}", ["family"] if each.by_family else []
            gauge = GaugeMetricFamily(name, each.documentation, labels=labels)
            families = figures.get(each.property, {})
            if each.by_family:
                for family, value in families.items():
                    gauge.add_metric([family], value)
            elif families:
                gauge.add_metric([], max(families.values()))
            yield gauge
        usage = store.disk_usage()
        yield GaugeMetricFamily(
            "mailraft_disk_free_bytes",
            "What this process may still take of its file system.",
            usage.free_bytes,
        )
        yield GaugeMetricFamily(
            "mailraft_disk_total_bytes", "Size of the file system.", usage.total_bytes
        )
        yield GaugeMetricFamily(
            "mailraft_disk_full",
            "1 while what is free is below the reserve: this node takes no new mail as a leader.",
            int(self._space.full),
        )
        yield GaugeMetricFamily(
            "mailraft_loop_lag_seconds",
            "How late the event loop ran at worst in the last five seconds: every call waits so "
            "long on top.",
            self._lag.worst_ms / 1000,
        )

    def _of_repairs(self) -> Iterator[Metric]:
        state, repairs = self._scrub.state, self._repairs
        yield GaugeMetricFamily(
            "mailraft_scrub_completed_timestamp_seconds",
            "When a scrub last had read all that is stored here; 0: never yet.",
            state.completed_ms / 1000,
        )
        yield GaugeMetricFamily(
            "mailraft_scrub_pass_bytes", "Read by the pass under way.", state.read_bytes
        )
        yield GaugeMetricFamily(
            "mailraft_scrub_running", "1 while a pass is under way.", int(self._scrub.running)
        )
        yield CounterMetricFamily(
            "mailraft_scrub_errors", "Damage that scrubs have found here.", state.errors
        )
        yield GaugeMetricFamily(
            "mailraft_repair_waiting",
            "Replicas that are set aside, and not begun to be fetched again.",
            len(repairs.waiting()),
        )
        yield GaugeMetricFamily(
            "mailraft_repair_running",
            "Replicas that are being fetched again from their peers: they do not vote.",
            len(repairs.fetching()),
        )
        yield GaugeMetricFamily(
            "mailraft_repair_kept",
            "1 while damaged data are kept aside, until their repair is complete.",
            int(bool(repairs.kept)),
        )
        yield CounterMetricFamily(
            "mailraft_repairs_completed",
            "Repairs that were completed.",
            repairs.figures.completed,
        )


def _of_shard(name: str, documentation: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"mailraft_shard_{name}", documentation, labels=["shard"])
