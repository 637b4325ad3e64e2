"""A busy node indexes new mail in runs, and a node can index accounts on demand."""

from __future__ import annotations

import pytest

from indexed_node import ACCOUNT, UNDELETE_WINDOW_MS, make_message, run_indexed_node
from mailraft.node.search_index import indexer, manager, runs
from mailraft.v1 import cluster_pb2
from three_nodes import SHARD

APPLE = make_message("apple")


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Yield a node with one indexed message, which uses runs while any account changes."""
    monkeypatch.setattr(manager, "COLLECT_S", 3_600)
    monkeypatch.setattr(runs, "ACTIVE_ACCOUNTS_MIN", 1)
    monkeypatch.setattr(runs, "RUN_MESSAGES", 4)
    async with run_indexed_node(tmp_path / "node") as node:
        await node.append([make_message("secret")])
        await node.index.fill()
        yield node


async def drain_queue(node):
    """Do the work of the background task, and return the number of messages that it indexed."""
    total = 0
    while (added := await node.index._run_update(indexer.UPDATE_MESSAGES_MAX)) is not None:
        total += added
    return total


async def end_interval(node):
    """Let the timer expire if it is running, and return the number of messages indexed then."""
    node.index._queue_changed()
    return await drain_queue(node)


async def deliver(node, message=APPLE):
    """Add a message in an interval of its own, and return the number of messages indexed."""
    await node.append([message])
    return await end_interval(node)


async def read_state(node):
    """Return the state of the node's only index."""
    [status] = await node.index.read_status()
    return status.state


async def test_single_deliveries_share_an_update(node, monkeypatch):
    """A run ends at its number of messages or at its size, which includes its first message."""
    assert [await deliver(node) for _ in range(8)] == [0, 0, 0, 4] * 2
    monkeypatch.setattr(runs, "RUN_BYTES", 2 * len(APPLE))
    assert [await deliver(node) for _ in range(2)] == [0, 2]
    assert await deliver(node, APPLE * 2) == 1


async def test_an_open_run_is_pending_until_the_load_ends(node):
    """A script that waits for a complete index is neither misled nor kept waiting."""
    await deliver(node)
    assert node.read_metric("pending_accounts") == node.read_metric("open_runs") == 1
    assert await read_state(node) == "building"
    assert await end_interval(node) == 1
    assert await read_state(node) == "ready"
    assert node.index._collect_timer is None
    await deliver(node)
    await node.append([APPLE])
    assert await node.index.fill() == 2


async def test_reads_close_a_run(node):
    """A search finds the waiting mail. It closes the run, as a page without summaries does."""
    await deliver(node)
    assert len(await node.find("apple")) == 1
    assert await drain_queue(node) == 1
    await deliver(node)
    for missing, indexed in ((1, 0), (manager.MISSING_SUMMARIES_MIN, 1)):
        await node.index.read_summaries(SHARD, ACCOUNT, [(3, bytes(32))] * missing)
        assert await drain_queue(node) == indexed


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize("removal", ["purge", "deletion", "recreation"])
async def test_deleted_text_does_not_wait(node, has_run, removal):
    """Text leaves after one interval, even if new mail restores the number of messages."""
    ids = list(await node.find("secret"))
    if has_run:
        assert await deliver(node) == 0
    if removal == "purge":
        await node.mail.expunge_messages(ACCOUNT, ids)
        await node.advance_clock(UNDELETE_WINDOW_MS)
    else:
        await node.mail.delete_account(ACCOUNT, force=True)
    if removal == "recreation":
        await node.create_account()
    if removal != "deletion":
        await node.append([APPLE])
    await end_interval(node)
    assert b"secret" not in node.read_index_text()


async def test_a_run_ends_before_its_mail_becomes_cold(node, monkeypatch):
    """The current value of `cold_after` also limits the runs that are already open."""
    assert await deliver(node) == 0
    await node.append([APPLE])
    monkeypatch.setattr(node.server, "policy", lambda: cluster_pb2.LevelPolicy(cold_after_ms=1))
    assert await end_interval(node) == 2


@pytest.mark.parametrize("limit", ["RUN_AGE_S", "OPEN_RUNS_MAX"])
async def test_the_age_and_the_number_of_runs_are_limited(node, monkeypatch, limit):
    """A run that exceeds a limit is closed although the load continues."""
    assert await deliver(node) == 0
    monkeypatch.setattr(runs, limit, 0)
    assert await deliver(node) == 2


async def test_indexing_on_demand(node):
    """An account is indexed from its first search onwards, and a restart does not forget that."""
    await node.index.rebuild()
    await node.stop()
    await node.start(on_demand=True)
    await node.mail.create_account("bob")
    await node.mail.deliver(APPLE, to=[ACCOUNT, "bob"])
    assert await node.index.fill() == 0
    assert await read_state(node) == "on_demand"
    [secret] = await node.find("secret")
    assert await node.index.fill() == 2
    await node.stop()
    await node.start(on_demand=True)
    await node.mail.deliver(APPLE, to=[ACCOUNT, "bob"])
    await node.mail.expunge_messages(ACCOUNT, [secret])
    await node.advance_clock(UNDELETE_WINDOW_MS)
    assert await node.index.fill() == 1
    assert b"secret" not in node.read_index_text()
    assert node.read_metric("pending_accounts") == 0


async def test_an_account_that_is_queued_during_the_planning_opens_no_run(node, monkeypatch):
    """The planned run is outdated, and would keep the account pending after its update."""
    run_work = node.index._run

    async def plan_and_deliver(shard, work):
        planned = await run_work(shard, work)
        monkeypatch.setattr(node.index, "_run", run_work)
        await node.append([APPLE] * runs.RUN_MESSAGES)
        node.index._queue_changed()
        return planned

    monkeypatch.setattr(node.index, "_run", plan_and_deliver)
    assert await deliver(node) == 1 + runs.RUN_MESSAGES
    assert await read_state(node) == "ready"
