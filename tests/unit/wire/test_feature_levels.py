"""Tests that no node receives a feature that it does not support, and that levels never
decrease.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from typing import cast

import grpc
import pytest

from mailraft.cluster.control.admin import AdminHandlers
from mailraft.cluster.control.controller import Controller
from mailraft.cluster.control.jobs import JobHandlers
from mailraft.cluster.control.metagroup import MetaGroup
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.overview import build_overview
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import FILE_NAME, ClusterMaps
from mailraft.cluster.control.upgrades import choose_level
from mailraft.cluster.errors import TooOldError
from mailraft.internal.v1 import (
    control_pb2,
    control_pb2_grpc,
    meta_pb2,
    peer_service_pb2_grpc,
    raft_pb2,
)
from mailraft.node.engine.errors import UnknownRecordFormatError as UnknownFolderError
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.errors import UnknownFormatError
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import admin_pb2, cluster_pb2, common_pb2
from mailraft.wire import errors, feature_levels
from mailraft.wire.feature_levels import LEVEL
from meta_driver import MetaDriver, get_rejection_reason, make_initial_map
from observed_cluster import make_observation, with_silent_node
from three_nodes import ThreeNodes, wait_until

ZONE = "mailraft.v1.Node.zone"  # These names stand in for features of a later level.
DRAINED = "mailraft.v1.NodeState.NODE_STATE_DRAINED"
MOVES = "mailraft.v1.Settings.concurrent_moves"


def build_old_map() -> cluster_pb2.ClusterMap:
    """Return a cluster map as release 0.2.0 created it, without a feature level."""
    cluster_map = make_initial_map()
    cluster_map.ClearField("feature_level")
    return cluster_map


@pytest.fixture
def gated(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Pretend that one field, one enum value and one setting were added in feature level 2."""
    monkeypatch.setattr(feature_levels, "GATED", dict.fromkeys((ZONE, DRAINED, MOVES), 2))
    feature_levels._may_contain_gated.cache_clear()
    yield
    feature_levels._may_contain_gated.cache_clear()


# ---- The level that a command needs --------------------------------------------------------------


@pytest.mark.usefixtures("gated")
def test_command_content_determines_its_level() -> None:
    """A nested field, an enum value or a name in an update mask raises the level of a command."""
    admit = meta_pb2.MetaCommand(admit_node=meta_pb2.AdmitNode(node=cluster_pb2.Node(name="n1")))
    assert feature_levels.level_of(admit) == 1
    admit.admit_node.node.zone = "z"
    assert feature_levels.level_of(admit) == 2
    state = meta_pb2.SetNodeState(node_id=1, state=cluster_pb2.NODE_STATE_DRAINING)
    assert feature_levels.level_of(state) == 1
    state.state = cluster_pb2.NODE_STATE_DRAINED
    assert feature_levels.level_of(state) == 2
    assert feature_levels.level_of(meta_pb2.ChangeSettings(), [MOVES]) == 2


@pytest.mark.usefixtures("gated")
def test_command_is_rejected_below_its_level() -> None:
    """A command is rejected with upgrade instructions below its feature level, and allowed at
    it.
    """
    admit = meta_pb2.AdmitNode(node=cluster_pb2.Node(zone="z"))
    with pytest.raises(errors.FeatureNotEnabledError, match=r"upgrade every node to 0\.3\.0"):
        feature_levels.check(admit, 1)
    feature_levels.check(admit, 2)


def test_each_level_rejects_exactly_the_commands_above_it() -> None:
    """The check skips the types that have nothing above the level, but no others."""
    command = meta_pb2.MetaCommand(admit_node={"node": {"witness": True}})
    for level in feature_levels.VERSIONS:
        is_enabled = level >= feature_levels.WITNESSES
        with (
            contextlib.nullcontext() if is_enabled else pytest.raises(errors.FeatureNotEnabledError)
        ):
            feature_levels.check(command, level)


def test_lease_cannot_become_the_default_while_old_nodes_may_run() -> None:
    """A node of 0.4.0 would reject every read without a level if the default were LEASE."""
    command = meta_pb2.MetaCommand()
    command.change_settings.settings.default_consistency = common_pb2.CONSISTENCY_LEASE
    with pytest.raises(errors.FeatureNotEnabledError):
        feature_levels.check(command, feature_levels.LEASE_READS - 1)


@pytest.mark.slow
@pytest.mark.usefixtures("gated")
async def test_a_node_proposes_nothing_above_the_level(tmp_path: Path) -> None:
    """A leader rejects a command above the level before logging it, and keeps serving other
    requests.
    """
    nodes = ThreeNodes(tmp_path)
    nodes.map.ClearField("feature_level")
    async with nodes:
        await wait_until(lambda: nodes.leader != 0)
        async with nodes.client() as mail:
            await mail.create_account("alice")
            replica = next(iter(nodes.running[nodes.leader].replicas()))
            later = meta_pb2.AdmitNode(node=cluster_pb2.Node(zone="z"))
            last = replica.applied_index
            with pytest.raises(errors.FeatureNotEnabledError):
                await replica.propose(later, deadline_s=nodes.running[nodes.leader].now_s() + 5)
            assert replica.applied_index == last
            await mail.create_account("bob")


# ---- The meta group ------------------------------------------------------------------------------


def test_a_feature_level_is_enabled_once_and_never_decreases() -> None:
    """Enabling a level bumps the map's epoch once, is idempotent, and cannot lower the level."""
    meta = MetaDriver(build_old_map())
    assert meta.map.feature_level == 0
    epoch = meta.map.epoch
    for _ in range(2):
        assert not get_rejection_reason(
            meta.run(enable_level=meta_pb2.EnableLevel(feature_level=2))
        )
        assert (meta.map.feature_level, meta.map.epoch) == (2, epoch + 1)
    lower = meta.run(enable_level=meta_pb2.EnableLevel(feature_level=1))
    assert get_rejection_reason(lower) == "FEATURE_NOT_ENABLED"
    assert meta.map.feature_level == 2


def test_replica_stops_at_an_unsupported_level() -> None:
    """A replica does not apply a command that enables a feature level above its own."""
    meta = MetaDriver(build_old_map())
    with pytest.raises(UnknownFormatError, match=f"supports only up to level {LEVEL}"):
        meta.run(enable_level=meta_pb2.EnableLevel(feature_level=LEVEL + 1))


def test_a_new_cluster_begins_at_the_level_of_its_version() -> None:
    """A new cluster starts at this release's feature level, and a map from 0.2.0 stays at level
    1.
    """
    assert MetaDriver(make_initial_map()).map.feature_level == LEVEL
    assert MetaDriver(build_old_map()).head.feature_level == 0


def test_gated_setting_is_published_from_its_level() -> None:
    """A gated setting reaches the map only when its level is enabled, to match replicas of
    0.2.0.
    """
    meta = MetaDriver(build_old_map())
    epoch = meta.map.epoch
    assert not get_rejection_reason(meta.change("undelete_window_ms", undelete_window_ms=1_000))
    assert (meta.map.epoch, meta.map.policy.undelete_window_ms) == (epoch, 0)
    meta.run(enable_level=meta_pb2.EnableLevel(feature_level=2))
    assert (meta.map.epoch, meta.map.policy.undelete_window_ms) == (epoch + 1, 1_000)


# ---- Conditions for raising the level ------------------------------------------------------------


def build_level_1_cluster(*levels: int) -> ClusterObservation:
    """Return the status of a cluster at level 1 whose nodes support the given feature levels."""
    cluster = make_observation()
    cluster.map.ClearField("feature_level")
    for number, level in enumerate(levels, 1):
        cluster.reports[number].feature_level = level
        cluster.reports[number].version = f"0.{level + 1}.0"
    return cluster


@pytest.mark.parametrize(
    ("requested_level", "levels"), [(0, (2, 2, 2)), (2, (2, 2, 2)), (2, (2, 3, 2))]
)
def test_level_supported_by_all_nodes_can_be_enabled(
    requested_level: int, levels: tuple[int, ...]
) -> None:
    """A level that all nodes support can be enabled, by its number or as the highest one."""
    assert choose_level(build_level_1_cluster(*levels), requested_level) == 2


@pytest.mark.parametrize("requested_level", [0, 2])
def test_a_node_that_is_too_old_is_named(requested_level: int) -> None:
    """Finalizing fails with an error that names each node that is too old, with its release."""
    with pytest.raises(
        errors.FeatureNotEnabledError, match=r"n1 \(0\.2\.0, level 1\), n3"
    ) as result:
        choose_level(build_level_1_cluster(1, LEVEL, 1), requested_level)
    assert "n2" not in result.value.message


def test_unreachable_node_blocks_finalizing() -> None:
    """An unreachable node blocks raising the feature level, but a removed node does not."""
    cluster = with_silent_node(build_level_1_cluster(2, 2, 2), 3)
    with pytest.raises(errors.QuorumUnavailableError, match="n3"):
        choose_level(cluster, 0)
    cluster.map.nodes[2].state = cluster_pb2.NODE_STATE_REMOVED
    assert choose_level(cluster, 0) == 2


def test_finalizing_the_current_level_succeeds() -> None:
    """Finalizing can be repeated even while a node is down, but not above this release's level."""
    assert choose_level(with_silent_node(make_observation(), 3), LEVEL) == LEVEL
    assert choose_level(make_observation(), 0) == LEVEL
    with pytest.raises(errors.FeatureNotEnabledError):
        choose_level(build_level_1_cluster(LEVEL + 1, LEVEL + 1, LEVEL + 1), LEVEL + 1)


@pytest.fixture
def development_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as a user's installation of a version that has level 10 open."""
    monkeypatch.setattr(feature_levels, "LEVEL", 10)
    monkeypatch.setattr(feature_levels, "CLOSED_LEVEL", 9)
    monkeypatch.delenv(feature_levels.OPEN_LEVEL_VARIABLE)


@pytest.mark.usefixtures("development_version")
@pytest.mark.parametrize(("value", "level"), [(None, 8), ("", 8), ("0", 8), ("1", 10)])
def test_only_the_variable_gives_a_new_cluster_the_open_level(monkeypatch, value, level) -> None:
    """A new cluster avoids the open level, and the empty one that would prevent a downgrade."""
    if value is not None:
        monkeypatch.setenv(feature_levels.OPEN_LEVEL_VARIABLE, value)
    assert make_initial_map().feature_level == level


@pytest.mark.usefixtures("development_version")
@pytest.mark.parametrize(("current", "finalized"), [(7, 8), (8, 8), (9, 9)])
@pytest.mark.parametrize("levels", [(9, 9, 9), (9, 10, 10)])
def test_development_version_finalizes_only_closed_levels(current, finalized, levels) -> None:
    """Finalization ends at the released level, and accepts the empty level only by its number."""
    cluster = build_level_1_cluster(*levels)
    cluster.map.feature_level = current
    assert choose_level(cluster, 0) == finalized
    assert choose_level(cluster, 9) == 9
    with pytest.raises(errors.FeatureNotEnabledError, match="MAILRAFT_ENABLE_OPEN_LEVEL=1"):
        choose_level(cluster, 10)


@pytest.mark.usefixtures("development_version")
@pytest.mark.parametrize(("enabled", "reported"), [(8, 9), (9, 9), (10, 10)])
async def test_node_reports_an_open_level_only_if_it_is_enabled(tmp_path, enabled, reported):
    """No leader can raise the node to the open level, but a cluster that has it keeps running."""
    nodes = ThreeNodes(tmp_path)
    nodes.map.feature_level = enabled
    await nodes.start(1)
    try:
        async with grpc.aio.insecure_channel(nodes.map.nodes[0].address) as channel:
            stub = control_pb2_grpc.ControlServiceStub(channel)
            report = await stub.Report(control_pb2.ReportRequest())
    finally:
        await nodes.stop(1)
    assert report.feature_level == reported


def test_status_reports_levels_and_outdated_nodes() -> None:
    """The cluster status has each node's feature level, and an alarm for a node below the
    cluster's.
    """
    cluster = make_observation()
    assert build_overview(cluster).feature_level == LEVEL
    cluster.reports[2].feature_level, cluster.reports[2].version = 1, "0.2.0"
    result = build_overview(cluster)
    assert [each.feature_level for each in result.nodes] == [
        LEVEL,
        1,
        LEVEL,
    ]
    assert [each.id for each in result.alarms] == ["node-too-old/2"]


class _FakeMetaGroup:
    """A fake meta group and controller whose cluster map changes after it is first read."""

    deadline_s = 1.0

    def __init__(self) -> None:
        self.commands: list[meta_pb2.MetaCommand] = []
        self.epoch = 4

    async def observe(self, *, deadline_s: float) -> ClusterObservation:
        cluster = build_level_1_cluster(2, 2, 2)
        cluster.map.epoch, self.epoch = self.epoch, 5
        return replace(cluster)

    def check_leader(self) -> None:
        """Do nothing, because this fake is always the leader."""

    async def propose(
        self, command: meta_pb2.MetaCommand, *, deadline_s: float
    ) -> meta_pb2.MetaReply:
        self.commands.append(command)
        if command.if_epoch != self.epoch:
            raise errors.EpochMismatchError("the epoch is 5")
        return meta_pb2.MetaReply()


async def test_finalize_rechecks_after_an_epoch_change() -> None:
    """If the epoch changes while finalizing, as when a node is added, all nodes are checked
    again.
    """
    meta_group = _FakeMetaGroup()
    admin = AdminHandlers(
        cast(MetaGroup, meta_group), cast(Controller, meta_group), cast(JobHandlers, None)
    )
    result = await admin.FinalizeUpgrade(
        admin_pb2.FinalizeUpgradeRequest(), cast(HandlerCall, meta_group)
    )
    assert result.feature_level == 2
    assert [each.if_epoch for each in meta_group.commands] == [4, 5]
    assert {each.enable_level.feature_level for each in meta_group.commands} == {2}


# ---- Nodes that are too old ----------------------------------------------------------------------


def test_older_release_does_not_open_the_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A release below a data directory's feature level refuses to open it and leaves it
    unchanged.
    """
    store = NodeStore.open(tmp_path, cluster_id="c", node=1)
    store.raise_feature_level(2)
    store.raise_feature_level(1)
    store.close()
    with monkeypatch.context() as older:
        older.setattr(feature_levels, "LEVEL", 1)
        with pytest.raises(
            UnknownFolderError, match="format 2, but this release supports only up to 1"
        ):
            NodeStore.open(tmp_path, cluster_id="c", node=1)
    store = NodeStore.open(tmp_path, cluster_id="c", node=1)
    assert store.feature_level == 2
    store.close()


async def test_node_records_the_level_in_its_data_directory(tmp_path: Path) -> None:
    """A node stores the feature level on disk, and keeps it when it restarts with an older map."""
    nodes = ThreeNodes(tmp_path)
    await nodes.start(1)
    recorded = nodes.store(1).feature_level
    await nodes.stop(1)
    nodes.map.ClearField("feature_level")
    await nodes.start(1)
    effective = nodes.running[1].cluster.feature_level
    await nodes.stop(1)
    assert (recorded, effective) == (LEVEL, LEVEL)


def test_saved_map_is_readable_by_the_previous_release(tmp_path: Path) -> None:
    """The saved cluster map omits the feature level, since older releases reject unknown fields."""
    file = tmp_path / FILE_NAME
    maps = ClusterMaps(make_initial_map(), 1, file=file)
    assert maps.feature_level == LEVEL
    maps.mark_adopted()
    maps.save_adopted()
    assert "feature_level" not in file.read_text("utf-8")
    again = ClusterMaps(mapfile.load(file), 1, file=file)
    assert again.feature_level == 1
    again.restore_feature_level(2)
    assert (again.feature_level, again.current().feature_level) == (2, 2)
    again.restore_feature_level(1)
    assert again.feature_level == 2


def test_map_with_a_higher_level_is_rejected(tmp_path: Path) -> None:
    """A cluster map with an unsupported feature level is rejected at startup and at run time."""
    later = make_initial_map()
    maps = ClusterMaps(later, 1)
    newer = cluster_pb2.ClusterMap()
    newer.CopyFrom(later)
    newer.feature_level, newer.epoch = LEVEL + 1, 9
    with pytest.raises(
        TooOldError, match=f"level {LEVEL + 1}, but this version supports only up to level {LEVEL}"
    ):
        maps.install(newer)
    assert maps.epoch == later.epoch
    mapfile.save(tmp_path / "map.json", newer)
    with pytest.raises(TooOldError, match=f"this version supports only up to level {LEVEL}"):
        mapfile.load(tmp_path / "map.json")


async def _exchange(address: str, hello: raft_pb2.Hello) -> dict[str, object]:
    """Open a peer stream with a Hello, and return the metadata of the response."""
    async with grpc.aio.insecure_channel(address) as channel:
        call = peer_service_pb2_grpc.PeerServiceStub(channel).Exchange()  # type: ignore[call-arg]
        await call.write(raft_pb2.ExchangeRequest(hello=hello))
        metadata = dict(await call.initial_metadata() or ())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.5):
                await call  # This raises the error if the stream was rejected.
        return metadata


async def test_a_node_below_the_level_gets_no_stream(tmp_path: Path) -> None:
    """A node rejects a peer below the cluster's level with a remedy, and reports its level to
    others.
    """
    nodes = ThreeNodes(tmp_path)
    await nodes.start(1)
    try:
        address = nodes.map.nodes[0].address
        hello = raft_pb2.Hello(
            cluster_id=nodes.map.cluster_id, from_node=2, to_node=1, session=7, feature_level=LEVEL
        )
        assert feature_levels.told_in((await _exchange(address, hello)).items()) == LEVEL  # type: ignore[arg-type]
        hello.ClearField("feature_level")
        with pytest.raises(grpc.aio.AioRpcError) as rejection:
            await _exchange(address, hello)
        assert rejection.value.code() == grpc.StatusCode.FAILED_PRECONDITION
        release = feature_levels.get_first_release(LEVEL)
        assert f"node 2 supports only 1: it needs {release}" in (rejection.value.details() or "")
    finally:
        await nodes.stop(1)


async def test_a_node_opens_no_stream_to_one_below_the_level(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node does not open a Raft stream to a peer that reports a feature level below the
    cluster's.
    """
    monkeypatch.setattr(feature_levels, "METADATA", ())  # Release 0.2.0 reports no level.
    async with aclosing(ThreeNodes(tmp_path)) as nodes:
        await nodes.start(1)
        await nodes.start(2)
        streams = nodes.running[1]._streams
        assert streams is not None
        link = streams._links[2]
        attempts: list[float] = []
        cluster = link._open_stream

        def count_attempt(*arguments: object) -> object:
            attempts.append(time.monotonic())
            return cluster(*arguments)

        monkeypatch.setattr(link, "_open_stream", count_attempt)
        await wait_until(lambda: len(attempts) >= 3)
        assert link.is_too_old
        assert not link._up
        assert nodes.leader == 0
