"""Builds the tables of docs/reference/metrics.md from the metrics that each kind of process
registers.
"""

from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any, cast

from prometheus_client import CollectorRegistry

from mailraft.cluster.control.disk_alarms import SpaceAlarmCollector
from mailraft.cluster.control.zone_lag_metric import ZoneLagCollector
from mailraft.cluster.process.process_metrics import MailCertificateCollector, ProcessCollector
from mailraft.common.process_tasks import export_task_metrics
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.node.admin.backup_status import BackupStatusCollector
from mailraft.node.admin.cold_storage import ColdState, ColdStateCollector
from mailraft.node.admin.collector import NodeCollector
from mailraft.node.admin.voting import VotingMonitor
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.common.throttle import LoopLag
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.peers.snapshot_sender import SnapshotMetrics
from mailraft.node.query_index.cache import QueryCache
from mailraft.node.repair.repairs import RepairCounters
from mailraft.node.repair.scrub_progress import ScrubState
from mailraft.node.services.reading.pages import PageCache
from mailraft.router.aio.batching import BatchCounts
from mailraft.router.aio.collector import DispatchCollector
from mailraft.router.core.hedging import HedgingPolicy
from mailraft.router.core.retries import RetryState
from mailraft.web.core.metrics import WebMetrics
from mailraft.wire.channels import ChannelCache
from mailraft.wire.credentials import Insecure
from mailraft.wire.server.rpc_metrics import RpcMetrics

PAGE = """\
# Metrics

{generated}

A process with the setting `metrics_address` serves these Prometheus metrics at `/metrics`, in
addition to the standard Python metrics (`process_*`, `python_*`). Times are in seconds and sizes in
bytes. Every label has a bounded set of values, and no label contains an account, mailbox or
address. See [observability.md](../observability.md) for the dashboard and the alerts.
"""
CHAPTERS = (
    "Every process",
    "Calls served by any process",
    "Node",
    "Router",
    "Gateway, in addition to its client metrics",
    "Web process, in addition to its client metrics",
    "Client, if the application registers them",
)


def build_registries() -> list[CollectorRegistry]:
    """Return one registry per section of CHAPTERS, with the metrics of that section."""
    process, calls, node, router, gateway, web, client = (CollectorRegistry() for _ in CHAPTERS)
    process.register(ProcessCollector(dict, Insecure()))
    export_task_metrics(process)
    gateway.register(MailCertificateCollector(list))
    RpcMetrics(calls)
    NodeMetrics(node)
    node.register(SpaceAlarmCollector(lambda: None))
    node.register(ZoneLagCollector(lambda: None))
    GatewayMetrics(gateway)
    WebMetrics(web)
    # These fakes only need to let the collectors list their metrics.
    store = SimpleNamespace(statistics=lambda _: {}, disk_usage=lambda: DiskUsage(0, 0))
    runtime: Any = SimpleNamespace(host=None, store=store, replicas={})
    space, lag = cast("Any", SimpleNamespace(full=False)), LoopLag()
    scrub: Any = SimpleNamespace(state=ScrubState(), running=False, overdue_s=0)
    repairs: Any = SimpleNamespace(
        counters=RepairCounters(),
        files=SimpleNamespace(counts=SimpleNamespace(read=dict)),
        list_damage=list,
        list_waiting_groups=list,
        list_rebuilding_groups=list,
        quarantine_reason="",
    )
    node.register(NodeCollector(runtime, SnapshotMetrics(), space, lag, scrub, repairs))
    node.register(_build_voting_monitor())
    node.register(BackupStatusCollector(lambda: None))
    node.register(PageCache())
    node.register(QueryCache())
    node.register(
        ColdStateCollector(ColdState(cast("Any", SimpleNamespace(problem="")), list, str, bool))
    )
    dispatcher = cast("Any", _fake_dispatcher())
    router.register(DispatchCollector(lambda: dispatcher))
    client.register(DispatchCollector(lambda: dispatcher, "mailraft_client"))
    return [process, calls, node, router, gateway, web, client]


def _fake_dispatcher() -> SimpleNamespace:
    balancer = SimpleNamespace(retries=RetryState(), hedging=HedgingPolicy(), stale_routes=0)
    return SimpleNamespace(
        nodes=SimpleNamespace(balancer=balancer),
        table=SimpleNamespace(epoch=0),
        queues=SimpleNamespace(counts=BatchCounts()),
    )


def list_series_names() -> set[str]:
    """Return every time series name that a PromQL query may use."""
    return {
        sample for registry in build_registries() for row in _rows(registry) for sample in row[0]
    }


def _build_voting_monitor() -> VotingMonitor:
    """Return the monitor of a node without peers, replicas or a disk."""
    view: Any = SimpleNamespace(peers=list)
    host = SimpleNamespace(idle_heartbeat_s=0.0, is_disk_hung=False, is_shutting_down=False)
    runtime: Any = SimpleNamespace(host=host, replicas={}, current_flush_s=0.0)
    disk: Any = SimpleNamespace(
        start_if_due=lambda: None, take_duration_s=lambda: None, running_s=0.0, error=""
    )
    return VotingMonitor(
        view, runtime, disk, is_revoked=lambda _: False, channels=ChannelCache(Insecure())
    )


def list_rows(registry: CollectorRegistry) -> Iterator[tuple[str, ...]]:
    """Yield the name, type, labels and description of each metric in a registry."""
    for samples, kind, labels, meaning in _rows(registry):
        label_list = ", ".join(f"`{label}`" for label in labels)
        yield f"`{samples[0]}`", kind, label_list, meaning


def _rows(registry: CollectorRegistry) -> Iterable[tuple[list[str], str, list[str], str]]:
    for metric in registry.collect():
        labels = _labels(registry, metric)
        suffixes = {"counter": ["_total"], "histogram": ["", "_bucket", "_count", "_sum"]}
        samples = [metric.name + each for each in suffixes.get(metric.type, [""])]
        yield samples, metric.type, labels, metric.documentation


def _labels(registry: CollectorRegistry, metric: Any) -> list[str]:
    # For a stored metric, as opposed to one built at scrape time, the collector has the labels.
    source = (
        metric if hasattr(metric, "_labelnames") else registry._names_to_collectors[metric.name]
    )
    return list(getattr(source, "_labelnames", ()))
