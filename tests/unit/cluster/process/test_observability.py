"""Tests that the exported metrics match the dashboard, the alerts and their documentation."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
from contextlib import aclosing
from pathlib import Path

import grpc
import pytest
from prometheus_client import CollectorRegistry, generate_latest

import dashboard
import metrics_page
from mailraft.client import AsyncClient, Consistency, errors, metrics
from mailraft.cluster.ops.metrics import Scrape, ScrapeInterval, parse
from site_builder import serve_router
from three_nodes import ThreeNodes, wait_until

ROOT = Path(__file__).parents[4]
DEPLOY = ROOT / "deploy/observability"
ALERTS = (DEPLOY / "alerts.yml").read_text("utf-8")
# The allowed label names. Each has a bounded set of values (docs/reference/metrics.md); `le`
# belongs to histograms.
LABELS = {"door", "command", "method", "item", "level", "code", "reason"} | {
    "shard",
    "node",
    "peer",
    "zone",
    "transport",
    "outcome",
    "family",
    "action",
    "caller",
    "kind",
    "task",
    "verdict",
    "file",
    "service",  # Its values are the entries of a setting.
    "backend",
    "operation",
    "event",
    "source",
    "state",
    "le",
}
FOREIGN = {"process_resident_memory_bytes"}


def extract_metric_names(text: str) -> set[str]:
    """Return the names of all metrics that a query refers to."""
    return set(re.findall(r"\b(?:mailraft|process)_[a-z0-9_]+", text))


def test_queries_name_only_metrics_that_exist() -> None:
    """The dashboard and the alerts refer only to metrics that exist."""
    expressions = "\n".join(line for line in ALERTS.splitlines() if "summary:" not in line)
    assert len(extract_metric_names(expressions)) > 10
    for text in (*dashboard.list_queries(), expressions):
        assert extract_metric_names(text) - metrics_page.list_series_names() - FOREIGN == set(), (
            text
        )


def test_an_unknown_metric_name_is_detected() -> None:
    """A misspelled metric name is detected, which shows that the check of the queries works."""
    assert (
        extract_metric_names("rate(mailraft_flush_secs_count[1m])")
        - metrics_page.list_series_names()
    )


def test_names_follow_the_conventions() -> None:
    """Metrics use base units, only counters end in `total`, and all labels are bounded."""
    for registry in metrics_page.build_registries():
        for name, kind, labels, meaning in metrics_page.list_rows(registry):
            assert not re.search(r"_(ms|millis|kib|mib|percent)\b", name), name
            assert name.strip("`").endswith("_total") == (kind == "counter"), name
            assert set(re.findall(r"\w+", labels)) <= LABELS, name
            assert meaning.endswith("."), name


def test_every_alert_is_documented() -> None:
    """Every alert has a section in docs/alerts.md with its meaning, diagnosis and remedy."""
    page = (ROOT / "docs/alerts.md").read_text("utf-8")
    alerts = re.findall(r"- alert: (\w+)", ALERTS)
    assert len(alerts) == len(set(alerts)) > 10
    for alert in alerts:
        section = re.search(
            rf"^### {alert}\n\n(.+?)(?=^### |^## |\Z)", page, re.MULTILINE | re.DOTALL
        )
        assert section is not None, f"docs/alerts.md lacks {alert}"
        for part in ("**Means**", "**Look at**", "**Do**"):
            assert part in section[1], f"{alert} lacks {part}"


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool (Debian: prometheus)")
@pytest.mark.parametrize(
    "arguments",
    [
        ("check", "rules", "alerts.yml"),
        ("check", "config", "prometheus.yml"),
        ("test", "rules", "alerts_test.yml"),
        ("test", "rules", "alerts_long_test.yml"),
    ],
    ids=" ".join,
)
@pytest.mark.slow
def test_promtool(arguments: tuple[str, ...]) -> None:
    """The rules are well formed, and each fires on its cause."""
    result = subprocess.run(
        ["promtool", *arguments], cwd=DEPLOY, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


def scrape_registry(registry: CollectorRegistry) -> Scrape:
    """Scrape a registry through the text format, as Prometheus would."""
    return Scrape(1.0, parse(generate_latest(registry).decode()))


@pytest.mark.slow
async def test_the_metrics_of_a_node_and_a_router(nodes: ThreeNodes) -> None:
    """Nodes, routers and clients export calls, errors, waits and storage metrics, all of them
    documented.
    """
    routing, calling = CollectorRegistry(), CollectorRegistry()
    deliver = {"method": "MessageService/DeliverMessages"}
    async with (
        serve_router(nodes.map, registry=routing) as router,
        AsyncClient(f"127.0.0.1:{router.port}", insecure=True, direct=False) as mail,
    ):
        metrics.register(mail, calling)
        assert scrape_registry(calling).total("mailraft_client_batch_calls_total") == 0
        await mail.create_account("alice")
        for _ in range(3):
            await mail.deliver(b"Subject: counted\r\n\r\n", to=["alice"])
        await mail.get_account("alice", consistency=Consistency.LINEARIZABLE)
        with pytest.raises(errors.AccountNotFoundError):
            await mail.get_account("nobody")
        await nodes.settle()
        errors_metric = "mailraft_rpc_errors_total"
        await wait_until(
            lambda: scrape_registry(routing).total(errors_metric, code="NOT_FOUND") == 1
        )
        async with aclosing(mail.watch(["alice"])) as events:
            await anext(events)
            assert scrape_registry(routing).total("mailraft_rpc_streams_open") >= 1
        at_router, at_client = scrape_registry(routing), scrape_registry(calling)
    leader = scrape_registry(nodes.registries[nodes.leader])
    for scrape in (leader, at_router):
        assert scrape.total("mailraft_rpc_seconds_count", **deliver, level="default") == 3
    assert at_router.total("mailraft_router_batch_items_total") >= 3
    assert at_client.total("mailraft_client_batch_items_total") >= 3
    assert leader.total("mailraft_rpc_items_total", item="recipient", code="OK") == 3
    waits = leader.sum_by("mailraft_rpc_wait_seconds_total", "reason")
    assert {"queue", "flush", "replication", "apply", "read index"} <= waits.keys()
    assert leader.total("mailraft_shard_leader", shard="1") == 1
    assert leader.sum_by("mailraft_shard_follower_lag_entries", "node").keys() == {
        str(number) for number in (1, 2, 3) if number != nodes.leader
    }
    assert leader.total("mailraft_shard_log_bytes", shard="1") > 0
    assert leader.total("mailraft_disk_free_bytes") > 0
    assert leader.total("mailraft_peer_transport") == 2  # One link to each peer.
    for scrape in (leader, at_router, at_client):
        exported = {name for name in scrape.samples if not name.endswith("_created")}
        assert exported <= metrics_page.list_series_names()
        for series in scrape.samples.values():
            assert {label for labels in series for label, _ in labels} <= LABELS


@pytest.mark.slow
async def test_batch_items_have_their_own_status_codes(nodes: ThreeNodes) -> None:
    """Each recipient and each read in a batch is counted with its own code, even if the call
    succeeds.
    """
    leader = nodes.leader
    async with AsyncClient(nodes.map.nodes[leader - 1].address, insecure=True) as mail:
        await mail.create_account("alice")
        with pytest.raises(errors.AccountNotFoundError):
            await mail.deliver(b"Subject: lost\r\n\r\n", to=["nobody"])
        accounts = ("alice", "nobody", "alice")
        reads = [mail.get_account(name, consistency=Consistency.LINEARIZABLE) for name in accounts]
        await asyncio.gather(*reads, return_exceptions=True)
    item, registry = "mailraft_rpc_items_total", nodes.registries[leader]
    await wait_until(lambda: scrape_registry(registry).total(item) == 4)
    scrape = scrape_registry(registry)
    assert scrape.total(item, item="recipient", level="default", code="NOT_FOUND") == 1
    assert scrape.total(item, item="get_account", level="linearizable", code="OK") == 2
    assert scrape.total(item, item="get_account", level="linearizable", code="NOT_FOUND") == 1


@pytest.mark.slow
async def test_an_unknown_method_creates_no_series(nodes: ThreeNodes) -> None:
    """Unknown method names and consistency levels from a caller never become label values."""
    address = nodes.map.nodes[0].address
    async with grpc.aio.insecure_channel(address) as channel:
        for path in ("/mailraft.v1.MessageService/MadeUp", "/made.Up/Call"):
            call = channel.unary_unary(path, request_serializer=bytes, response_deserializer=bytes)
            with pytest.raises(grpc.aio.AioRpcError):
                await call(b"")
        get = "/mailraft.v1.AccountService/GetAccount"
        call = channel.unary_unary(get, request_serializer=bytes, response_deserializer=bytes)
        for number in (77, 78):
            with pytest.raises(grpc.aio.AioRpcError):
                # GetAccountRequest{account_id: "a", read_options: {consistency: number}}
                await call(b"\x0a\x01a\x12\x02\x08" + bytes((number,)))
    # A call is counted when its handler ends, which is after the caller has received the response.
    registry, name = nodes.registries[1], "mailraft_rpc_seconds_count"
    await wait_until(lambda: scrape_registry(registry).total(name, level="unknown") == 2)
    scrape = scrape_registry(registry)
    assert "MadeUp" not in str(scrape.samples)
    assert "made.Up" not in str(scrape.samples)
    assert not {"77", "78"} & scrape.sum_by(name, "level").keys()


def test_rates_and_quantiles_between_two_scrapes() -> None:
    """Rates and quantiles cover the time between two scrapes, and a restart yields no negative
    rate.
    """
    one = 'x_total{a="1"} 5\nx_total{a="2"} 5\nt_bucket{le="0.1"} 0\nt_bucket{le="+Inf"} 0\n'
    two = 'x_total{a="1"} 9\nx_total{a="2"} 11\nt_bucket{le="0.1"} 9\nt_bucket{le="+Inf"} 10\n'
    interval = ScrapeInterval(Scrape(10.0, parse(one)), Scrape(12.0, parse(two)))
    assert interval.rate("x_total") == 5.0
    assert interval.quantile_s("t", 0.5) == 0.1
    assert interval.quantile_s("t", 0.99) == 0.1  # The highest finite bucket bound is used.
    assert (
        ScrapeInterval(interval.after, Scrape(13.0, interval.before.samples)).rate("x_total") == 0
    )
    assert not ScrapeInterval(Scrape(), interval.after).is_complete
