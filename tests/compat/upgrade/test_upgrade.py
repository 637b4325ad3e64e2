"""Tests of a cluster under load that mixes nodes of the last release and of this tree."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from pathlib import Path

import pytest
from tests.compat.upgrade.release import Installed
from tests.compat.upgrade.versions import (
    BEFORE,
    TREE,
    VersionedChild,
    VersionedCluster,
    lead_from,
    lead_from_all,
    until,
)
from tests.system.faults import armed
from tests.system.faults.history import History
from tests.system.faults.load import Load
from tests.system.faults.rows import judge
from tests.system.faults.test_growing_and_shrinking import p99_ms

from mailraft.cluster.ops.local.cluster import LocalOptions
from mailraft.cluster.ops.operator import Operator
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.wire import errors, feature_levels
from mailraft.wire.credentials import open_channel

# The timeout excludes fixtures, because installing the last release has its own deadline.
pytestmark = [pytest.mark.timeout(420, func_only=True), pytest.mark.slow]

OPTIONS = LocalOptions(shards=4)
OPERATIONS = 150  # operations to acknowledge in each state of the cluster
REFUSED_DEADLINE_S = 20.0
COMPLETE_DEADLINE_S = 20.0
COMPARED_S = 4.5  # replicas compare their state digests every two seconds


@pytest.fixture
async def cluster(tmp_path: Path, before: Installed) -> AsyncIterator[VersionedCluster]:
    """Start three nodes and a router of the last release, and wait until they are ready."""
    async with VersionedCluster(tmp_path / "cluster", OPTIONS, before.python) as running:
        await running.wait_ready()
        yield running


@pytest.fixture
async def operator(cluster: VersionedCluster) -> AsyncIterator[Operator]:
    """Connect the operator client that performs the upgrade."""
    async with Operator(
        cluster.router_address, cluster.credentials(), deadline_s=30.0
    ) as connected:
        yield connected


def failed(history: History) -> list[str]:
    """Return a description of every operation for which a client received an error."""
    return [f"{each.kind.value}: {each.error}" for each in history.operations if each.error]


async def bring_all(
    cluster: VersionedCluster, load: Load, nodes: Iterable[int], python: Path
) -> float:
    """Restart the nodes one by one with the given interpreter while the load runs.

    Return the longest time, in seconds, that a restart took until the cluster was ready.
    """
    longest_s = 0.0
    for node in nodes:
        with load.history.fault():
            began_s = time.monotonic()
            await cluster.bring(node, python)
            longest_s = max(longest_s, time.monotonic() - began_s)
            await load.more(OPERATIONS // 2)
    return longest_s


async def nothing_differs(operator: Operator) -> None:
    """Assert that every shard is fully replicated and no replica has stopped or diverged."""

    async def complete() -> bool:
        alarms = {each.id for each in (await operator.status()).alarms}
        return not alarms & {"no-leader", "under-replicated"}

    await until(complete, COMPLETE_DEADLINE_S)
    await asyncio.sleep(COMPARED_S)
    alarms = (await operator.status()).alarms
    wrong = [each for each in alarms if each.id.startswith("replica-")]
    assert not wrong, wrong


async def test_rolling_upgrade_and_rollback(
    cluster: VersionedCluster, operator: Operator, before: Installed
) -> None:
    """Under load, a rolling upgrade, a rollback and a second, finalized upgrade fail no call, lose
    no write and cause no stale read.
    """
    async with Load(cluster, seed=11, pinned=False) as load:
        began_s = time.monotonic()
        await load.more(OPERATIONS * 4)
        upgrade_s = time.monotonic()
        away_s = await bring_all(cluster, load, (*cluster.nodes, 0), TREE)
        before_ms = p99_ms(load.history, began_s, upgrade_s)
        during_ms = p99_ms(load.history, upgrade_s, time.monotonic())
        assert (await operator.status()).feature_level == BEFORE
        await nothing_differs(operator)
        assert before.version not in {each.node.version for each in (await operator.status()).nodes}
        await bring_all(cluster, load, (0, *cluster.nodes[::-1]), before.python)
        await nothing_differs(operator)
        await bring_all(cluster, load, (*cluster.nodes, 0), TREE)
        with load.history.fault():
            assert await operator.finalize() == feature_levels.LEVEL
            await load.more(OPERATIONS)
        assert (await operator.status()).feature_level == feature_levels.LEVEL
        remark = (
            f"p99 before {before_ms:.0f} ms, during {during_ms:.0f} ms, ready in {away_s:.1f} s"
        )
        await judge(
            f"rolling upgrade from {before.version}, rollback, upgrade", cluster, load, remark
        )
        assert failed(load.history) == []
        await nothing_differs(operator)


async def test_mixed_cluster_works_with_leaders_of_either_version(
    cluster: VersionedCluster, operator: Operator, before: Installed
) -> None:
    """A mixed cluster fails no call, loses no write and serves no stale read.

    First one node and then two run this version. In each state the new nodes lead all groups, and
    then the old nodes do. The upgrade cannot be finalized at any point.
    """
    async with Load(cluster, seed=12, pinned=False) as load:
        for node in cluster.nodes[:2]:
            await bring_all(cluster, load, [node], TREE)
            for python in (TREE, before.python):
                with load.history.fault():
                    await lead_from(cluster, operator, cluster.running(python))
                    await load.more(OPERATIONS)
                    await finalize_is_refused(cluster, operator, python, before)
            await lead_from_all(cluster, operator)
            await nothing_differs(operator)
        await judge(f"{before.version} and this tree, leaders of either version", cluster, load)
        assert failed(load.history) == []


async def finalize_is_refused(
    cluster: VersionedCluster, operator: Operator, leading: Path, before: Installed
) -> None:
    """Assert that finalizing does not raise the feature level.

    A leader of this version names the nodes that are too old. A leader of the last release knows no
    higher feature level.
    """
    if leading == TREE:
        old = [f"n{node}" for node in cluster.running(before.python)]
        with pytest.raises(errors.FeatureNotEnabledError) as refused:
            await operator.finalize()
        named = re.findall(rf"(n\d+) \({re.escape(before.version)}", refused.value.message)
        assert named == old
    else:
        assert await operator.finalize() == BEFORE


async def test_snapshots_transfer_between_versions(tmp_path: Path, before: Installed) -> None:
    """A node that lost its disk is rebuilt from leaders of the other version, in both directions.

    The logs are kept short, so the node must receive snapshots.
    """
    cluster = VersionedCluster(tmp_path / "cluster", OPTIONS, before.python)
    cluster.entries_max = armed.ENTRIES_MAX
    async with cluster:
        await cluster.wait_ready()
        async with (
            Operator(cluster.router_address, cluster.credentials(), deadline_s=30.0) as operator,
            Load(cluster, seed=14) as load,
        ):
            await bring_all(cluster, load, cluster.nodes[:1], TREE)
            await load.more(OPERATIONS * 4)
            for python in (before.python, TREE):
                leading = cluster.running(python)
                await lead_from(cluster, operator, leading)
                lost = next(node for node in cluster.nodes if node not in leading)
                with load.history.fault():
                    cluster.kill(lost)
                    shutil.rmtree(cluster.data_folder(lost))
                    await load.more(OPERATIONS * 2)
                    cluster.start(lost)
                    await cluster.wait_ready()
                    await load.more(OPERATIONS)
                    await nothing_differs(operator)
                assert snapshots_taken(cluster.child(lost).log_path)
            await lead_from_all(cluster, operator)
            await judge(f"snapshots between {before.version} and this tree", cluster, load)


def snapshots_taken(log: Path) -> int:
    """Return the number of installed snapshots that a node's log file reports."""
    return log.read_text("utf-8").count(" is live")


async def test_node_cannot_be_downgraded_after_finalize(
    cluster: VersionedCluster, operator: Operator, before: Installed
) -> None:
    """After finalizing, the last release starts on neither the existing nor an empty data
    directory.

    In both cases it reports which version is required, and the node resumes with that version.
    """
    async with Load(cluster, seed=13, pinned=False) as load:
        await bring_all(cluster, load, cluster.nodes, TREE)
        assert await operator.finalize() == feature_levels.LEVEL
        last = cluster.nodes[-1]
        child = cluster.child(last)
        await marked(cluster, last)
        with load.history.fault():
            child.terminate()
            await child.stopped(10.0)
            child.python = before.python
            cluster.start_again(child)
            await logged(child.log_path, "start the release that wrote this folder, or a newer one")
            await until(has_ended(child), REFUSED_DEADLINE_S)
            assert child.exit_status == 1
            await load.more(OPERATIONS)
        data = cluster.data_folder(last)
        data.rename(data.with_name("kept"))
        cluster.start_again(child)
        with load.history.fault():
            await logged(child.log_path, f"install the version with feature level {BEFORE + 1}")
            await until(has_ended(child), REFUSED_DEADLINE_S)
            assert child.exit_status == 1
            await load.more(OPERATIONS)
        shutil.rmtree(data, ignore_errors=True)
        data.with_name("kept").rename(data)
        await cluster.bring(last, TREE)
        await judge("no downgrade after finalize", cluster, load, void_below=False)
        await nothing_differs(operator)


async def marked(cluster: VersionedCluster, node: int) -> None:
    """Wait until a node uses the new feature level and has recorded it in its data directory.

    A node that stops before it learns of the new level still starts with the last release, and is
    then rejected only by its peers.
    """
    async with open_channel(cluster.address_of(node), cluster.credentials()) as channel:
        stub = cluster_pb2_grpc.ClusterServiceStub(channel)

        async def goes_by_it() -> bool:
            told = await stub.GetClusterMap(cluster_pb2.GetClusterMapRequest(), timeout=5.0)
            return told.map.feature_level == feature_levels.LEVEL

        await until(goes_by_it, REFUSED_DEADLINE_S)


async def logged(path: Path, text: str) -> None:
    """Wait until a log file contains `text`."""

    async def there() -> bool:
        return text in await asyncio.to_thread(path.read_text, "utf-8")

    await until(there, REFUSED_DEADLINE_S)


def has_ended(child: VersionedChild) -> Callable[[], Awaitable[bool]]:
    """Return an async predicate that is true once the process has exited."""

    async def ended() -> bool:
        return not child.running

    return ended


async def test_cli_of_last_release_works_with_upgraded_cluster(
    cluster: VersionedCluster, operator: Operator, before: Installed, tmp_path: Path
) -> None:
    """An old client keeps working after finalizing, since applications are upgraded last."""
    for node in (*cluster.nodes, 0):
        await cluster.bring(node, TREE)
    await operator.finalize()
    async with cluster.client() as client:
        await client.create_account("alice")
    message = tmp_path / "message.eml"
    message.write_bytes(b"Subject: from before\r\n\r\nhello\r\n")
    folder = cluster.certs_folder
    assert folder is not None
    options = ("--server", cluster.router_address, "--certs", str(folder))
    for command in (
        ("mail", "deliver", "--to", "alice", str(message), *options),
        ("mail", "list", "alice", *options),
        ("cluster", "status", *options),
        ("node", "list", *options),
    ):
        done = await asyncio.to_thread(
            subprocess.run,
            (str(before.python), "-m", "mailraft.cluster.cli", *command),
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
