"""A damaged replica's data stays until another replica is known to have all of it."""

from __future__ import annotations

from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import pytest

from engine_machines import GROUP, INITIAL_CONFIGURATION, REPLICA
from mailraft.internal.v1 import recovery_service_pb2
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair.copies import SurveyResult
from mailraft.node.repair.quarantine_release import COMPLETE_CHECKS, QuarantineRelease
from mailraft.node.repair.verification import ReplicaVerifier
from mailraft.wire import errors

DAMAGED_NODE = 2


async def test_a_replica_is_not_verified_while_the_damaged_one_may_have_a_body(
    tmp_path: Path,
) -> None:
    """A complete read is not enough, because it may have found bodies to be missing."""
    searched_nodes = {3}
    repairer = Mock(run_round=AsyncMock(), has_searched=lambda _, node: node in searched_nodes)
    with closing(NodeStore.open(tmp_path, cluster_id="c1", node=1)) as store:
        store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
        runtime = Mock(store=store, replicas={GROUP: Mock(read=AsyncMock())})
        verifier = ReplicaVerifier(runtime, repairer, Throttle(BackgroundBudget()), AsyncMock())
        replies_at_flush = []
        runtime.wait_durable = AsyncMock(
            side_effect=lambda: replies_at_flush.append(verifier.request(GROUP, 3))
        )
        assert not verifier.request(GROUP, 3)
        assert not verifier.request(GROUP, DAMAGED_NODE)
        await verifier.run_round()
    assert replies_at_flush == [False, True], "each node is told only after a flush"
    assert not verifier.request(GROUP, DAMAGED_NODE)
    searched_nodes.add(DAMAGED_NODE)
    assert verifier.request(GROUP, DAMAGED_NODE)


async def test_a_replica_that_lags_is_not_verified(tmp_path: Path) -> None:
    """It could not vouch for the bodies of the entries that it lacks."""
    read = AsyncMock(side_effect=errors.QuorumUnavailableError("it has not caught up"))
    with closing(NodeStore.open(tmp_path, cluster_id="c1", node=1)) as store:
        store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
        runtime = Mock(store=store, replicas={GROUP: Mock(read=read)})
        repairer = Mock(run_round=AsyncMock())
        verifier = ReplicaVerifier(runtime, repairer, Throttle(BackgroundBudget()), AsyncMock())
        verifier.request(GROUP, DAMAGED_NODE)
        await verifier.run_round()
    assert not verifier.request(GROUP, DAMAGED_NODE)


@pytest.mark.parametrize("is_lacking", [False, True])
async def test_a_quarantine_stays_while_its_shard_lacks_a_body(tmp_path: Path, is_lacking) -> None:
    """Its search may have been incomplete, so not even a full disk deletes it."""
    with closing(NodeStore.open(tmp_path, cluster_id="c1", node=1)) as store:
        store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION, rejoining=True, lost=True)
        survey = SurveyResult(unread=[recovery_service_pb2.UnreadCopies(copy="quarantine")])
        release = QuarantineRelease(
            tmp_path,
            view=Mock(configuration_version=lambda _: 1),
            runtime=Mock(
                store=store,
                replicas={},
                host=Mock(configuration=lambda _: None),
                wait_durable=AsyncMock(),
            ),
            digests=Mock(are_bodies_missing=lambda _: is_lacking),
            copies=Mock(survey=AsyncMock(return_value=survey)),
            bodies=Mock(missing={}),
            have_peers_verified=AsyncMock(return_value=True),
        )
        await release.begin("a table is damaged")
        assert await release.run_round((), is_in_the_way=True) is not is_lacking


@pytest.mark.parametrize(
    ("available_bytes", "is_in_the_way", "is_verified", "is_released"),
    [
        (0, False, True, True),
        (0, False, False, False),
        (1 << 40, True, True, True),
        (1 << 40, True, False, False),
        (1 << 40, False, True, False),
    ],
)
async def test_a_quarantine_is_deleted_early_only_if_that_is_necessary_and_safe(
    tmp_path: Path, available_bytes: int, is_in_the_way: bool, is_verified: bool, is_released: bool
) -> None:
    """Neither a full disk nor another lost table justifies deleting what may be a last copy."""
    with closing(NodeStore.open(tmp_path, cluster_id="c1", node=1)) as store:
        store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION, rejoining=True, lost=True)
        copy_space = SimpleNamespace(measure_available_bytes=lambda: available_bytes)
        reasons_at_flush = []
        flush = AsyncMock(
            side_effect=lambda: reasons_at_flush.append(quarantine.read_reason(tmp_path))
        )
        release = QuarantineRelease(
            tmp_path,
            view=Mock(),
            runtime=Mock(store=store, replicas={}, copy_space=copy_space, wait_durable=flush),
            digests=Mock(are_bodies_missing=lambda _: False),
            copies=Mock(survey=AsyncMock(return_value=SurveyResult())),
            bodies=Mock(missing={}),
            have_peers_verified=AsyncMock(return_value=is_verified),
        )
        await release.begin("a table is damaged")
        assert await release.run_round((), is_in_the_way=is_in_the_way) is is_released
    assert (quarantine.read_reason(tmp_path) is None) is is_released
    assert reasons_at_flush == ["a table is damaged"] * is_released


@pytest.mark.parametrize(
    "obstacle", ["", "stopped", "no leader", "lagging", "unsearched", "rejoining"]
)
async def test_a_quarantine_is_deleted_after_consecutive_complete_checks(
    tmp_path: Path, obstacle: str
) -> None:
    """Any sign that a replica may lack something keeps it, and restarts the count."""
    status = SimpleNamespace(leader=2, commit_index=9, deferred_entries=2)
    replica = SimpleNamespace(is_witness=False, applied_index=7)
    with closing(NodeStore.open(tmp_path, cluster_id="c1", node=1)) as store:
        store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
        runtime = Mock(store=store, replicas={GROUP: replica}, wait_durable=AsyncMock())
        runtime.host.status.return_value = status
        runtime.copy_space.measure_available_bytes.return_value = 1 << 40
        repairer = Mock(missing={})
        release = QuarantineRelease(
            tmp_path,
            view=Mock(),
            runtime=runtime,
            digests=Mock(are_bodies_missing=lambda _: False),
            copies=Mock(survey=AsyncMock(return_value=SurveyResult())),
            bodies=repairer,
            have_peers_verified=AsyncMock(return_value=False),
        )
        await release.begin("a table is damaged")
        obstacles = {
            "": nullcontext(),
            "stopped": patch.object(runtime.host, "status", return_value=None),
            "no leader": patch.object(status, "leader", 0),
            "lagging": patch.object(replica, "applied_index", 6),
            "unsearched": patch.object(repairer, "has_searched", return_value=False),
            "rejoining": patch.object(store, "is_lost", return_value=True),
        }
        for _ in range(COMPLETE_CHECKS - 1):
            assert not await release.run_round((), is_in_the_way=False)
        with obstacles[obstacle]:
            assert await release.run_round((), is_in_the_way=False) is not bool(obstacle)
        if obstacle:
            for number in range(1, COMPLETE_CHECKS + 1):
                is_released = await release.run_round((), is_in_the_way=False)
                assert is_released == (number == COMPLETE_CHECKS)
    assert quarantine.read_reason(tmp_path) is None
