"""Tests in which Prometheus (from Debian) scrapes a real cluster.

Run them with `make alerts`.

They run the dashboard's queries and check that a dead node, a slow disk and a flapping leader each
fire the right alert.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from tests.system.faults.armed import ArmedChild

import dashboard
from mailraft.cluster.local import ports
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.wire import errors

RULES = Path(__file__).parents[3] / "deploy/observability/alerts.yml"
ACCOUNTS = [f"user{number}" for number in range(6)]
QUIET_S = 40.0
ALERT_TIMEOUT_S = 120.0

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        shutil.which("prometheus") is None, reason="the Debian package prometheus is not installed"
    ),
]


class Prometheus:
    """A client for the Prometheus HTTP API."""

    def __init__(self, address: str) -> None:
        self._address = address

    def query_api(self, path: str, **parameters: str) -> Any:
        """Call an API endpoint and return its data. Raise OSError if the query is rejected."""
        url = f"http://{self._address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=10) as response:
                body = json.load(response)
        except urllib.error.HTTPError as error:
            error.close()
            raise
        assert body["status"] == "success", body
        return body["data"]

    def firing(self) -> set[tuple[str, str]]:
        """Return the name and the instance, or else the shard, of each firing alert."""
        alerts = [each for each in self.query_api("alerts")["alerts"] if each["state"] == "firing"]
        labels = [each["labels"] for each in alerts]
        return {
            (each["alertname"], each.get("instance") or each.get("shard", "")) for each in labels
        }

    async def wait_for_alerts(self, *wanted: tuple[str, str]) -> None:
        """Wait until all the given alerts fire."""
        fired: set[tuple[str, str]] = set()
        with suppress(TimeoutError):
            async with asyncio.timeout(ALERT_TIMEOUT_S):
                while not set(wanted) <= fired:
                    await asyncio.sleep(1.0)
                    fired = await asyncio.to_thread(self.firing)
        assert set(wanted) <= fired
        print(f"firing: {sorted(fired)}")


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    """Yield a cluster under continuous delivery load whose three nodes have disk failpoints."""
    monkeypatch.setattr("mailraft.cluster.local.cluster.ChildProcess", ArmedChild)
    async with LocalCluster(tmp_path / "cluster", LocalOptions(nodes=3, shards=2)) as running:
        await running.wait_ready()
        async with running.client() as mail:
            for account in ACCOUNTS:
                await mail.create_account(account)

            async def deliver() -> None:
                while True:
                    for account in ACCOUNTS:
                        with suppress(errors.MailraftError):
                            await mail.deliver(b"Subject: load\r\n\r\n", to=[account])
                        await asyncio.sleep(0.01)

            load = asyncio.create_task(deliver())
            yield running
            load.cancel()
            await asyncio.wait([load])


@contextmanager
def prometheus(cluster: LocalCluster, directory: Path) -> Iterator[Prometheus]:
    """Run a Prometheus server that scrapes every process of the cluster."""
    directory.mkdir()
    targets = [cluster.metrics_address(name) for name in ("n1", "n2", "n3", "router")]
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "mailraft", "static_configs": [{"targets": targets}]}],
    }
    (directory / "prometheus.yml").write_text(json.dumps(config), "utf-8")  # JSON is valid YAML.
    address = f"{ports.LOOPBACK}:{ports.choose(1)[0]}"
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            [
                "prometheus",
                f"--config.file={directory / 'prometheus.yml'}",
                f"--storage.tsdb.path={directory / 'data'}",
                f"--web.listen-address={address}",
            ],
            stdout=log,
            stderr=log,
        )
    try:
        yield Prometheus(address)
    finally:
        process.terminate()
        process.wait(20)


async def test_alerts_and_dashboard(cluster: LocalCluster, tmp_path: Path) -> None:
    """A healthy cluster fires no alert, and each injected fault fires its own alert."""
    at = cluster.metrics_address
    with prometheus(cluster, tmp_path / "prometheus") as server:
        await asyncio.sleep(QUIET_S)
        assert await asyncio.to_thread(server.firing) == set()
        queries = [each for each in dashboard.list_queries() if "gateway" not in each]
        empty = [each for each in queries if not server.query_api("query", query=each)["result"]]
        print(f"{len(queries)} dashboard queries; these return no series: {empty}")
        assert len(empty) < len(queries) / 4

        await flap(cluster, 1)
        await server.wait_for_alerts(("MailraftLeaderFlapping", "1"))
        assert await asyncio.to_thread(server.firing) == {("MailraftLeaderFlapping", "1")}

        cluster.kill(3)
        await server.wait_for_alerts(
            ("MailraftProcessDown", at("n3")), ("MailraftFollowerBehind", "1")
        )
        assert ("MailraftFlushSlow", at("n2")) not in await asyncio.to_thread(server.firing)

        cluster.start(3)
        await cluster.wait_ready()
        slow = cluster._nodes[2]
        assert isinstance(slow, ArmedChild)
        slow.failpoints = "journal.before_sync=sleep:0.3"
        cluster.kill(2)
        cluster.start(2)
        await server.wait_for_alerts(("MailraftFlushSlow", at("n2")))
        fired = await asyncio.to_thread(server.firing)
        assert not fired & {("MailraftFlushSlow", at("n1")), ("MailraftFlushSlow", at("n3"))}


async def flap(cluster: LocalCluster, shard: int) -> None:
    """Transfer the leadership of a shard repeatedly."""
    async with AdminClient(cluster.router_address, cluster.credentials()) as operator:
        for _ in range(8):
            with suppress(errors.MailraftError):
                await operator.transfer(shard)
            await asyncio.sleep(3.0)
