"""Tests of the output and exit status of the admin commands on a real TLS cluster."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from mailraft.cluster.local import ports
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.certs import authority

COMMAND = (sys.executable, "-m", "mailraft.cluster.cli")
DEADLINE_S = 60.0
PAGE = (Path(__file__).parents[3] / "docs/reference/json.md").read_text("utf-8")
DOCUMENTED = {
    name: json.loads(text)
    for name, text in re.findall(
        r"^## mailraft ([a-z ]+)$.*?^```json$(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL
    )
}


class Shell:
    """A helper that runs `mailraft` commands against one cluster."""

    def __init__(self, cluster: LocalCluster, server: str = "") -> None:
        server = server or cluster.router_address
        self._server = ("--server", server, "--certs", str(cluster.certs_folder))

    async def run(self, *arguments: str) -> tuple[int | None, str]:
        """Run a command and return its exit status and standard output."""
        process = await asyncio.create_subprocess_exec(
            *COMMAND, *arguments, *self._server, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await asyncio.wait_for(process.communicate(), DEADLINE_S)
        return process.returncode, output.decode()

    async def line(self, *arguments: str) -> str:
        """Run a command that must succeed and return the first line of its output."""
        status, output = await self.run(*arguments)
        assert status == 0, (arguments, output)
        return output.partition("\n")[0]

    async def json(self, *arguments: str) -> Any:
        """Run a command and return its JSON output after checking it against
        docs/reference/json.md.
        """
        _, output = await self.run(*arguments, "-o", "json")
        parsed = json.loads(output)
        command = " ".join(arguments[:2])
        if command in DOCUMENTED:
            compare(DOCUMENTED[command], parsed, command)
        return parsed


def compare(documented: Any, actual: Any, path: str) -> None:
    """Assert that a JSON value has the documented fields and types. Empty lists are skipped."""
    if documented is None or actual is None:
        return
    assert type(actual) is type(documented), path
    if isinstance(actual, dict):
        assert list(actual) == list(documented), path
        for name, value in actual.items():
            compare(documented[name], value, f"{path}.{name}")
    elif isinstance(actual, list) and actual and documented:
        compare(documented[0], actual[0], f"{path}[0]")


@asynccontextmanager
async def node_process(config: Path) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a node process from a configuration file, as an operator would."""
    process = await asyncio.create_subprocess_exec(*COMMAND, "node", "--config", str(config))
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
            await asyncio.wait_for(process.wait(), DEADLINE_S)


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_node_is_added_drained_and_decommissioned(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    """A node is added, the cluster is rebalanced, a node is drained, and the new node is removed.

    The status, job and settings commands report each step correctly.
    """
    shell = Shell(cluster)
    healthy = r"OK epoch=\d+ nodes={0}/{0} shards=4 under_replicated=0 no_leader=0"
    assert re.fullmatch(healthy.format(3), await shell.line("cluster", "status"))
    directory = tmp_path / "n4"
    [port] = ports.choose(1)
    address = f"127.0.0.1:{port}"
    add = ("node", "add", "n4", address)
    assert await shell.line(*add, "--write-config", str(directory)) == f"n4 is node 4 at {address}"
    assert await shell.line(*add) == f"n4 is node 4 at {address}", "the command must be idempotent"
    assert cluster.certs_folder is not None
    authority.ensure(cluster.certs_folder, authority.names_of([4]))
    shutil.copytree(cluster.certs_folder, directory / "certs")
    async with node_process(directory / "node.toml") as process:
        async with asyncio.timeout(DEADLINE_S):
            while (await shell.run("node", "status", "n4"))[0] != 0:  # noqa: ASYNC110  # polling
                await asyncio.sleep(0.5)
        planned = await shell.json("rebalance", "plan")
        assert len(planned["moves"]) == 3
        output = await shell.line("rebalance", "start")
        assert re.fullmatch(r"3 shards moved in \d+\.\d s, skew 1\.33→1\.00", output), output
        output = await shell.line("node", "drain", "n1")
        assert re.fullmatch(r"n1 leaders \d→0 in \d+\.\d s", output), output
        nodes = {each["name"]: each for each in await shell.json("node", "list")}
        assert (nodes["n1"]["state"], nodes["n1"]["leads"]) == ("drained", 0)
        assert [each["replicas"] for each in nodes.values()] == [3, 3, 3, 3]
        assert await shell.line("node", "undrain", "n1") == "n1 active"
        await _check_inspection_commands(shell)
        # The command must finish through another node after the one that it called has exited.
        output = await Shell(cluster, address).line("node", "decommission", "n4")
        assert re.fullmatch(r"n4 replicas 3→0 in \d+\.\d s; the node was removed", output), output
        assert await asyncio.wait_for(process.wait(), DEADLINE_S) == 0
    assert re.fullmatch(healthy.format(3), await shell.line("check", "health"))


async def _check_inspection_commands(shell: Shell) -> None:
    """Assert that the inspection commands print the documented fields with consistent values."""
    for arguments in (
        ("cluster", "status"),
        ("check", "health"),
        ("alarm", "list"),
        ("shard", "list"),
    ):
        await shell.json(*arguments)
    jobs = await shell.json("job", "list")
    assert {each["state"] for each in jobs} == {"succeeded"}
    [rebalance] = [each for each in jobs if each["what"] == "rebalance"]
    assert len((await shell.json("job", "show", rebalance["job"]))["jobs"]) == 3
    shard = (await shell.json("node", "status", "n4"))["shards"][-1]["shard"]
    details = await shell.json("shard", "show", str(shard))
    assert details["state"] == "ok"
    transfer_target = next(
        each for each in details["replicas"] if each["node"] != details["leader"]
    )
    output = await shell.line(
        "shard", "transfer-leader", str(shard), "--to", transfer_target["name"]
    )
    assert re.fullmatch(rf"s{shard} leader n\d→{transfer_target['name']} in \d+\.\d s", output), (
        output
    )
    assert await shell.line("rebalance", "limit", "3") == "concurrent moves 2→3"
    assert (await shell.json("settings", "get"))["concurrent_moves"] == 3


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_status_reports_failed_nodes(cluster: LocalCluster) -> None:
    """The status is DEGRADED with one node down and UNAVAILABLE without a majority.

    Without a majority, the command has to query each node.
    """
    shell = Shell(cluster)
    await shell.line("cluster", "status")
    cluster.kill(3)
    output = await _wait_for_status(shell, "DEGRADED")
    assert [each["alarm"] for each in output["alarms"]][-1] == "node-silent/3"
    assert (await shell.run("alarm", "list"))[0] == 1
    cluster.kill(2)
    output = await _wait_for_status(shell, "UNAVAILABLE")
    assert {each["alarm"] for each in output["alarms"]} >= {"no-leader", "node-silent/2"}
    assert (await shell.run("check", "health"))[0] == 3
    shards = json.loads((await shell.run("top", "--json"))[1])["shards"]
    assert {replica["state"] for each in shards for replica in each["replicas"]} == {"unknown"}


@pytest.mark.slow
async def test_top_shows_the_saturation_of_real_processes(cluster: LocalCluster) -> None:
    """The nodes report it to the controller, and a router in its metrics."""
    shell = Shell(cluster)
    arguments = ("top", "--metrics", f"router={cluster.metrics_address('router')}")
    percents = {}
    async with asyncio.timeout(DEADLINE_S):
        while not percents.keys() >= {"n1", "n2", "n3", "router"}:
            percents = (await shell.json(*arguments))["saturation_percent"]
    assert all(0 <= each <= 100 for each in percents.values())


async def _wait_for_status(shell: Shell, status: str) -> Any:
    """Poll `cluster status` until it reports the given status, and return that output."""
    async with asyncio.timeout(DEADLINE_S):
        while (output := await shell.json("cluster", "status"))["status"] != status:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
    return output
