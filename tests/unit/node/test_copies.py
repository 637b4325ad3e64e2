"""A shard that lost its majority goes on with the furthest copy, wherever it lies, and no copy is
deleted before an operator says so.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest
from prometheus_client import CollectorRegistry

from backed_up_shard import CLUSTER, GROUP, BackedUpShard
from mailraft.cluster.backup.restoring.account import account_at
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
from mailraft.node.consensus.forcing import FORCED_VERSION, successor
from mailraft.node.consensus.host import Host
from mailraft.node.consensus.settings import Settings
from mailraft.node.engine import keys
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.store import COPY_FOLDER, Store
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.recovery import service as recovery
from mailraft.node.recovery.removal import Removal
from mailraft.node.recovery.service import RecoveryService
from mailraft.node.repair import repairs as repair
from mailraft.node.repair.copies import Copies
from mailraft.node.repair.rebuild import FileDamage
from mailraft.node.repair.repairs import Repairs
from mailraft.node.runtime.hosting import Hosting
from mailraft.node.runtime.loop import Runtime
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from three_nodes import until

MAILS, REFILLED = 20, 5
VOTERS = tuple(replica_id(node, 1) for node in (1, 2, 3))
THREE = Configuration(1, VOTERS)


class View:
    """What the node knows of its cluster: one shard of three voters."""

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

    def adopted(self) -> None:
        """This map stays."""


class Nobody:
    """Peers that are gone."""

    async def turn(self) -> None:
        """Nothing new."""

    def others_serving(self, _: GroupId) -> frozenset[int]:
        return frozenset()

    def is_served(self, _: GroupId) -> bool:
        return False


class Node:
    """What a node has that concerns copies, on one folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.store = Store.open(folder, cluster_id=CLUSTER, node=1)
        self.host = host = Host(1, seed=1)
        view, nobody = cast("Any", View()), cast("Any", Nobody())
        metrics = NodeMetrics(CollectorRegistry())
        self.runtime = Runtime(self.store, host, Settings(), metrics)
        self.replicas = self.runtime.replicas
        self.hosting = Hosting(view, self.runtime)
        self.copies = Copies(folder)
        self.service = RecoveryService(view, self.runtime, self.hosting, self.copies, "0")
        self.hosting.start()
        files = FileDamage(folder, view, lambda _: None)
        self.repairs = Repairs(folder, view, self.runtime, self.hosting, nobody, self.copies, files)

    def mails(self) -> int:
        """How many of alice's can be listed."""
        account = account_at(cast("Any", self._shard()), "alice")
        assert account is not None
        return len(account.messages)

    def bodies(self) -> int:
        """How many of them have their bytes."""
        return sum(1 for _ in self.store.bodies(GROUP))

    def _shard(self) -> object:
        return type("Shard", (), {"view": self.store.view(GROUP)})

    async def surveyed(self) -> pb.SurveyResponse:
        """Once all copies are read."""
        while True:
            told = await self.service.surveyed()
            if not any(each.pending for each in told.unread):
                return told

    async def planned(self) -> planning.Lost:
        """What `unsafe recover` would do with the shard, were this node all that is left."""
        shard = cluster_pb2.Shard(id=GROUP, configuration_version=1)
        for each in VOTERS:
            shard.replicas.add(replica_id=each, node_id=each >> 32, role=1)
        cluster_map = cluster_pb2.ClusterMap(shards=[shard], epoch=5, meta=cluster_pb2.Shard(id=99))
        made = planning.plan(cluster_map, {1: await self.surveyed()})
        return next(each for each in made.lost if each.group == GROUP)

    async def force(self, chosen: pb.SurveyedReplica | None) -> pb.ForceResponse:
        """As the command asks for it. Raises MailraftError."""
        assert chosen is not None
        return await self.service.forced(
            pb.ForceRequest(
                cluster_id=CLUSTER,
                group=GROUP,
                replica_id=chosen.replica_id,
                last_index=chosen.last_index,
                last_term=chosen.last_term,
                copy=chosen.copy,
            )
        )


@asynccontextmanager
async def running(folder: Path) -> AsyncIterator[Node]:
    """Start it, or start it again."""
    node = Node(folder)
    turning = asyncio.create_task(node.runtime.run(lambda *_: None, lambda _: None))
    try:
        yield node
    finally:
        await node.copies.close()
        await node.runtime.stop()
        await turning
        node.runtime.close()
        node.store.close()


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody was ever heard here."""
    monkeypatch.setattr(recovery, "HEARD_LATELY_S", 0.0)


@pytest.fixture
def entries(tmp_path: Path) -> list[Entry]:
    """Of a shard with 20 mails."""
    shard = BackedUpShard(tmp_path / "donor")
    shard.create("alice")
    for number in range(MAILS):
        shard.deliver("alice", b"Subject: %d\r\n\r\n%s" % (number, b"x" * 900), number)
    shard.close()
    return shard.entries


def fill(store: Store, entries: list[Entry], applied: int | None = None) -> None:
    """As consensus does; applied: only so many of them are."""
    machine = MailStateMachine()
    for number, each in enumerate(entries):
        store.write([AppendEntries(GROUP, (each,))])
        if applied is None or number < applied:
            effects = machine.apply(store.view(GROUP), each).effects
            store.write([ApplyWrite(GROUP, each.index, each.term, effects)])


def damage(store: Store, number: int) -> None:
    """Flip a bit in the body of a mail."""
    key, packed = list(store.bodies(GROUP))[number]
    batch = store._backend.batch()
    batch.put(keys.BODY, key, packed[:-1] + bytes((packed[-1] ^ 1,)))
    store._backend.write(batch)


@pytest.fixture
def half_refilled(tmp_path: Path, entries: list[Entry]) -> Path:
    """One body was damaged; what there was is aside, and 5 mails were fetched again when the other
    nodes were lost.
    """
    folder = tmp_path / "n1"
    store = Store.open(folder, cluster_id=CLUSTER, node=1)
    store.create_group(GROUP, VOTERS[0], THREE)
    fill(store, entries)
    damage(store, 7)
    quarantine.keep_copy(folder, "shard 1: its replica on this node was damaged", store.copy_to)
    store.remove_group(GROUP)
    store.create_group(GROUP, VOTERS[0], THREE, amnesic=True, lost=True)
    fill(store, entries[: REFILLED + 1])
    store.close()
    return folder


async def looked_after(node: Node) -> None:
    """Until the repair that is under way ends."""
    async with asyncio.timeout(30):
        while node.repairs.kept:
            await node.repairs.turn()
            await asyncio.sleep(0.05)


async def test_the_whole_copy_in_the_quarantine_goes_on(half_refilled: Path) -> None:
    """Not the replica that was being filled again. All mail is back but for the one body that was
    damaged, which is told; and neither copy is deleted, not after a restart either.
    """
    async with running(half_refilled) as node:
        lost = await node.planned()
        best = lost.survivor
        assert best is not None
        assert (best.copy, best.last_index) == ("quarantine", MAILS + 2)
        [_, refilled] = lost.copies
        assert (refilled.copy, refilled.last_index) == ("", REFILLED + 2)
        assert "rebuilt after damage" in planning.condition(refilled, lost.line)
        answer = await node.force(best)
        assert answer.replica_id == successor(VOTERS[0])
        assert answer.lost_bodies == 1
        await until(lambda: node.replicas[GROUP].leadership.leading)
        assert node.mails() == MAILS
        assert node.bodies() == MAILS - 1
        await looked_after(node)
    async with running(half_refilled) as node:
        await until(lambda: node.replicas[GROUP].leadership.leading)
        await looked_after(node)
        assert node.mails() == MAILS
        assert quarantine.kept(half_refilled) is None  # room for a repair to come
        there = {each.name: each for each in quarantine.aside(half_refilled)}
        assert len(there) == len(node.copies.held) == 2
        reaches = [each.last_index for each in (await node.surveyed()).copies]
        assert sorted(reaches) == [REFILLED + 2, MAILS + 2]
        await node.copies.drop(there)
        assert quarantine.aside(half_refilled) == []


def flip_state(store: Store, database: Path) -> None:
    """A bit in the table that a copy of the store has of alice's rows."""
    files = cast("Any", store)._backend._db.live_files()
    [name] = [each["name"].strip("/") for each in files if b"alice" in each["start_key"]]
    data = bytearray((database / name).read_bytes())
    data[len(data) // 4] ^= 1
    (database / name).unlink()  # it is a link to that of the live store
    (database / name).write_bytes(data)


async def test_a_copy_that_cannot_be_read_changes_nothing(
    tmp_path: Path, entries: list[Entry]
) -> None:
    """The error names the cause, the replica has what it had, and goes on if that is chosen. A
    store that does not even open is named with the reason.
    """
    folder = tmp_path / "n1"
    store = Store.open(folder, cluster_id=CLUSTER, node=1)
    store.create_group(GROUP, VOTERS[0], THREE)
    fill(store, entries)
    for family in cast("Any", store)._backend._families.values():
        family.flush()
    quarantine.keep_copy(folder, "for a test", store.copy_to)
    database = folder / quarantine.QUARANTINE_FOLDER / COPY_FOLDER
    flip_state(store, database)
    quarantine.add_copy(folder, "another", store.copy_to)
    [name] = quarantine.held(folder)
    (folder / name / COPY_FOLDER / "CURRENT").write_bytes(b"?")
    store.remove_group(GROUP)
    store.create_group(GROUP, VOTERS[0], THREE, amnesic=True, lost=True)
    fill(store, entries[: REFILLED + 1])
    store.close()
    async with running(folder) as node:
        lost = await node.planned()
        [unread] = (await node.surveyed()).unread
        assert unread.copy == name
        assert "cannot be opened" in unread.reason
        [live] = [each for each in lost.copies if not each.copy]
        [damaged] = [each for each in lost.copies if each.copy]
        before = node.store.reach(GROUP)
        damaged.last_index, damaged.last_term = MAILS + 2, 1  # as if only later rows were damaged
        with pytest.raises(errors.DataLossError, match=r"nothing has changed: .*Corruption"):
            await node.force(damaged)
        assert node.store.reach(GROUP) == before
        assert len(quarantine.aside(folder)) == 2
        await node.force(live)
        await until(lambda: node.replicas[GROUP].leadership.leading)
        assert node.mails() == REFILLED


async def test_a_replica_that_was_set_aside_goes_on(tmp_path: Path, entries: list[Entry]) -> None:
    """In the live store: with all that was applied, and the log behind it. What it was stays."""
    folder = tmp_path / "n1"
    store = Store.open(folder, cluster_id=CLUSTER, node=1)
    store.create_group(GROUP, VOTERS[0], THREE)
    fill(store, entries, applied=MAILS - 3)
    store.set_aside(GROUP)
    store.close()
    async with running(folder) as node:
        best = (await node.planned()).survivor
        assert best is not None
        assert best.set_aside
        assert (best.applied_index, best.last_index) == (MAILS - 2, MAILS + 2)
        await node.force(best)
        await until(lambda: node.replicas[GROUP].leadership.leading)
        await until(lambda: node.mails() == MAILS)
        assert node.bodies() == MAILS
        [kept] = (await node.surveyed()).copies
        assert kept.last_index == MAILS + 2
        assert not node.store.is_set_aside(GROUP)


async def test_a_store_that_was_moved_aside_whole_goes_on(
    tmp_path: Path, entries: list[Entry]
) -> None:
    """All of a node was given up for a damaged file, and the map has the shard elsewhere by now:
    no replica of it is here, and the copy goes on all the same. It is not changed by that.
    """
    folder = tmp_path / "n1"
    store = Store.open(folder, cluster_id=CLUSTER, node=1)
    store.create_group(GROUP, VOTERS[0], THREE)
    fill(store, entries)
    store.close()
    quarantine.mark(folder, "a table is damaged")
    quarantine.set_aside(folder, ("watermark", "db"))
    database = folder / quarantine.QUARANTINE_FOLDER / "db"
    before = {path.name: path.read_bytes() for path in database.iterdir()}
    async with running(folder) as node:
        node.hosting.remove(GROUP)
        best = (await node.planned()).survivor
        assert best is not None
        assert best.copy == "quarantine"
        assert "a table is damaged" in best.damage
        await node.force(best)
        await until(lambda: node.replicas[GROUP].leadership.leading)
        assert node.mails() == MAILS
    assert {path.name: path.read_bytes() for path in database.iterdir()} == before


async def test_what_was_damaged_again_keeps_what_was_aside_before(half_refilled: Path) -> None:
    """A replica that is set aside while it is filled again has less than the quarantine: that stays
    until the replica is whole.
    """
    async with running(half_refilled) as node:
        await node.repairs.turn()
        node.store.set_aside(GROUP)
        for _ in range(2 * repair.WHOLE_LOOKS):
            await node.repairs.turn()
        assert quarantine.kept(half_refilled) is not None


@pytest.mark.parametrize("served", [False, True])
@pytest.mark.parametrize("forced", [False, True])
async def test_a_replica_that_is_no_member_any_more(
    half_refilled: Path, *, served: bool, forced: bool
) -> None:
    """It goes once a majority of the members serves. Where the shard was forced elsewhere, what it
    has stays aside: once, for all that go.
    """

    class Elsewhere(View):
        def configuration_version(self, _: GroupId) -> int:
            return FORCED_VERSION if forced else THREE.version + 1

        def groups(self) -> list[tuple[GroupId, Configuration]]:
            return []

    class Others(Nobody):
        def is_served(self, _: GroupId) -> bool:
            return served

    async with running(half_refilled) as node:
        view = cast("Any", Elsewhere())
        node.hosting._view = view
        removal = Removal(view, node.runtime, cast("Any", Others()), node.copies)
        for _ in range(2):
            await node.runtime.between_turns(lambda: node.hosting.adopt(removal.may_remove))
        assert (GROUP in node.replicas) == (not served and not forced)
        assert node.hosting.staying == (frozenset() if served or forced else {GROUP})
        assert len(node.copies.held) == forced
        assert quarantine.kept(half_refilled) is not None
