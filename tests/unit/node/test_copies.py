"""A shard that lost its majority recovers from its most advanced copy, wherever that is stored.

No copy is deleted until an operator requests it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry

from backed_up_shard import CLUSTER, GROUP, BackedUpShard
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.cluster.ops import recovery as planning
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    Configuration,
    Entry,
    GroupId,
    replica_id,
)
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.common.throttle import BackgroundBudget
from mailraft.node.consensus.forcing import FORCED_VERSION, successor_id
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine import keys
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.files.kept_store import KeptStore
from mailraft.node.engine.store import COPY_DIRECTORY, NodeStore
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.recovery import service as recovery
from mailraft.node.recovery.removal import RemovalPolicy
from mailraft.node.recovery.service import RecoveryService
from mailraft.node.repair.copies import KeptCopies
from mailraft.node.repair.quarantine_release import COMPLETE_CHECKS
from mailraft.node.repair.repairs import RepairManager
from mailraft.node.repair.replayed_replica import ReplayedReplica
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from three_nodes import wait_until

MESSAGES, REBUILT = 20, 5
VOTERS = tuple(replica_id(node, 1) for node in (1, 2, 3))
THREE = Configuration(1, VOTERS)


class FakeView:
    """A fake cluster view with one shard of three voters."""

    cluster_id, node, epoch, feature_level = CLUSTER, 1, 5, 2

    def groups(self) -> list[tuple[GroupId, Configuration]]:
        return [(GROUP, THREE)]

    def peers(self) -> list[Any]:
        return []

    def configuration_version(self, _: GroupId) -> int:
        return THREE.version

    def members(self, _: GroupId) -> Configuration:
        return THREE

    def is_new(self, _: int) -> bool:
        return False

    def is_saved_map_intact(self) -> bool:
        return True

    needs_saving = False

    def rewrite_saved_map(self) -> None:
        """Do nothing, because this view has no file."""

    def save_adopted(self) -> None:
        """Do nothing, because this view has no file."""

    def mark_adopted(self) -> None:
        """Do nothing, because this cluster map never changes."""

    def list_children(self, _group: int) -> dict[int, int]:
        return {}

    def get_pending_attempt(self, _group: int) -> int:
        return 0

    def is_split_off(self, _group: int) -> bool:
        return False


class NoPeers:
    """A fake digest exchange and repair client for a node whose peers are all gone."""

    async def run_round(self) -> None:
        """Do nothing, because no peer responds."""

    def list_serving_peers(self, _: GroupId) -> frozenset[int]:
        return frozenset()

    def is_served(self, _: GroupId) -> bool:
        return False

    def are_bodies_missing(self, _: GroupId) -> bool:
        return False

    def list_nodes(self) -> list[int]:
        return []

    async def read_bodies(self, *_arguments: object) -> None:
        """Return no response."""

    async def request_rebuild(self, _node: int, _groups: list[GroupId]) -> None:
        """Return no response."""


class RecoveryNode:
    """The components of a node that deal with copies, on one data directory."""

    def __init__(self, directory: Path, view: Any = None, peers: Any = None) -> None:
        self.directory = directory
        self.view = view = view or FakeView()
        self.peers = peers = peers or NoPeers()
        self.aborts: list[Exception] = []
        self.store = NodeStore.open(directory, cluster_id=CLUSTER, node=1)
        self.host = host = RaftHost(1, seed=1)
        metrics = NodeMetrics(CollectorRegistry())
        self.runtime = Runtime(self.store, host, RaftSettings(), metrics)
        self.replicas = self.runtime.replicas
        self.hosting = ReplicaManager(view, self.runtime)
        self.copies = KeptCopies(directory)
        self.hosting.start()
        self.repairs = RepairManager(
            directory,
            view,
            self.runtime,
            self.hosting,
            peers,
            self.copies,
            peers=peers,
            budget=BackgroundBudget(),
            abort=self.aborts.append,
        )
        record_missing = self.repairs.bodies.record_missing
        self.service = RecoveryService(
            view, self.runtime, self.hosting, self.copies, "0", record_missing=record_missing
        )

    def count_messages(self) -> int:
        """Return the number of alice's messages that can be listed."""
        account = read_account(self._shard(), "alice")
        assert account is not None
        return len(account.messages)

    def count_bodies(self) -> int:
        """Return the number of message bodies that are stored."""
        return sum(1 for _ in self.store.bodies(GROUP))

    def _shard(self) -> RestoredShard:
        return RestoredShard(self.store, GROUP)

    async def survey(self) -> pb.SurveyResponse:
        """Return the node's survey once all its copies have been read."""
        while True:
            survey = await self.service.build_survey()
            if not any(each.pending for each in survey.unread):
                return survey

    async def plan_recovery(self) -> planning.LostGroup:
        """Return what `unsafe recover` would plan for the shard if only this node were left."""
        shard = cluster_pb2.Shard(id=GROUP, configuration_version=1)
        for each in VOTERS:
            shard.replicas.add(replica_id=each, node_id=each >> 32, role=1)
        cluster_map = cluster_pb2.ClusterMap(shards=[shard], epoch=5, meta=cluster_pb2.Shard(id=99))
        plan = planning.plan(cluster_map, {1: await self.survey()})
        return next(each for each in plan.lost if each.group == GROUP)

    async def force(self, chosen: pb.SurveyedReplica | None) -> pb.ForceResponse:
        """Force the chosen copy as the command line does. Raises MailraftError."""
        assert chosen is not None
        request = pb.ForceRequest(
            cluster_id=CLUSTER,
            group=GROUP,
            replica_id=chosen.replica_id,
            last_index=chosen.last_index,
            last_term=chosen.last_term,
            copy=chosen.copy,
        )
        flushed_voters = []
        wait_durable = self.runtime.wait_durable

        async def flush() -> None:
            await wait_durable()
            flushed_voters.append(self.store.measure_extent(GROUP).configuration.voters)

        with mock.patch.object(self.runtime, "wait_durable", flush):
            response = await self.service.force_group(request)
        assert flushed_voters[-1:] == [(response.replica_id,)], "the result was not flushed"
        return response


@asynccontextmanager
async def running(
    directory: Path, view: Any = None, peers: Any = None
) -> AsyncIterator[RecoveryNode]:
    """Start or restart a node on a data directory, and stop it on exit."""
    node = RecoveryNode(directory, view, peers)
    runtime_task = asyncio.create_task(node.runtime.run(lambda *_: None, lambda _: None))
    try:
        yield node
    finally:
        await node.copies.close()
        await node.runtime.stop()
        await runtime_task
        node.runtime.close()
        node.store.close()


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the recovery service treat every leader as silent."""
    monkeypatch.setattr(recovery, "LEADER_CONTACT_S", 0.0)


@pytest.fixture
def entries(tmp_path: Path) -> list[Entry]:
    """Return the log entries of a shard with 20 messages."""
    shard = BackedUpShard(tmp_path / "donor")
    shard.create("alice")
    for number in range(MESSAGES):
        shard.deliver("alice", b"Subject: %d\r\n\r\n%s" % (number, b"x" * 900), number)
    shard.close()
    return shard.entries


def fill(store: NodeStore, entries: list[Entry], applied: int | None = None) -> None:
    """Append entries to a store, and apply all of them or only the first `applied`."""
    machine = MailStateMachine()
    for number, each in enumerate(entries):
        store.write([AppendEntries(GROUP, (each,))])
        if applied is None or number < applied:
            effects = machine.apply(store.view(GROUP), each).effects
            store.write([ApplyWrite(GROUP, each.index, each.term, effects)])


def damage(store: NodeStore, number: int) -> None:
    """Flip a bit in the body of one message."""
    key, encoded = list(store.bodies(GROUP))[number]
    batch = store._backend.batch()
    batch.put(keys.BODY, key, encoded[:-1] + bytes((encoded[-1] ^ 1,)))
    store._backend.write(batch)


@pytest.fixture
def half_rebuilt(tmp_path: Path, entries: list[Entry]) -> Path:
    """Return the data directory of a node whose repair was interrupted by the loss of its peers.

    One body was damaged, the old store is in quarantine, and 5 messages have been restored.
    """
    directory = tmp_path / "n1"
    store = NodeStore.open(directory, cluster_id=CLUSTER, node=1)
    store.create_group(GROUP, VOTERS[0], THREE)
    fill(store, entries)
    damage(store, 7)
    quarantine.copy_to_quarantine(
        directory, "shard 1: its replica on this node was damaged", store.copy_to
    )
    store.remove_group(GROUP)
    store.create_group(GROUP, VOTERS[0], THREE, rejoining=True, lost=True)
    fill(store, entries[: REBUILT + 1])
    store.close()
    return directory


async def finish_repair(node: RecoveryNode) -> None:
    """Run repair rounds until the repair in progress has finished."""
    async with asyncio.timeout(30):
        while node.repairs.quarantine_reason:
            await node.repairs.bodies.run_round()
            await node.repairs.run_round()
            await asyncio.sleep(0.05)


@pytest.mark.slow
async def test_the_complete_copy_in_quarantine_is_recovered(half_rebuilt: Path) -> None:
    """Recovery prefers the complete quarantined copy to the partly rebuilt replica.

    All messages are restored except the one damaged body, which is reported. Neither copy is
    deleted, even after a restart.
    """
    async with running(half_rebuilt) as node:
        lost = await node.plan_recovery()
        best = lost.survivor
        assert best is not None
        assert (best.copy, best.last_index) == ("quarantine", MESSAGES + 2)
        [_, refilled] = lost.copies
        assert (refilled.copy, refilled.last_index) == ("", REBUILT + 2)
        assert "rebuilt after damage" in planning.describe_condition(refilled, lost.generation)
        response = await node.force(best)
        assert response.replica_id == successor_id(VOTERS[0])
        assert response.lost_bodies == 1
        await wait_until(lambda: node.replicas[GROUP].leadership.leading)
        assert node.count_messages() == MESSAGES
        assert node.count_bodies() == MESSAGES - 1
        assert [each.missing_bodies for each in node.repairs.list_damage()] == [1]
        await finish_repair(node)
    async with running(half_rebuilt) as node:
        await wait_until(lambda: node.replicas[GROUP].leadership.leading)
        await finish_repair(node)
        assert node.count_messages() == MESSAGES
        # The quarantine is free for a future repair.
        assert quarantine.read_reason(half_rebuilt) is None
        stores = {each.name: each for each in quarantine.list_retained(half_rebuilt)}
        assert len(stores) == len(node.copies.kept_names) == 2
        reaches = [each.last_index for each in (await node.survey()).copies]
        assert sorted(reaches) == [REBUILT + 2, MESSAGES + 2]
        await node.copies.drop(stores)
        assert quarantine.list_retained(half_rebuilt) == []


def flip_state(store: NodeStore, database: Path) -> None:
    """Flip a bit in the table file that holds alice's rows in a copy of the store."""
    files = cast("Any", store)._backend._db.live_files()
    [name] = [each["name"].strip("/") for each in files if b"alice" in each["start_key"]]
    data = bytearray((database / name).read_bytes())
    data[len(data) // 4] ^= 1
    (database / name).unlink()  # The file is a hard link to that of the live store.
    (database / name).write_bytes(data)


@pytest.mark.slow
async def test_a_copy_that_cannot_be_read_changes_nothing(
    tmp_path: Path, entries: list[Entry]
) -> None:
    """Forcing an unreadable copy fails with the cause, and the live replica can still be forced.

    A store that cannot even be opened is listed with the reason.
    """
    directory = tmp_path / "n1"
    store = NodeStore.open(directory, cluster_id=CLUSTER, node=1)
    store.create_group(GROUP, VOTERS[0], THREE)
    fill(store, entries)
    for family in cast("Any", store)._backend._families.values():
        family.flush()
    quarantine.copy_to_quarantine(directory, "for a test", store.copy_to)
    database = directory / quarantine.QUARANTINE_DIRECTORY / COPY_DIRECTORY
    flip_state(store, database)
    quarantine.add_kept_copy(directory, "another", store.copy_to)
    [name] = quarantine.list_kept(directory)
    (directory / name / COPY_DIRECTORY / "CURRENT").write_bytes(b"?")
    store.remove_group(GROUP)
    store.create_group(GROUP, VOTERS[0], THREE, rejoining=True, lost=True)
    fill(store, entries[: REBUILT + 1])
    store.close()
    async with running(directory) as node:
        lost = await node.plan_recovery()
        [unread] = (await node.survey()).unread
        assert unread.copy == name
        assert "cannot be opened" in unread.reason
        [live] = [each for each in lost.copies if not each.copy]
        [damaged] = [each for each in lost.copies if each.copy]
        before = node.store.measure_extent(GROUP)
        # Pretend that only later rows are damaged.
        damaged.last_index, damaged.last_term = MESSAGES + 2, 1
        with pytest.raises(errors.DataLossError, match=r"nothing has changed: .*Corruption"):
            await node.force(damaged)
        assert node.store.measure_extent(GROUP) == before
        damaged.copy = "missing"
        with pytest.raises(
            errors.DataLossError, match=r"of s1 in missing .* no copy named missing"
        ):
            await node.force(damaged)
        assert len(quarantine.list_retained(directory)) == 2
        await node.force(live)
        await wait_until(lambda: node.replicas[GROUP].leadership.leading)
        assert node.count_messages() == REBUILT


@pytest.mark.slow
async def test_a_quarantined_replica_can_be_recovered(tmp_path: Path, entries: list[Entry]) -> None:
    """A quarantined replica is recovered with its state and its later log, and a copy is kept."""
    directory = tmp_path / "n1"
    store = NodeStore.open(directory, cluster_id=CLUSTER, node=1)
    store.create_group(GROUP, VOTERS[0], THREE)
    fill(store, entries, applied=MESSAGES - 3)
    store.quarantine(GROUP)
    store.close()
    async with running(directory) as node:
        best = (await node.plan_recovery()).survivor
        assert best is not None
        assert best.set_aside
        assert (best.applied_index, best.last_index) == (MESSAGES - 2, MESSAGES + 2)
        await node.force(best)
        await wait_until(lambda: node.replicas[GROUP].leadership.leading)
        await wait_until(lambda: node.count_messages() == MESSAGES)
        assert node.count_bodies() == MESSAGES
        [kept] = (await node.survey()).copies
        assert kept.last_index == MESSAGES + 2
        assert not node.store.is_quarantined(GROUP)


@pytest.mark.slow
async def test_a_wholly_quarantined_store_can_be_recovered(
    tmp_path: Path, entries: list[Entry]
) -> None:
    """A shard is recovered from a quarantined store even if the node has no replica of it.

    The recovery does not modify the quarantined store.
    """
    directory = tmp_path / "n1"
    store = NodeStore.open(directory, cluster_id=CLUSTER, node=1)
    store.create_group(GROUP, VOTERS[0], THREE)
    fill(store, entries)
    store.close()
    quarantine.mark_damaged(directory, "a table is damaged")
    quarantine.move_to_quarantine(directory, ("watermark", "db"))
    database = directory / quarantine.QUARANTINE_DIRECTORY / "db"
    before = {path.name: path.read_bytes() for path in database.iterdir()}
    async with running(directory) as node:
        node.hosting.remove(GROUP)
        best = (await node.plan_recovery()).survivor
        assert best is not None
        assert best.copy == "quarantine"
        assert "a table is damaged" in best.damage
        await node.force(best)
        await wait_until(lambda: node.replicas[GROUP].leadership.leading)
        assert node.count_messages() == MESSAGES
    assert {path.name: path.read_bytes() for path in database.iterdir()} == before


async def test_a_second_damage_keeps_the_earlier_quarantine(half_rebuilt: Path) -> None:
    """The quarantined store is kept if the replica is damaged again while it is being rebuilt."""
    async with running(half_rebuilt) as node:
        await node.repairs.run_round()
        node.store.quarantine(GROUP)
        for _ in range(2 * COMPLETE_CHECKS):
            await node.repairs.run_round()
        assert quarantine.read_reason(half_rebuilt) is not None


@pytest.mark.parametrize("members", ["silent", "lack a body", "serve"])
@pytest.mark.parametrize("forced", [False, True])
async def test_a_former_member_is_removed_only_when_that_is_safe(
    half_rebuilt: Path, *, members: str, forced: bool
) -> None:
    """A former member is removed once a majority of the members is serving, with all bodies.

    If the shard was forced elsewhere, the replica is removed after one copy of the store is kept.
    """

    class NewerConfigurationView(FakeView):
        def configuration_version(self, _: GroupId) -> int:
            return FORCED_VERSION if forced else THREE.version + 1

        def groups(self) -> list[tuple[GroupId, Configuration]]:
            return []

    class OtherPeers(NoPeers):
        def is_served(self, _: GroupId) -> bool:
            return members != "silent"

        def are_bodies_missing(self, _: GroupId) -> bool:
            return members == "lack a body"

    served = members == "serve"
    async with running(half_rebuilt) as node:
        view = cast("Any", NewerConfigurationView())
        node.hosting._view = view
        removal = RemovalPolicy(view, node.runtime, cast("Any", OtherPeers()), node.copies)
        for _ in range(2):
            await node.runtime.run_between_steps(lambda: node.hosting.apply_map(removal.may_remove))
        assert (GROUP in node.replicas) == (not served and not forced)
        assert node.hosting.pending_removal == (frozenset() if served or forced else {GROUP})
        assert len(node.copies.kept_names) == forced
        assert quarantine.read_reason(half_rebuilt) is not None


async def test_an_abandoned_replica_stops_even_if_it_cannot_be_copied(half_rebuilt: Path) -> None:
    """On a full disk, the replica keeps its data, but no longer takes part in its old group."""
    async with running(half_rebuilt) as node:
        view = node.hosting._view = cast("Any", FakeView())
        view.configuration_version = lambda _: FORCED_VERSION
        view.groups = list
        removal = RemovalPolicy(view, node.runtime, cast("Any", NoPeers()), node.copies)

        def apply_map() -> None:
            node.hosting.apply_map(removal.may_remove)

        with mock.patch.object(node.copies, "keep", side_effect=OSError("the disk is full")):
            await node.runtime.run_between_steps(apply_map)
        assert node.replicas[GROUP].stopped
        assert node.runtime.host.status(GROUP) is None
        await node.runtime.run_between_steps(apply_map)
        assert GROUP not in node.replicas
        assert len(node.copies.kept_names) == 1


def test_a_replayed_replica_has_the_rows_of_its_whole_log(
    tmp_path: Path, entries: list[Entry]
) -> None:
    """A scan returns the same rows, whether or not the node has applied the last entries."""
    scans = []
    for applied in (3, 5):
        directory = tmp_path / str(applied)
        with closing(NodeStore.open(directory, cluster_id=CLUSTER, node=1)) as store:
            store.create_group(GROUP, VOTERS[0], THREE)
            fill(store, entries[:5], applied)
        kept = KeptStore(directory / "db")
        with closing(kept), closing(ReplayedReplica(kept, GROUP)) as replayed:
            scans.append(list(replayed.scan(b"\x01", b"\xff")))
            assert list(replayed.scan(b"\x01", b"\xff", reverse=True)) == scans[-1][::-1]
    assert scans[0] == scans[1] != []
