"""Fault tests in which a leader's disk fails a sync, hangs in a sync or fails a read."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.system.faults.armed import ArmedChild
from tests.system.faults.load import Load, serves
from tests.system.faults.rows import judge

from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.nodes import leaders
from mailraft.node.engine.files import quarantine

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

SHARDS = 2
MOVES_S, ENDS_S, SERVES_S, REPAIRED_S = 60.0, 60.0, 60.0, 120.0
HANGS_S = 12.0


def armed_cluster(folder: Path, monkeypatch: pytest.MonkeyPatch, later: str) -> LocalCluster:
    """Return a cluster whose nodes activate the failpoints in `later` when they are armed."""

    class FailingChild(ArmedChild):
        pass

    FailingChild.later = later
    monkeypatch.setattr("mailraft.cluster.ops.local.cluster.Child", FailingChild)
    return LocalCluster(folder / "cluster", LocalOptions(shards=SHARDS))


@pytest.fixture
async def failing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster whose failpoint specification is the fixture parameter."""
    async with armed_cluster(tmp_path, monkeypatch, request.param) as running:
        await running.wait_ready()
        yield running


async def arm_leader(cluster: LocalCluster) -> ArmedChild:
    """Activate the disk failpoint on the leader of shard 1 and return its process."""
    node = await cluster.leader_of(1)
    child = next(each for each in cluster.children() if each.name == f"n{node}")
    assert isinstance(child, ArmedChild)
    child.arm()
    return child


async def moves(cluster: LocalCluster, child: ArmedChild) -> float:
    """Wait until the other nodes report that they lead every shard, and return the elapsed
    seconds.
    """
    began_s, node = time.monotonic(), int(child.name[1:])
    others = [each for each in cluster.nodes if each != node]
    while True:
        hints = leaders(await cluster.maps(others))
        if len(hints) == SHARDS and node not in {each.node_id for each in hints.values()}:
            return time.monotonic() - began_s
        assert time.monotonic() - began_s < MOVES_S, f"{child.name} leads with a failing disk"
        await asyncio.sleep(0.05)


async def ends(child: ArmedChild) -> None:
    """Wait until the process exits, and assert that its status indicates a failure."""
    began_s = time.monotonic()
    while child.running:
        assert time.monotonic() - began_s < ENDS_S, f"{child.name} keeps running after an I/O error"
        await asyncio.sleep(0.05)
    assert child.exit_status == ExitCode.FAILED


@pytest.mark.parametrize("failing", ["disk.sync=error"], indirect=True)
async def test_a_sync_that_fails(failing: LocalCluster) -> None:
    """A node exits after a failed sync, because no later sync proves durability (fsyncgate).

    Other nodes take over, the node restarts with its data, and no acknowledged write is lost.
    """
    async with Load(failing, seed=81) as load:
        await load.more(300)
        with load.history.fault():
            child = await arm_leader(failing)
            moved_s = await moves(failing, child)
            await ends(child)
            await load.more(400)
            failing.start_again(child)
            await serves(failing, int(child.name[1:]), SERVES_S)
        assert "Input/output error" in child.log_path.read_text("utf-8")
        assert quarantine.kept(failing.data_folder(int(child.name[1:]))) is None
        await load.more(300)
        await judge(
            "sync fails on a leader", failing, load, f"leadership moved after {moved_s:.1f} s"
        )


@pytest.mark.parametrize("failing", [f"disk.sync=sleep:{HANGS_S}@1"], indirect=True)
async def test_a_sync_that_hangs(failing: LocalCluster) -> None:
    """Other nodes take over while a leader's sync hangs, and the node serves again afterwards."""
    async with Load(failing, seed=82) as load:
        await load.more(300)
        with load.history.fault():
            child = await arm_leader(failing)
            hung_s = time.monotonic()
            moved_s = await moves(failing, child)
            resumed_s = hung_s + HANGS_S
            assert time.monotonic() < resumed_s, "leadership moved only after the sync returned"
            await load.more(400)
            while time.monotonic() < resumed_s - 1.0:
                leaders = await failing.leaders()
                assert int(child.name[1:]) not in leaders.values(), (
                    "the node leads while its disk hangs"
                )
                await asyncio.sleep(0.1)
            assert child.running
            await serves(failing, int(child.name[1:]), HANGS_S + SERVES_S)
        await load.more(300)
        await judge(
            "sync hangs on a leader", failing, load, f"leadership moved after {moved_s:.1f} s"
        )


@pytest.mark.parametrize("failing", ["disk.read=error@1"], indirect=True)
async def test_a_read_that_fails(failing: LocalCluster) -> None:
    """A read error counts as corruption, so the node exits and is rebuilt from its peers."""
    async with Load(failing, seed=83) as load:
        await load.more(300)
        with load.history.fault():
            child = await arm_leader(failing)
            began_s = time.monotonic()
            moved_s = await moves(failing, child)
            await ends(child)
            await load.more(400)
            failing.start_again(child)
            folder = failing.data_folder(int(child.name[1:]))
            while quarantine.marked(folder) is not None or quarantine.kept(folder) is not None:
                assert time.monotonic() - began_s < REPAIRED_S, child.log_tail()
                await asyncio.sleep(0.1)
            repaired_s = time.monotonic() - began_s
        await load.more(300)
        remark = f"leadership moved after {moved_s:.1f} s, repaired after {repaired_s:.1f} s"
        await judge("read fails on a leader", failing, load, remark)
