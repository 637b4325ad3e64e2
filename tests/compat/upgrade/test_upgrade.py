"""Tests of a cluster under load that mixes nodes of the last release and of this tree."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path

import pytest
from tests.compat.upgrade.release import InstalledRelease, install_release
from tests.compat.upgrade.versions import (
    PREVIOUS_FEATURE_LEVEL,
    TREE_PYTHON,
    VersionedChild,
    VersionedCluster,
    move_leaders_to,
    undrain_all,
    wait_until,
)
from tests.system.faults import armed
from tests.system.faults.history import History
from tests.system.faults.load import Load
from tests.system.faults.rows import verify_run
from tests.system.faults.test_growing_and_shrinking import p99_ms

import commands
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient, DeleteDocument, MailboxRole, PutDocument, UpdateDocument
from mailraft.cluster.local.cluster import LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.v1.mailbox_pb2 import Retention
from mailraft.wire import errors, feature_levels
from mailraft.wire.credentials import open_channel
from peer_ports import wait_until_framed
from plain_caller import connect

# The timeout excludes fixtures, because installing the last release has its own deadline.
pytestmark = [pytest.mark.timeout(420, func_only=True), pytest.mark.slow]

OPTIONS = LocalOptions(shards=4)
OPERATIONS = 150  # operations to acknowledge in each state of the cluster
REJECTION_DEADLINE_S = 20.0
COMPLETE_DEADLINE_S = 20.0
DIGEST_COMPARISON_S = 4.5  # replicas compare their state digests every two seconds


@pytest.fixture
async def cluster(tmp_path: Path, before: InstalledRelease) -> AsyncIterator[VersionedCluster]:
    """Start three nodes and a router of the last release, and wait until they are ready."""
    async with VersionedCluster(tmp_path / "cluster", OPTIONS, before.python) as running:
        await running.wait_ready()
        yield running


@pytest.fixture
async def operator(cluster: VersionedCluster) -> AsyncIterator[AdminClient]:
    """Connect the operator client that performs the upgrade."""
    async with AdminClient(
        cluster.router_address, cluster.credentials(), deadline_s=30.0
    ) as connected:
        yield connected


def list_failures(history: History) -> list[str]:
    """Return a description of every operation for which a client received an error."""
    return [f"{each.kind.value}: {each.error}" for each in history.operations if each.error]


async def restart_nodes(
    cluster: VersionedCluster, load: Load, nodes: Iterable[int], python: Path
) -> float:
    """Restart the nodes one by one with the given interpreter while the load runs.

    Return the longest time, in seconds, that a restart took until the cluster was ready.
    """
    longest_s = 0.0
    for node in nodes:
        with load.history.fault():
            start_s = time.monotonic()
            await cluster.restart_with(node, python)
            longest_s = max(longest_s, time.monotonic() - start_s)
            await load.wait_for_more(OPERATIONS // 2)
    return longest_s


async def assert_replicas_healthy(operator: AdminClient) -> None:
    """Assert that every shard is fully replicated and no replica has stopped or diverged."""

    async def is_fully_replicated() -> bool:
        alarms = {each.id for each in (await operator.status()).alarms}
        return not alarms & {"no-leader", "under-replicated"}

    await wait_until(is_fully_replicated, COMPLETE_DEADLINE_S)
    await asyncio.sleep(DIGEST_COMPARISON_S)
    status = await operator.status()
    replica_alarms = [each for each in status.alarms if each.id.startswith("replica-")]
    assert not replica_alarms, replica_alarms


async def test_rolling_upgrade_and_rollback(
    cluster: VersionedCluster, operator: AdminClient, before: InstalledRelease
) -> None:
    """Under load, a rolling upgrade, a rollback and a second, finalized upgrade fail no call, lose
    no write and cause no stale read.
    """
    async with Load(cluster, seed=11, pinned=False) as load:
        start_s = time.monotonic()
        await load.wait_for_more(OPERATIONS * 4)
        upgrade_s = time.monotonic()
        downtime_s = await restart_nodes(cluster, load, (*cluster.nodes, 0), TREE_PYTHON)
        before_ms = p99_ms(load.history, start_s, upgrade_s)
        during_ms = p99_ms(load.history, upgrade_s, time.monotonic())
        await wait_until_framed(cluster)
        assert (await operator.status()).feature_level == PREVIOUS_FEATURE_LEVEL
        await assert_replicas_healthy(operator)
        assert before.version not in {each.node.version for each in (await operator.status()).nodes}
        await restart_nodes(cluster, load, (0, *cluster.nodes[::-1]), before.python)
        await assert_replicas_healthy(operator)
        await restart_nodes(cluster, load, (*cluster.nodes, 0), TREE_PYTHON)
        with load.history.fault():
            assert await operator.finalize() == feature_levels.LEVEL
            await load.wait_for_more(OPERATIONS)
        assert (await operator.status()).feature_level == feature_levels.LEVEL
        remark = (
            f"p99 before {before_ms:.0f} ms, during {during_ms:.0f} ms, ready in {downtime_s:.1f} s"
        )
        await verify_run(
            f"rolling upgrade from {before.version}, rollback, upgrade", cluster, load, remark
        )
        assert list_failures(load.history) == []
        await assert_replicas_healthy(operator)


async def test_mixed_cluster_works_with_leaders_of_either_version(
    cluster: VersionedCluster, operator: AdminClient, before: InstalledRelease
) -> None:
    """A mixed cluster fails no call, loses no write and serves no stale read.

    First one node and then two run this version. In each state the new nodes lead all groups, and
    then the old nodes do. The upgrade cannot be finalized at any point.
    """
    async with Load(cluster, seed=12, pinned=False) as load:
        for node in cluster.nodes[:2]:
            await restart_nodes(cluster, load, [node], TREE_PYTHON)
            for python in (TREE_PYTHON, before.python):
                with load.history.fault():
                    await move_leaders_to(cluster, operator, cluster.list_nodes_running(python))
                    await load.wait_for_more(OPERATIONS)
                    await assert_finalize_rejected(cluster, operator, python, before)
            await undrain_all(cluster, operator)
            await assert_replicas_healthy(operator)
        await verify_run(
            f"{before.version} and this tree, leaders of either version", cluster, load
        )
        assert list_failures(load.history) == []


async def test_both_versions_store_documents_alike(
    cluster: VersionedCluster, operator: AdminClient
) -> None:
    """This version applies changes of documents in the native core, and 1.0.0 in Python."""
    await cluster.restart_with(cluster.nodes[0], TREE_PYTHON)
    names = [f"app/jobs/{number}" for number in range(3)]
    later_ms = int(time.time() * 1000) + 3_600_000
    puts = [PutDocument(each, b"job", expire_time_ms=later_ms, due_time_ms=1) for each in names]
    changes = [UpdateDocument(names[0], due_time_ms=later_ms), DeleteDocument(names[1])]
    async with cluster.client(deadline_s=30) as mail:
        for account in (f"user{number}" for number in range(8)):
            await mail.create_account(account)
            await mail.write_documents(account, puts)
            await mail.write_documents(account, changes)
            assert (await mail.get_documents(account, names)).keys() == {names[0], names[2]}
    await assert_replicas_healthy(operator)


async def test_plain_callers_during_and_after_an_upgrade(
    cluster: VersionedCluster, operator: AdminClient
) -> None:
    """A new router stores large mail on old nodes. New nodes serve current data by default, and
    forward calls once the upgrade is finalized.
    """
    credentials, large = cluster.credentials("client"), b"Subject: large\r\n\r\n" + bytes(5 << 20)
    async with Load(cluster, seed=13, pinned=False) as load:
        await restart_nodes(cluster, load, [0], TREE_PYTHON)
        async with connect(cluster.router_address, credentials) as router:
            await router.create("plain")
            (stored,) = await router.deliver(large, "plain")
            assert not stored.code
            await restart_nodes(cluster, load, cluster.nodes, TREE_PYTHON)
            for address in map(cluster.address_of, cluster.nodes):
                async with connect(address, credentials) as node:
                    (result,) = await router.deliver(b"text", "plain")
                    assert (await node.list_inbox("plain")).state == result.state
                    assert await node.download("plain", stored.message_id) == large
        await operator.finalize()
        while any(
            each.feature_level < feature_levels.FORWARDING
            for each in (await cluster.maps(cluster.nodes)).values()
        ):
            await load.wait_for_more(OPERATIONS)
    for address in map(cluster.address_of, cluster.nodes):
        async with connect(address, credentials) as node:
            (result,) = await node.deliver(large, "plain")
            assert (await node.list_inbox("plain")).state == result.state


async def test_names_are_found_during_and_after_an_upgrade(
    cluster: VersionedCluster, operator: AdminClient
) -> None:
    """Names of the last release match in any letter case, also through a router of that release."""
    names = [f"User{number}" for number in range(8)]

    async def check() -> None:
        for direct in (True, False):
            async with AsyncClient(
                cluster.router_address, certs=cluster.certs_folder, direct=direct, deadline_s=30
            ) as mail:
                find = AddressResolver(mail).find_login_account
                found = await asyncio.gather(*(find(f"{each.lower()}@a.example") for each in names))
                assert found == names

    async def has_pointers() -> bool:
        async with cluster.client() as mail:
            with suppress(errors.FeatureNotEnabledError):
                return all([(await mail.look_up_name(each.lower())).complete for each in names])
        return False

    async with cluster.client(deadline_s=30) as client:
        for name in names:
            await client.create_account(name)
    for node in cluster.nodes:
        await check()
        await cluster.restart_with(node, TREE_PYTHON)
    await assert_replicas_healthy(operator)
    await operator.finalize()
    await check()
    await wait_until(has_pointers, 3 * COMPLETE_DEADLINE_S)
    await check()


async def assert_finalize_rejected(
    cluster: VersionedCluster, operator: AdminClient, leading: Path, before: InstalledRelease
) -> None:
    """Assert that finalizing does not raise the feature level.

    A leader of this version names the nodes that are too old. A leader of the last release knows no
    higher feature level.
    """
    if leading == TREE_PYTHON:
        old = [f"n{node}" for node in cluster.list_nodes_running(before.python)]
        with pytest.raises(errors.FeatureNotEnabledError) as rejection:
            await operator.finalize()
        named = re.findall(rf"(n\d+) \({re.escape(before.version)}", rejection.value.message)
        assert named == old
    else:
        assert await operator.finalize() == PREVIOUS_FEATURE_LEVEL


async def test_snapshots_transfer_between_versions(
    tmp_path: Path, before: InstalledRelease
) -> None:
    """A node that lost its disk is rebuilt from leaders of the other version, in both directions.

    The logs are kept short, so the node must receive snapshots.
    """
    cluster = VersionedCluster(tmp_path / "cluster", OPTIONS, before.python)
    cluster.entries_max = armed.ENTRIES_MAX
    async with cluster:
        await cluster.wait_ready()
        async with (
            AdminClient(cluster.router_address, cluster.credentials(), deadline_s=30.0) as operator,
            Load(cluster, seed=14) as load,
        ):
            await restart_nodes(cluster, load, cluster.nodes[:1], TREE_PYTHON)
            await load.wait_for_more(OPERATIONS * 4)
            for python in (before.python, TREE_PYTHON):
                leading = cluster.list_nodes_running(python)
                await move_leaders_to(cluster, operator, leading)
                lost = next(node for node in cluster.nodes if node not in leading)
                with load.history.fault():
                    cluster.kill(lost)
                    shutil.rmtree(cluster.data_folder(lost))
                    await load.wait_for_more(OPERATIONS * 2)
                    cluster.start(lost)
                    await cluster.wait_ready()
                    await load.wait_for_more(OPERATIONS)
                    await assert_replicas_healthy(operator)
                assert count_installed_snapshots(cluster.child(lost).log_path)
            await undrain_all(cluster, operator)
            await verify_run(f"snapshots between {before.version} and this tree", cluster, load)


def count_installed_snapshots(log: Path) -> int:
    """Return the number of installed snapshots that a node's log file reports."""
    return log.read_text("utf-8").count(" is live")


async def test_node_cannot_be_downgraded_after_finalize(
    cluster: VersionedCluster, operator: AdminClient, before: InstalledRelease
) -> None:
    """After finalizing, the last release starts on neither the existing nor an empty data
    directory.

    In both cases it reports which version is required, and the node resumes with that version.
    """
    async with Load(cluster, seed=13, pinned=False) as load:
        await restart_nodes(cluster, load, cluster.nodes, TREE_PYTHON)
        assert await operator.finalize() == feature_levels.LEVEL
        last = cluster.nodes[-1]
        child = cluster.child(last)
        await wait_for_feature_level(cluster, last)
        with load.history.fault():
            child.terminate()
            await child.wait_stopped(10.0)
            child.python = before.python
            cluster.start_again(child)
            await wait_for_log_text(
                child.log_path, "start the release that wrote this data directory, or a newer one"
            )
            await wait_until(make_exit_predicate(child), REJECTION_DEADLINE_S)
            assert child.exit_status == 1
            await load.wait_for_more(OPERATIONS)
        data = cluster.data_folder(last)
        data.rename(data.with_name("kept"))
        cluster.start_again(child)
        with load.history.fault():
            await wait_for_log_text(
                child.log_path,
                f"install the version with feature level {feature_levels.LEVEL}",
            )
            await wait_until(make_exit_predicate(child), REJECTION_DEADLINE_S)
            assert child.exit_status == 1
            await load.wait_for_more(OPERATIONS)
        shutil.rmtree(data, ignore_errors=True)
        data.with_name("kept").rename(data)
        await cluster.restart_with(last, TREE_PYTHON)
        await verify_run("no downgrade after finalize", cluster, load, require_minimum=False)
        await assert_replicas_healthy(operator)


async def wait_for_feature_level(cluster: VersionedCluster, node: int) -> None:
    """Wait until a node uses the new feature level and has recorded it in its data directory.

    A node that stops before it learns of the new level still starts with the last release, and is
    then rejected only by its peers.
    """
    async with open_channel(cluster.address_of(node), cluster.credentials()) as channel:
        stub = cluster_pb2_grpc.ClusterServiceStub(channel)

        async def has_new_level() -> bool:
            response = await stub.GetClusterMap(cluster_pb2.GetClusterMapRequest(), timeout=5.0)
            return response.map.feature_level == feature_levels.LEVEL

        await wait_until(has_new_level, REJECTION_DEADLINE_S)


async def wait_for_log_text(path: Path, text: str) -> None:
    """Wait until a log file contains `text`."""

    async def is_logged() -> bool:
        return text in await asyncio.to_thread(path.read_text, "utf-8")

    await wait_until(is_logged, REJECTION_DEADLINE_S)


def make_exit_predicate(child: VersionedChild) -> Callable[[], Awaitable[bool]]:
    """Return an async predicate that is true once the process has exited."""

    async def has_exited() -> bool:
        return not child.running

    return has_exited


async def test_cli_of_last_release_works_with_upgraded_cluster(
    cluster: VersionedCluster, operator: AdminClient, before: InstalledRelease, tmp_path: Path
) -> None:
    """An old client keeps working after finalizing, since applications are upgraded last."""
    for node in (*cluster.nodes, 0):
        await cluster.restart_with(node, TREE_PYTHON)
    await operator.finalize()
    async with cluster.client() as client:
        await client.create_account("alice")
    message = tmp_path / "message.eml"
    message.write_bytes(b"Subject: from before\r\n\r\nhello\r\n")
    directory = cluster.certs_folder
    assert directory is not None
    options = ("--server", cluster.router_address, "--certs", str(directory))
    for command in (
        ("mail", "deliver", "--to", "alice", str(message), *options),
        ("mail", "list", "alice", *options),
        ("cluster", "status", *options),
        ("node", "list", *options),
    ):
        result = await asyncio.to_thread(
            subprocess.run,
            (str(before.python), "-m", "mailraft.cluster.cli", *command),
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )
        assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"


async def test_expiry_waits_for_the_upgrade(tmp_path: Path) -> None:
    """A new leader refuses the setting, and applies roles and retention rules as old nodes do."""
    level = feature_levels.EXPIRY - 1
    old = install_release(feature_levels.get_first_release(level))
    async with (
        VersionedCluster(tmp_path, LocalOptions(shards=1), old.python, level) as cluster,
        AdminClient(cluster.address_of(1), cluster.credentials(), deadline_s=30.0) as operator,
        cluster.client(deadline_s=30) as client,
    ):
        await cluster.wait_ready()
        await cluster.restart_with(1, TREE_PYTHON)
        await move_leaders_to(cluster, operator, [1])
        options = ("--server", cluster.address_of(1), "--certs", str(cluster.certs_folder))
        refusal = await commands.run(
            "settings", "set", "trash_expunge_after=1h", *options, expect=1
        )
        assert f"feature level {feature_levels.EXPIRY}" in refusal
        await client.create_account("anna")
        trash = await client.create_mailbox("anna", "Bin")
        await client.append("anna", [b"Subject: old\r\n\r\n"], trash.id)
        await client.disable_account("anna")
        rule = Retention(expunge_after_ms=1)
        await client.update_mailbox("anna", trash.id, role=MailboxRole.TRASH, retention=rule)

        async def is_empty() -> bool:
            return not (await client.get_mailbox("anna", trash.id)).total_messages

        await wait_until(is_empty, COMPLETE_DEADLINE_S)
        await assert_replicas_healthy(operator)
