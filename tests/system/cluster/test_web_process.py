"""Tests real web processes: in `mailraft up`, and while processes are killed."""

from __future__ import annotations

import asyncio
import socket
import tarfile
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from local_up import invoke, invoke_json, run_up
from mailraft.cluster.cli.connect import ClusterConnection
from mailraft.cluster.cli.web_location import read_web_key
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.local import ports
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.status import fetch_cluster_status
from mailraft.cluster.ops.status_report import StatusReportCache
from mailraft.web.status import OverallHealth, StatusReport
from web_site import PASSWORD, WebVisitor, hash_password

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

DEADLINE_S = 90


def test_up_serves_the_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The link logs in an admin, the doctor checks the process, and no bundle has a secret."""
    monkeypatch.chdir(tmp_path)
    with run_up(tmp_path, 1, web=True) as up:
        browser = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
        )
        browser.open(up["web_login"], timeout=DEADLINE_S).close()
        with browser.open(f"{up['web']}/admin/status", timeout=DEADLINE_S) as response:
            assert response.url.endswith("/admin/status")
            assert b"n1" in response.read()
        assert up["web"] in invoke("admin link").stdout
        with pytest.raises(SettingsError, match="is unknown"):  # This is another cluster.
            read_web_key(ClusterConnection("127.0.0.1:1", None, "admin"))
        key = tmp_path / ".mailraft/certs/web.secret"
        key.chmod(0o644)
        findings = invoke_json("doctor --only settings --only ports --only web")["findings"]
        statuses = [each["status"] for each in findings if each["subject"] == "web"]
        assert statuses == ["ok", "ok", "ok", "warning"]
        report = invoke_json("debug bundle")
    assert {"configuration/web.json", "logs/web.log", "metrics/web.txt"} <= set(report["files"])
    with tarfile.open(report["file"]) as archive:
        content = b"".join(archive.extractfile(each).read() for each in archive).decode()
    assert key.read_text().strip() not in content
    assert up["web_login"].rpartition("/")[2] not in content
    assert '"event": "stopped"' in (tmp_path / ".mailraft/logs/web.log").read_text()
    assert "cannot load the login page" in invoke("doctor --only web", status=1).stdout


async def _wait_for_report(
    cluster: LocalCluster, condition: Callable[[StatusReport], object]
) -> StatusReport:
    first, *others = map(cluster.address_of, cluster.nodes)
    cache = StatusReportCache(
        partial(fetch_cluster_status, first, cluster.credentials("web"), others)
    )
    async with asyncio.timeout(DEADLINE_S):
        while not condition(report := await cache.read()):  # noqa: ASYNC110  # It polls.
            await asyncio.sleep(0.2)
    return report


async def _start_second_process(cluster: LocalCluster, child: ChildProcess) -> str:
    """Start a process with the same settings and public URL, and return its own URL."""
    [port] = ports.choose(1)
    child.settings = {
        "listen_address": f"127.0.0.1:{port}",
        "metrics_address": "127.0.0.1:0",
        "public_url": cluster.web_url,
    }
    child.start()
    async with asyncio.timeout(DEADLINE_S):
        while not ports.accepts(port):
            child.check_running()
            await asyncio.sleep(0.1)
    return f"http://127.0.0.1:{port}"


async def test_sessions_survive_the_loss_of_a_web_process_and_a_node(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """No request fails after the process that made the sessions and their leader are killed.

    The status shows the backup, the dead node, and finally the loss of the majority.
    """
    taken = socket.create_server(("127.0.0.1", 0))  # A port in use must not fail the start.
    request.addfinalizer(taken.close)
    options = LocalOptions(nodes=3, shards=1, web_port=taken.getsockname()[1])
    second = ChildProcess("web", ("web", f"--config={tmp_path}/web/web.toml"), tmp_path / "log")
    request.addfinalizer(second.kill)
    async with (
        LocalCluster(tmp_path, options) as cluster,
        cluster.client() as client,
        aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as http,
    ):
        second_url = await _start_second_process(cluster, second)
        await cluster.wait_ready()
        await client.create_account("alice")
        await client.set_password("alice", hash_password(PASSWORD))
        host = {"Host": cluster.web_url.removeprefix("http://")}
        user, admin = WebVisitor(http, second_url, host), WebVisitor(http, second_url, host)
        assert (await user.post("/login", name="alice", password=PASSWORD)).status == 303
        await admin.get((await cluster.create_login_link()).removeprefix(cluster.web_url))
        form = {"csrf_token": await user.fetch_csrf_token(), "targets": "home@example.com"}
        await _wait_for_report(cluster, lambda each: each.last_backup_ms == 0)
        connection = f"--server {cluster.router_address} --certs {cluster.certs_folder}"
        await asyncio.to_thread(invoke, f"backup create --store {tmp_path}/backup {connection}")

        leader = await cluster.leader_of(1)
        second.kill()
        cluster.kill(leader)
        user.url = admin.url = cluster.web_url  # A load balancer turns to the other process.
        saved = await user.send("POST", "/account/forwarding", data=form)
        assert saved.location == "/account/forwarding", saved.text
        assert "home@example.com" in (await user.get(saved.location)).text
        assert (await admin.get("/admin/status")).status == 200

        alarm = f"node-silent/{leader}"
        report = await _wait_for_report(
            cluster, lambda each: each.last_backup_ms and alarm in [a.id for a in each.alarms]
        )
        assert [e.name for e in report.hosts[0].nodes if not e.is_reachable] == [f"n{leader}"]
        cluster.kill(min({1, 2} - {leader}))
        report = await _wait_for_report(
            cluster, lambda each: each.hosts and each.health is OverallHealth.UNAVAILABLE
        )
        assert report.alarms[0].runbook.page == "docs/runbooks/quorum-lost.md"
