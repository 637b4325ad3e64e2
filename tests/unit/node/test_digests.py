"""A replica whose state differs from that of its peers is detected quickly and quarantined."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

import pytest

from background import REPAIR_TASKS, run_tasks, run_tasks_until
from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    Configuration,
    Entry,
    EntryKind,
)
from mailraft.node.engine import keys
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.store import NodeStore
from mailraft.node.engine.writes import MARK_EVERY, MARKS_MAX
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.peers.agreement import compare
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.wire.credentials import Insecure, open_channel
from three_nodes import SHARD, ThreeNodes, break_apply, deliver, wait_until

A, B = bytes(15) + b"a", bytes(15) + b"b"

# ---- compare -------------------------------------------------------------------------------------


def test_replicas_are_compared_at_the_highest_common_index() -> None:
    """Replicas are compared at the highest index for which all of them report a digest."""
    reported = {1: [(32, A), (40, B)], 2: [(32, A), (41, B)], 3: [(32, A), (40, B)]}
    comparison = compare(reported, voters=(1, 2, 3))
    assert comparison is not None
    assert comparison.index == 32
    assert comparison.agreeing == {1, 2, 3}
    assert not comparison.differing


def test_the_majority_digest_overrules_the_leader() -> None:
    """A majority determines the correct state, even if the leader disagrees."""
    comparison = compare({1: [(7, B)], 2: [(7, A)], 3: [(7, A)]}, voters=(1, 2, 3), leader=1)
    assert comparison is not None
    assert comparison.differing == {1}
    assert comparison.is_certain


def test_of_two_replicas_the_one_that_differs_from_the_leader_is_reported() -> None:
    """Without a majority, the replica that differs from the leader is reported as uncertain."""
    comparison = compare({1: [(7, B)], 2: [(7, A)]}, voters=(1, 2, 3), leader=2)
    assert comparison is not None
    assert comparison.differing == {1}
    assert not comparison.is_certain


def test_all_replicas_differ_without_a_majority_or_leader() -> None:
    """Without a majority or the leader, all compared replicas are reported as differing."""
    comparison = compare({1: [(7, B)], 3: [(7, A)]}, voters=(1, 2, 3), leader=2)
    assert comparison is not None
    assert comparison.differing == {1, 3}
    assert not comparison.is_certain


def test_learners_do_not_count_towards_a_majority() -> None:
    """Two learners that agree do not outvote a voter."""
    reported = {1: [(7, A)], 4: [(7, B)], 5: [(7, B)]}
    comparison = compare(reported, voters=(1, 2, 3), leader=1)
    assert comparison is not None
    assert comparison.differing == {4, 5}
    assert not comparison.is_certain


@pytest.mark.parametrize("leader", [0, 1, 4])
@pytest.mark.parametrize("voters", [(1, 2, 3), (1, 2, 4), (3, 4, 5), ()])
def test_equal_replicas_agree_whoever_votes(voters, leader) -> None:
    """An outdated replica may know none of the replicas that it compares as a voter."""
    comparison = compare({4: [(7, A)], 5: [(7, A)]}, voters=voters, leader=leader)
    assert comparison is not None
    assert comparison.agreeing == {4, 5}
    assert not comparison.differing
    assert comparison.is_certain == (voters == (3, 4, 5))


def test_nothing_to_compare() -> None:
    """If no two replicas report the same index, there is no result and no false alarm."""
    assert compare({1: [(7, A)], 2: [(8, B)]}, voters=(1, 2)) is None
    assert compare({}, voters=(1, 2)) is None


# ---- three nodes ---------------------------------------------------------------------------------


def differing(nodes: ThreeNodes, number: int) -> set[int]:
    """Return the nodes whose replicas node `number` knows to differ."""
    return {replica >> 32 for replica in nodes.running[number].digest_exchange.differing(SHARD)}


def diverged_metric(nodes: ThreeNodes, number: int) -> float | None:
    """Return a node's value of the metric that counts diverged replicas."""
    return nodes.registries[number].get_sample_value(
        "mailraft_shard_diverged_replicas", {"shard": str(SHARD)}
    )


async def status(nodes: ThreeNodes, number: int, owner: int) -> cluster_pb2.ReplicaStatus:
    """Return the status of the replica on node `whose`, as node `number` reports it over gRPC."""
    async with open_channel(nodes.map.nodes[number - 1].address, Insecure()) as channel:
        stub = cluster_pb2_grpc.ClusterServiceStub(channel)
        reply = await stub.GetShard(cluster_pb2.GetShardRequest(shard=SHARD), timeout=10)
        return next(each for each in reply.shard.replicas if each.replica_id >> 32 == owner)


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_equal_replicas_are_compared_under_writes(nodes: ThreeNodes) -> None:
    """During deliveries, every node compares at increasing indexes and finds no difference."""

    def compared(number: int) -> float:
        value = nodes.registries[number].get_sample_value(
            "mailraft_shard_compared_index", {"shard": str(SHARD)}
        )
        return value or 0.0

    async with nodes.client() as mail:
        await mail.create_account("alice")
        await run_tasks_until(lambda: all(compared(number) > 0 for number in (1, 2, 3)), "digests")
        before = compared(1)
        await deliver(mail, 3 * MARK_EVERY)
        await run_tasks_until(
            lambda: all(compared(n) >= before + MARK_EVERY for n in (1, 2, 3)), "digests"
        )
    await nodes.settle()  # A follower may not have applied its last batch yet.
    assert [diverged_metric(nodes, number) for number in (1, 2, 3)] == [0, 0, 0]
    reported = await status(nodes, 1, 1)
    assert reported.digest == nodes.applied(1)[2]
    assert [each.applied_index for each in reported.earlier] == [
        MARK_EVERY * number for number in (1, 2, 3)
    ]


@pytest.mark.slow
@pytest.mark.timeout(90)
@pytest.mark.parametrize("owner", ["leader", "follower"])
async def test_a_wrong_byte_is_found_within_two_rounds(
    nodes: ThreeNodes, owner: str, caplog: pytest.LogCaptureFixture
) -> None:
    """All nodes report a replica that applied an entry differently, and it is quarantined.

    The quarantine survives a restart, and the other replicas keep serving.
    """
    async with nodes.client() as mail:
        await mail.create_account("alice")
        await nodes.settle()
        leader = nodes.leader
        broken = leader if owner == "leader" else next(n for n in (1, 2, 3) if n != leader)
        break_apply(nodes, broken)
        with caplog.at_level(logging.ERROR):
            await deliver(mail, 1)
            await wait_until(lambda: len({nodes.applied(each)[0] for each in (1, 2, 3)}) == 1)
            await run_tasks("digests", "digests")
        assert all(differing(nodes, number) == {broken} for number in (1, 2, 3))
        replica = next(iter(nodes.running[broken].replicas()))
        errors = [each for each in caplog.records if each.levelno == logging.ERROR]
        named = f"replica {replica.replica:#x} (node {broken}) of shard {SHARD} differs from that"
        reported = [each.getMessage() for each in errors if named in each.getMessage()]
        assert len(reported) == 3
        assert any("peers at applied index" in each for each in reported)
        assert [diverged_metric(nodes, number) for number in (1, 2, 3)] == [1, 1, 1]
        await run_tasks_until(lambda: nodes.leader not in {0, broken}, "stopped replicas")
        assert replica.stopped
        assert not replica.leadership.leading
        for number in (1, 2, 3):
            seen = await status(nodes, number, broken)
            assert seen.state == cluster_pb2.REPLICA_STATE_CORRUPT
        await deliver(mail, 1)  # The other replicas keep serving.
        await nodes.stop(broken)
        await nodes.start(broken)
        assert next(iter(nodes.running[broken].replicas())).stopped


@pytest.mark.slow
@pytest.mark.timeout(90)
@pytest.mark.parametrize("owner", ["leader", "follower"])
async def test_a_diverged_replica_is_rebuilt(nodes: ThreeNodes, owner: str) -> None:
    """A diverged replica is quarantined, rebuilt from its peers and then votes again.

    Its old data is kept until the rebuild is complete, and is then deleted.
    """
    async with nodes.client() as mail:
        await mail.create_account("alice")
        await nodes.settle()
        leader = nodes.leader
        broken = leader if owner == "leader" else next(n for n in (1, 2, 3) if n != leader)
        wrong = next(iter(nodes.running[broken].replicas()))
        break_apply(nodes, broken)
        await deliver(mail, 1)
        await run_tasks_until(
            lambda: quarantine.read_reason(nodes.data_dir(broken)) is not None, *REPAIR_TASKS
        )
        assert wrong.stopped
        await deliver(mail, 3)
        await run_tasks_until(
            lambda: quarantine.read_reason(nodes.data_dir(broken)) is None, *REPAIR_TASKS
        )
        again = next(iter(nodes.running[broken].replicas()))
        assert again is not wrong
        assert not again.stopped
        await nodes.settle()
        await run_tasks_until(
            lambda: not any(differing(nodes, number) for number in (1, 2, 3)), "digests"
        )
        other = next(number for number in (1, 2, 3) if number not in {leader, broken})
        await nodes.stop(other)
        await deliver(mail, 1)  # This write needs the rebuilt replica for its quorum.
        assert not (nodes.data_dir(broken) / quarantine.QUARANTINE_DIRECTORY).exists()


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_a_flipped_byte_in_a_stopped_node_is_found(nodes: ThreeNodes) -> None:
    """A state row that was modified on disk is detected after the first entry that reads it."""
    async with nodes.client() as mail:
        await mail.create_account("alice")
        await deliver(mail, 3)
        await nodes.settle()
        broken = next(number for number in (1, 2, 3) if number != nodes.leader)
        await nodes.stop(broken)
        store = NodeStore.open(nodes.data_dir(broken), cluster_id=nodes.map.cluster_id, node=broken)
        key = keys.account_record(account_key_prefix("alice"))
        record = record_pb2.AccountRecord.FromString(store.view(SHARD).get(key) or b"")
        record.used_bytes ^= 1
        batch = store._backend.batch()
        row = store._state(SHARD).state_prefix + key
        batch.put(keys.STATE, row, record.SerializeToString())
        store._backend.write(batch)
        store.close()
        await nodes.start(broken)
    async with nodes.client() as mail:
        await deliver(mail, 1)
        others = {1, 2, 3} - {broken}
        await run_tasks_until(
            lambda: all(differing(nodes, number) == {broken} for number in others), "digests"
        )
        await run_tasks_until(
            lambda: next(iter(nodes.running[broken].replicas())).stopped, "digests"
        )


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_with_two_replicas_neither_is_quarantined(nodes: ThreeNodes) -> None:
    """Two differing replicas are reported but keep serving, because the shard needs both."""
    async with nodes.client() as mail:
        await mail.create_account("alice")
        await nodes.settle()
        broken, gone = [number for number in (1, 2, 3) if number != nodes.leader]
        await nodes.stop(gone)
        break_apply(nodes, broken)
    async with nodes.client() as mail:
        await deliver(mail, 1)
        await run_tasks_until(
            lambda: all(len(differing(nodes, number)) == 1 for number in nodes.running), "digests"
        )
        await run_tasks(*REPAIR_TASKS)
        assert not any(next(iter(node.replicas())).stopped for node in nodes.running.values())
        await deliver(mail, 1)


# ---- the engine ----------------------------------------------------------------------------------


async def test_a_bounded_number_of_digests_is_kept(tmp_path: Path) -> None:
    """The store keeps a limited number of digest checkpoints; only the latest digest is durable."""
    only = ThreeNodes(tmp_path)

    def open_store() -> NodeStore:
        return NodeStore.open(only.data_dir(1), cluster_id=only.map.cluster_id, node=1)

    store = open_store()
    store.create_group(SHARD, 1 << 32, Configuration(1, (1 << 32,)))
    last = MARK_EVERY * (MARKS_MAX + 3) + 1
    entries = tuple(Entry(index, 1, EntryKind.NOOP) for index in range(2, last + 1))
    writes: Sequence[ApplyWrite] = [ApplyWrite(SHARD, each.index, 1, ()) for each in entries]
    store.write([AppendEntries(SHARD, entries), *writes])
    reported = store.digests(SHARD)
    assert [each.index for each in reported[:-1]] == [
        MARK_EVERY * number for number in range(4, MARKS_MAX + 4)
    ]
    assert (reported[-1].index, reported[-1].term, reported[-1].digest) == store.applied(SHARD)
    store.close()
    store = open_store()
    assert store.digests(SHARD) == reported[-1:]
    store.close()
