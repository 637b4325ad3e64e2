"""Generates the Grafana dashboard deploy/observability/dashboard.json from a list of panels."""

import json
from dataclasses import dataclass
from typing import Any

COLUMNS, WIDTH, HEIGHT = 3, 8, 8  # A Grafana row is 24 units wide.
_GATEWAY = "mailraft_gateway"


@dataclass(frozen=True)
class Panel:
    """One time series panel of the dashboard. `queries` maps each legend to its PromQL query."""

    title: str
    unit: str
    queries: dict[str, str]


def _quantile(quantile: float, name: str, by: str) -> str:
    return (
        f"histogram_quantile({quantile}, sum by ({by}, le) (rate({name}_bucket[$__rate_interval])))"
    )


def _rate(name: str, by: str) -> str:
    return f"sum by ({by}) (rate({name}[$__rate_interval]))"


ROWS: dict[str, list[Panel]] = {
    "Calls": [
        Panel("Calls", "reqps", {"{{method}}": _rate("mailraft_rpc_seconds_count", "method")}),
        Panel(
            "Latency, p99",
            "s",
            {"{{method}} {{level}}": _quantile(0.99, "mailraft_rpc_seconds", "method, level")},
        ),
        Panel(
            "Errors",
            "reqps",
            {"{{method}} {{code}}": _rate("mailraft_rpc_errors_total", "method, code")},
        ),
        Panel(
            "Failed items in successful calls",
            "reqps",
            {
                "{{item}} {{code}}": "sum by (item, code) "
                '(rate(mailraft_rpc_items_total{code!="OK"}[$__rate_interval]))'
            },
        ),
        Panel(
            "Wait time by reason",
            "s",
            {"{{reason}}": _rate("mailraft_rpc_wait_seconds_total", "reason")},
        ),
        Panel(
            "Mean batch size",
            "short",
            {
                "{{instance}}": f"{_rate('mailraft_router_batch_items_total', 'instance')} / "
                f"{_rate('mailraft_router_batch_calls_total', 'instance')}"
            },
        ),
        Panel(
            "Retries, hedges, stale routes",
            "ops",
            {
                "retry: {{reason}}": _rate("mailraft_router_retries_total", "reason"),
                "hedge": "sum(rate(mailraft_router_hedges_total[$__rate_interval]))",
                "hedge won": "sum(rate(mailraft_router_hedges_won_total[$__rate_interval]))",
                "stale route": "sum(rate(mailraft_router_stale_routes_total[$__rate_interval]))",
            },
        ),
        Panel("Streams", "short", {"{{method}}": "sum by (method) (mailraft_rpc_streams_open)"}),
    ],
    "Shards": [
        Panel(
            "Leaderships per node",
            "short",
            {"{{instance}}": "sum by (instance) (mailraft_shard_leader)"},
        ),
        Panel(
            "Shards without a leader",
            "short",
            {"shards": "count(max by (shard) (mailraft_shard_leader) == 0) or vector(0)"},
        ),
        Panel(
            "Leader changes in 5 minutes",
            "short",
            {"shard {{shard}}": "max by (shard) (increase(mailraft_leader_changes_total[5m])) > 0"},
        ),
        Panel(
            "Follower lag",
            "short",
            {
                "shard {{shard}} on node {{node}}": "topk(10, max by (shard, node) "
                "(mailraft_shard_follower_lag_entries))"
            },
        ),
        Panel("Zone lag", "s", {"{{zone}}": "max by (zone) (mailraft_zone_lag_seconds)"}),
        Panel(
            "Entries proposed",
            "ops",
            {"{{outcome}}": _rate("mailraft_proposals_total", "outcome")},
        ),
        Panel(
            "Queued commands",
            "short",
            {"shard {{shard}}": "topk(10, max by (shard) (mailraft_shard_commands_waiting))"},
        ),
        Panel("Log", "bytes", {"{{instance}}": "sum by (instance) (mailraft_shard_log_bytes)"}),
        Panel(
            "Snapshots sent",
            "Bps",
            {"{{instance}}": _rate("mailraft_snapshot_sent_bytes_total", "instance")},
        ),
        Panel(
            "Diverged or stopped replicas",
            "short",
            {
                "diverged": "sum(mailraft_shard_diverged_replicas) or vector(0)",
                "stopped": "sum(mailraft_shard_stopped) or vector(0)",
            },
        ),
    ],
    "Disk": [
        Panel(
            "Flush, p99",
            "s",
            {"{{instance}}": _quantile(0.99, "mailraft_flush_seconds", "instance")},
        ),
        Panel(
            "Flushes", "ops", {"{{instance}}": _rate("mailraft_flush_seconds_count", "instance")}
        ),
        Panel(
            "Write stalls",
            "short",
            {
                "{{instance}} stopped": "mailraft_disk_write_stopped",
                "{{instance}} limited": "mailraft_disk_write_limit_bytes_per_second > 0",
            },
        ),
        Panel(
            "Pending compaction",
            "bytes",
            {"{{instance}}": "sum by (instance) (mailraft_disk_compaction_pending_bytes)"},
        ),
        Panel(
            "Bodies",
            "bytes",
            {
                "{{instance}}": "sum by (instance) (mailraft_disk_blob_bytes)",
                "{{instance}} garbage": "sum by (instance) (mailraft_disk_blob_garbage_bytes)",
            },
        ),
        Panel(
            "Free",
            "percentunit",
            {"{{instance}}": "mailraft_disk_free_bytes / mailraft_disk_total_bytes"},
        ),
    ],
    "Gateways": [
        Panel("Ready", "short", {"{{instance}}": 'mailraft_ready{process="gateway"}'}),
        Panel(
            "LMTP recipients",
            "ops",
            {"{{outcome}}": _rate(f"{_GATEWAY}_lmtp_recipients_total", "outcome")},
        ),
        Panel(
            "Connections",
            "short",
            {
                "{{door}}": f"sum by (door) ({_GATEWAY}_connections)",
                "{{door}} refused in 5 minutes": "sum by (door) "
                f"(increase({_GATEWAY}_connections_refused_total[5m]))",
            },
        ),
        Panel(
            "Logins",
            "ops",
            {"{{door}} {{outcome}}": _rate(f"{_GATEWAY}_logins_total", "door, outcome")},
        ),
        Panel(
            "Login back ends",
            "reqps",
            {
                "{{backend}} {{outcome}}": _rate(
                    f"{_GATEWAY}_login_backend_requests_total", "backend, outcome"
                )
            },
        ),
        Panel(
            "Login back end latency, p99",
            "s",
            {"{{backend}}": _quantile(0.99, f"{_GATEWAY}_login_backend_seconds", "backend")},
        ),
        Panel(
            "IMAP latency, p99",
            "s",
            {"{{command}}": _quantile(0.99, f"{_GATEWAY}_imap_command_seconds", "command")},
        ),
        Panel(
            "Queue attempts",
            "ops",
            {"{{kind}} {{outcome}}": _rate(f"{_GATEWAY}_queue_attempts_total", "kind, outcome")},
        ),
        Panel(
            "Age of queue entries, p99",
            "s",
            {"{{kind}}": _quantile(0.99, f"{_GATEWAY}_queue_delay_seconds", "kind")},
        ),
    ],
    "Cold storage": [
        Panel(
            "Size",
            "bytes",
            {
                "cold bodies": "sum(max by (shard) (mailraft_cold_body_bytes))",
                "bucket": "sum(max by (shard) (mailraft_cold_pack_bytes))",
            },
        ),
        Panel(
            "Transfers",
            "Bps",
            {"{{operation}}": _rate("mailraft_cold_transferred_bytes_total", "operation")},
        ),
        Panel("Reads", "ops", {"{{outcome}}": _rate("mailraft_cold_reads_total", "outcome")}),
        Panel(
            "Read latency, p99",
            "s",
            {"{{instance}}": _quantile(0.99, "mailraft_cold_read_seconds", "instance")},
        ),
    ],
    "Processes": [
        Panel(
            "Time until a certificate expires",
            "s",
            {
                "cluster: {{kind}}": "min by (kind) "
                "(mailraft_certificate_expiry_timestamp_seconds) - time()",
                "{{file}}": "min by (file) "
                f"({_GATEWAY}_certificate_expiry_timestamp_seconds) - time()",
            },
        ),
        Panel("Saturation", "percentunit", {"{{instance}}": "mailraft_saturation_ratio"}),
        Panel("Event loop lag", "s", {"{{instance}}": "mailraft_loop_lag_seconds"}),
        Panel("Clock skew", "s", {"{{instance}}": "mailraft_clock_skew_seconds"}),
        Panel(
            "Memory",
            "bytes",
            {"{{instance}}": 'process_resident_memory_bytes{job="mailraft"}'},
        ),
    ],
}


def list_queries() -> list[str]:
    """Return every query of the dashboard, with Grafana's variables replaced for Prometheus."""
    return [
        query.replace("$__rate_interval", "1m")
        for panels in ROWS.values()
        for panel in panels
        for query in panel.queries.values()
    ]


def render_dashboard() -> str:
    """Return the dashboard as Grafana JSON."""
    panels: list[dict[str, Any]] = []
    top = 0
    for title, row in ROWS.items():
        position = {"x": 0, "y": top, "w": COLUMNS * WIDTH, "h": 1}
        panels.append({"id": len(panels) + 1, "type": "row", "title": title, "gridPos": position})
        top += 1
        for at, each in enumerate(row):
            position = {
                "x": at % COLUMNS * WIDTH,
                "y": top + at // COLUMNS * HEIGHT,
                "w": WIDTH,
                "h": HEIGHT,
            }
            panels.append({"id": len(panels) + 1, "gridPos": position, **_render_panel(each)})
        top += -(-len(row) // COLUMNS) * HEIGHT
    document = {
        "title": "mailraft",
        "uid": "mailraft",
        "schemaVersion": 39,
        "tags": ["mailraft"],
        "timezone": "browser",
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {
            "list": [
                {
                    "name": "datasource",
                    "type": "datasource",
                    "query": "prometheus",
                    "label": "Source",
                }
            ]
        },
        "panels": panels,
    }
    return json.dumps(document, indent=1) + "\n"


def _render_panel(panel: Panel) -> dict[str, Any]:
    source = {"type": "prometheus", "uid": "${datasource}"}
    return {
        "type": "timeseries",
        "title": panel.title,
        "datasource": source,
        "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
        "targets": [
            {"refId": chr(65 + at), "datasource": source, "expr": query, "legendFormat": legend}
            for at, (legend, query) in enumerate(panel.queries.items())
        ],
    }
