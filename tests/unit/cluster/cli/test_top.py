"""Tests of `mailraft top` with a simulated cluster status."""

from __future__ import annotations

import asyncio
import io
import json
import re
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from prometheus_client import REGISTRY, generate_latest
from rich.console import Console
from typer.testing import CliRunner

from mailraft.cluster.cli import app
from mailraft.cluster.cli.observe import top_view
from mailraft.cluster.cli.observe.top_view import TopSnapshot, render
from mailraft.cluster.control.overview import build_overview
from mailraft.cluster.ops.metrics import Scrape, ScrapeInterval, parse, scrape
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.process.probes import ProbeServer
from mailraft.cluster.process.process_metrics import collect_callers, collect_saturation
from mailraft.v1 import job_pb2
from mailraft.wire.credentials import Insecure
from mailraft.wire.fairness.usage import UsageLedger
from observed_cluster import make_observation, with_silent_node

JOB = job_pb2.Job(
    id="j1",
    spec=job_pb2.JobSpec(drain=job_pb2.DrainSpec(node_id=3)),
    state=job_pb2.JOB_STATE_RUNNING,
    activity="moves\x1b[31m replicas",
)
BEFORE = """\
mailraft_rpc_seconds_count{method="M",level="none"} 100
mailraft_rpc_seconds_bucket{method="M",level="none",le="0.01"} 100
mailraft_rpc_seconds_bucket{method="M",level="none",le="+Inf"} 100
"""
AFTER = BEFORE.replace(" 100", " 150")


def build_snapshot(*, down: int = 0) -> TopSnapshot:
    """Return a snapshot of three nodes, in which the node `down`, if given, is unreachable."""
    observed = with_silent_node(make_observation(), down) if down else make_observation()
    load = ScrapeInterval(Scrape(1.0, parse(BEFORE)), Scrape(3.0, parse(AFTER)))
    return TopSnapshot(
        ClusterStatus(build_overview(observed)),
        (JOB,),
        {"n1": load, "n2": ScrapeInterval(Scrape(), Scrape())},
    )


def render_text(snapshot: TopSnapshot, columns: int = 80) -> str:
    """Render a snapshot as plain text."""
    console = Console(width=columns, file=io.StringIO())
    console.print(render(snapshot))
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def test_a_healthy_cluster() -> None:
    """A healthy cluster shows nodes, load, shards and jobs but no alarms, within 80 columns."""
    text = render_text(build_snapshot())
    assert text.startswith(" OK   epoch=")
    (n1,) = [line for line in text.splitlines() if line.startswith("│ n1")]
    assert n1.split()[-7:-1] == ["25", "0", "10", "10", "0", "0"]
    assert "drain n3" in text
    assert "\x1b" not in text
    assert "alarms" not in text
    assert "…" not in text


def test_callers_that_are_refused_come_first() -> None:
    """The table is made from the metrics of a process, and omits the callers that are idle."""
    ledger = UsageLedger()
    busy, refused, _ = map(ledger.find_totals, ("service/busy", "service/[x]", "service/idle"))

    def scrape_ledger(at_s: float) -> Scrape:
        registry = SimpleNamespace(collect=lambda: collect_callers(ledger))
        return Scrape(at_s, parse(generate_latest(registry).decode()))

    before = scrape_ledger(1.0)
    busy.calls, busy.service_s = 1000, 12.0
    refused.refusals, refused.waiting = 30, 7
    load = {"router": ScrapeInterval(before, scrape_ledger(3.0))}
    snapshot = replace(build_snapshot(), load=load)
    rows = [line.split()[1:-1] for line in render_text(snapshot).splitlines() if "service/" in line]
    assert rows == [
        ["service/[x]", "router", "0", "15", "0", "7"],
        ["service/busy", "router", "500", "0", "6", "0"],
    ]
    assert top_view.to_json(snapshot)["callers"][0]["refusals_per_s"] == 15


def test_the_most_saturated_processes_come_first() -> None:
    """Nodes need no --metrics. An older node, a silent one and a new process have no value."""
    observed = with_silent_node(make_observation(), 3)
    observed.reports[1].saturation_percent = 0
    observed.reports[3].saturation_percent = 99

    def scrape_meter(ratio: float | None) -> ScrapeInterval:
        registry = SimpleNamespace(
            collect=lambda: [collect_saturation(SimpleNamespace(ratio=ratio))]
        )
        return ScrapeInterval(Scrape(), Scrape(1.0, parse(generate_latest(registry).decode())))

    load = {"router": scrape_meter(0.644), "gateway": scrape_meter(None)}
    snapshot = TopSnapshot(ClusterStatus(build_overview(observed)), (), load)
    assert "\nsaturation: router 64%, n1 0%\n" in render_text(snapshot)
    assert top_view.to_json(snapshot)["saturation_percent"] == {"router": 64, "n1": 0}
    load |= {f"g{number}": scrape_meter(number / 10) for number in range(1, 7)}
    line = "saturation: router 64%, g6 60%, g5 50%, g4 40%, g3 30%, g2 20%, 2 more"
    assert line in render_text(snapshot).splitlines()
    assert "saturation: not reported" in render_text(build_snapshot()).splitlines()


def test_missing_records_are_not_counted_as_errors() -> None:
    """The lookups of an idle gateway end with NOT_FOUND."""
    failed = """\
mailraft_rpc_errors_total{code="NOT_FOUND"} 20
mailraft_rpc_errors_total{code="UNAVAILABLE"} 6
"""
    load = ScrapeInterval(Scrape(1.0, parse(BEFORE)), Scrape(3.0, parse(AFTER + failed)))
    snapshot = replace(build_snapshot(), load={"n1": load})
    assert top_view.to_json(snapshot)["nodes"][0]["load"]["errors_per_s"] == 3


def test_an_unreachable_node() -> None:
    """An unreachable node appears in the status line, the node table, the shards and the alarms."""
    text = render_text(build_snapshot(down=3))
    assert text.startswith(" DEGRADED ")
    assert "UNREACHABLE" in text
    assert "under-replicated" in text
    assert "node-silent/3" in text


def test_as_json() -> None:
    """The JSON output has the documented fields, with null for unknown load."""
    result = json.loads(json.dumps(top_view.to_json(build_snapshot())))
    page = (Path(__file__).parents[4] / "docs/reference/json.md").read_text("utf-8")
    match = re.search(r"^## mailraft top$.*?^```json$(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert match is not None
    documented = json.loads(match[1])
    assert result.keys() == documented.keys()
    assert result["nodes"][0]["load"].keys() == documented["router"].keys()
    assert result["status"] == "OK"
    load = result["nodes"][0]["load"]
    assert (load["calls_per_s"], load["p99_ms"]) == (25.0, 10.0)
    assert result["nodes"][1]["load"] is None
    assert result["jobs"][0]["what"] == "drain n3"
    assert {each["shard"] for each in result["shards"]} > {1}


@pytest.fixture
async def metrics_port() -> AsyncIterator[str]:
    """Yield the address of this process's metrics endpoint."""
    probes = ProbeServer(dict)
    await probes.start("127.0.0.1:0", Insecure())
    yield f"127.0.0.1:{probes.port}"
    await probes.stop()


async def test_metrics_are_scraped_over_http(metrics_port: str) -> None:
    """Metrics are scraped over HTTP, and an unreachable process yields an empty scrape."""
    result = await scrape(metrics_port)
    cpu_s = REGISTRY.get_sample_value("process_cpu_seconds_total")
    assert cpu_s is not None
    assert 0 < result.total("process_cpu_seconds_total") <= cpu_s
    assert (await scrape("127.0.0.1:1")).samples == {}


async def test_an_endless_metrics_page(monkeypatch: pytest.MonkeyPatch) -> None:
    """An endless metrics page is read only up to the size limit, and yields an empty scrape."""
    monkeypatch.setattr("mailraft.cluster.ops.metrics.PAGE_BYTES_MAX", 1_000_000)

    async def flood(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                writer.write(b"x 1\n" * 10_000)
                await writer.drain()
        except OSError:
            writer.close()

    server = await asyncio.start_server(flood, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        assert (await scrape(address)).samples == {}
    finally:
        server.close()


def test_invalid_addresses_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An invalid --metrics address and a missing cluster are each reported as an error."""
    monkeypatch.chdir(tmp_path)
    server = ("--server", "127.0.0.1:1", "--insecure")
    result = CliRunner().invoke(app, ["top", "--once", *server, "--metrics", "n1"])
    assert result.exit_code == 2
    assert "invalid --metrics 'n1'" in result.stderr
    result = CliRunner().invoke(app, ["top", "--once"])
    assert "no cluster is running in .mailraft" in result.stderr


def test_the_routers_are_added_up() -> None:
    """A router that does not respond, and a node with a similar name, are left out."""
    load = ScrapeInterval(Scrape(1.0, parse(BEFORE)), Scrape(3.0, parse(AFTER)))
    silent = ScrapeInterval(Scrape(1.0, parse(BEFORE)), Scrape())
    loads = {"router": load, "router-2": silent, "router-3": load, "router-host-1": load}
    snapshot = TopSnapshot(build_snapshot().cluster, (), loads)
    assert top_view.to_json(snapshot)["router"]["calls_per_s"] == 50
