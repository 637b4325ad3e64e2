"""Renders one snapshot of the cluster for `mailraft top`, for a terminal or as JSON."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import islice

from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.output import sanitize
from mailraft.cluster.ops.metrics import ScrapeInterval, combine_intervals
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.v1 import admin_pb2, cluster_pb2, job_pb2

# If there are more shards than this, unhealthy ones are listed first and the rest are only counted.
SHARD_ROWS_MAX = 24
JOB_ROWS_MAX = 8
CALLER_ROWS_MAX = 8
SATURATED_PROCESSES_MAX = 6
# The sizing guide recommends more capacity from this saturation on.
SATURATION_HIGH_PERCENT = 60
_ROUTER_NAME = re.compile(r"router(-\d+)?")
_COLOURS = {"OK": "green", "DEGRADED": "yellow", "UNAVAILABLE": "red"}


@dataclass(frozen=True, slots=True)
class TopSnapshot:
    """The state of the cluster at one refresh of `mailraft top`.

    `load` maps the name of each scraped process to the change in its metrics.
    """

    cluster: ClusterStatus
    jobs: Sequence[job_pb2.Job]
    load: Mapping[str, ScrapeInterval]
    dominant_accounts: Sequence[admin_pb2.DominantAccount] = ()

    @property
    def router_load(self) -> ScrapeInterval | None:
        """The combined load of the processes router, router-2 and so on."""
        routers = [each for name, each in self.load.items() if _ROUTER_NAME.fullmatch(name)]
        return combine_intervals(routers)


@dataclass(frozen=True, slots=True)
class CallerLoad:
    """How one caller uses one process. `seats` is the mean number of its calls in service."""

    process: str
    caller: str
    calls_per_s: float
    refusals_per_s: float
    seats: float
    waiting: int


def to_json(snapshot: TopSnapshot) -> dict[str, object]:
    """Return one sample of `mailraft top` as a JSON document."""
    cluster = snapshot.cluster
    return {
        "status": cluster.health,
        "epoch": cluster.reply.epoch,
        "nodes": [
            {
                **describe.node_to_json(each),
                "load": _summarize_load(snapshot.load.get(each.node.name)),
            }
            for each in cluster.nodes
        ],
        "router": _summarize_load(snapshot.router_load),
        "saturation_percent": _list_saturations(snapshot),
        "callers": [asdict(each) for each in _list_callers(snapshot)],
        "shards": [
            describe.shard_to_json(cluster, each, snapshot.dominant_accounts)
            for each in cluster.reply.shards
        ],
        "jobs": [describe.job_to_json(cluster, each) for each in snapshot.jobs],
        "alarms": [describe.alarm_to_json(each) for each in cluster.reply.alarms],
    }


def render(snapshot: TopSnapshot) -> RenderableType:
    """Render one sample of `mailraft top` for display on a terminal."""
    cluster = snapshot.cluster
    head = Text.assemble(
        (f" {cluster.health} ", f"bold reverse {_COLOURS[cluster.health]}"),
        f"  {cluster.summary.partition(' ')[2]}",
    )
    router = Text(_format_router_line(snapshot.router_load))
    parts: list[RenderableType] = [head, router, _render_saturations(snapshot)]
    parts += [_render_nodes(snapshot), _render_shards(snapshot)]
    if callers := _list_callers(snapshot):
        parts.append(_render_callers(callers))
    if snapshot.dominant_accounts:
        parts.append(_render_dominant_accounts(snapshot.dominant_accounts))
    if snapshot.jobs:
        parts.append(_render_jobs(cluster, snapshot.jobs))
    if cluster.reply.alarms:
        parts.append(_render_alarms(cluster.reply.alarms))
    return Group(*parts)


def _summarize_load(interval: ScrapeInterval | None) -> dict[str, float] | None:
    """Return a process's call rates and latencies, or None if its metrics are unavailable."""
    if interval is None or not interval.is_complete:
        return None
    failures_per_s = interval.rate("mailraft_rpc_errors_total")
    # Gateways keep looking for optional records, so an idle cluster would seem to have errors.
    not_found_per_s = interval.rate("mailraft_rpc_errors_total", code="NOT_FOUND")
    return {
        "calls_per_s": round(interval.rate("mailraft_rpc_seconds_count"), 1),
        "errors_per_s": round(max(0.0, failures_per_s - not_found_per_s), 2),
        "p50_ms": round(interval.quantile_s("mailraft_rpc_seconds", 0.5) * 1000, 1),
        "p99_ms": round(interval.quantile_s("mailraft_rpc_seconds", 0.99) * 1000, 1),
        "flush_p99_ms": round(interval.quantile_s("mailraft_flush_seconds", 0.99) * 1000, 1),
    }


def _format_router_line(interval: ScrapeInterval | None) -> str:
    load = _summarize_load(interval)
    if load is None:
        return "router: no metrics (see --metrics)"
    return f"router: {load['calls_per_s']:.0f} calls/s, p99 {load['p99_ms']:.1f} ms"


def _list_saturations(snapshot: TopSnapshot) -> dict[str, int]:
    """Return the saturation of each process that has reported one, in descending order."""
    percents = {}
    for each in snapshot.cluster.nodes:
        if each.reachable and each.HasField("saturation_percent"):
            percents[each.node.name] = each.saturation_percent
    for process, load in snapshot.load.items():
        if "mailraft_saturation_ratio" in load.after.samples:
            percents[process] = round(100 * load.after.total("mailraft_saturation_ratio"))
    return dict(sorted(percents.items(), key=lambda each: each[1], reverse=True))


def _render_saturations(snapshot: TopSnapshot) -> RenderableType:
    percents = _list_saturations(snapshot)
    items = []
    for process, percent in islice(percents.items(), SATURATED_PROCESSES_MAX):
        colour = "yellow" if percent >= SATURATION_HIGH_PERCENT else ""
        items.append(Text(f"{sanitize(process)} {percent}%", colour))
    if hidden := len(percents) - len(items):
        items.append(Text(f"{hidden} more"))
    return Text.assemble("saturation: ", Text(", ").join(items) or "not reported")


def _render_nodes(snapshot: TopSnapshot) -> RenderableType:
    headers = ("NODE", "ZONE", "STATE", "LEADS", "HOLDS", "DISK", "FREE", "CALLS/S", "ERR/S")
    table = _build_table((*headers, "P50", "P99", "FLUSH", "LAG"), right_from=3)
    for each in snapshot.cluster.nodes:
        load = _summarize_load(snapshot.load.get(each.node.name))
        names = ("calls_per_s", "errors_per_s", "p50_ms", "p99_ms", "flush_p99_ms")
        load_cells = (
            [f"{load[name]:g}" for name in names] if load is not None else ["-"] * len(names)
        )
        state = describe.format_node_state(each) if each.reachable else "UNREACHABLE"
        table.add_row(
            f"{each.node.name} (witness)" if each.node.witness else each.node.name,
            each.node.zone or "-",
            Text(
                state,
                "green" if state == "active" else "red" if state == "UNREACHABLE" else "yellow",
            ),
            str(each.leaders),
            str(each.replicas),
            describe.format_size(each.disk_used_bytes),
            f"{each.disk_free_bytes / max(1, each.disk_total_bytes):.0%}",
            *load_cells,
            str(each.loop_lag_ms),
        )
    return Panel(table, title="nodes (P50, P99, FLUSH p99, LAG in ms)", title_align="left")


def _render_shards(snapshot: TopSnapshot) -> RenderableType:
    cluster = snapshot.cluster
    shards = sorted(cluster.reply.shards, key=lambda each: (_is_healthy(each), each.shard.id))
    headers = ("SHARD", "STATE", "LEADER", "TERM", "SIZE", "WRITES/S", "ENTRIES/S", "LOG")
    table = _build_table((*headers, "LIVE", "BEHIND"), right_from=3)
    for each in shards[:SHARD_ROWS_MAX]:
        leader = each.shard.leader.node_id
        state = describe.format_shard_state(each)
        behind = describe.compute_replica_lag(each)
        table.add_row(
            describe.format_shard_name(each.shard.id),
            Text(state, "green" if state == "ok" else "red"),
            cluster.name(leader) if leader else Text("none", "red"),
            str(each.shard.leader.term),
            describe.format_size(each.size_bytes),
            f"{each.writes_per_s:.1f}",
            *_format_log_growth(snapshot, each),
            describe.format_live_replicas(each),
            str(max((entries or 0 for entries in behind.values()), default=0)),
        )
    hidden = len(shards) - SHARD_ROWS_MAX
    title = "shards" + (f" ({hidden} more, all healthy)" if hidden > 0 else "")
    return Panel(table, title=title, title_align="left")


def _format_log_growth(snapshot: TopSnapshot, status: cluster_pb2.ShardStatus) -> tuple[str, str]:
    """Format a shard's log entries per second and log size, from the metrics of its leader."""
    name, shard = snapshot.cluster.name(status.shard.leader.node_id), str(status.shard.id)
    load = snapshot.load.get(name)
    if load is None or not load.is_complete:
        return "-", "-"
    size = load.after.total("mailraft_shard_log_bytes", shard=shard)
    return f"{load.rate('mailraft_shard_last_index', shard=shard):.1f}", describe.format_size(
        int(size)
    )


def _list_callers(snapshot: TopSnapshot) -> list[CallerLoad]:
    """Return the active callers of each process: first the refused ones, then the busiest."""
    callers = []
    for process, load in snapshot.load.items():
        for name, waiting in load.after.sum_by("mailraft_caller_calls_waiting", "caller").items():
            calls = load.rate("mailraft_caller_calls_total", caller=name)
            refusals = load.rate("mailraft_caller_refusals_total", caller=name)
            seats = load.rate("mailraft_caller_service_seconds_total", caller=name)
            if calls or refusals or waiting:
                rates = round(calls, 1), round(refusals, 1), round(seats, 1)
                callers.append(CallerLoad(process, name, *rates, int(waiting)))
    callers.sort(key=lambda each: (each.refusals_per_s, each.seats, each.calls_per_s), reverse=True)
    return callers


def _render_callers(callers: Sequence[CallerLoad]) -> RenderableType:
    headers = ("CALLER", "PROCESS", "CALLS/S", "REFUSED/S", "SEATS", "WAITING")
    table = _build_table(headers, right_from=2)
    for each in callers[:CALLER_ROWS_MAX]:
        table.add_row(
            Text(sanitize(each.caller)),
            Text(each.process),
            f"{each.calls_per_s:g}",
            Text(f"{each.refusals_per_s:g}", "red" if each.refusals_per_s else ""),
            f"{each.seats:g}",
            str(each.waiting),
        )
    hidden = len(callers) - CALLER_ROWS_MAX
    title = "callers" + (f" ({hidden} more)" if hidden > 0 else "")
    return Panel(table, title=title, title_align="left")


def _render_dominant_accounts(accounts: Sequence[admin_pb2.DominantAccount]) -> RenderableType:
    table = _build_table(describe.DOMINANT_HEADERS)
    for each in accounts[:SHARD_ROWS_MAX]:
        table.add_row(*(Text(sanitize(cell)) for cell in describe.format_dominant_row(each)))
    return Panel(table, title="dominant accounts", title_align="left")


def _render_jobs(cluster: ClusterStatus, jobs: Sequence[job_pb2.Job]) -> RenderableType:
    table = _build_table(("JOB", "WHAT", "STATE", "STEPS", "ACTIVITY"))
    for each in jobs[:JOB_ROWS_MAX]:
        steps = f"{each.progress.steps_done}/{each.progress.steps_total}"
        description, state = (
            describe.describe_job(cluster, each.spec),
            describe.format_job_state(each),
        )
        table.add_row(each.id, description, state, steps, sanitize(each.activity))
    return Panel(table, title=f"jobs ({len(jobs)} open)", title_align="left")


def _render_alarms(alarms: Sequence[admin_pb2.Alarm]) -> RenderableType:
    table = _build_table(("ALARM", "SEVERITY", "MESSAGE"))
    for each in alarms:
        severity = describe.format_severity(each)
        colour = "red" if severity == "critical" else "yellow"
        table.add_row(each.id, Text(severity, colour), sanitize(each.message))
    return Panel(table, title="alarms", title_align="left", border_style="red")


def _build_table(headers: Sequence[str], *, right_from: int | None = None) -> Table:
    table = Table(box=None, padding=(0, 1, 0, 0), header_style="bold")
    for index, header in enumerate(headers):
        right = right_from is not None and index >= right_from
        table.add_column(header, justify="right" if right else "left", no_wrap=True)
    return table


def _is_healthy(status: cluster_pb2.ShardStatus) -> bool:
    return status.available and not status.under_replicated
