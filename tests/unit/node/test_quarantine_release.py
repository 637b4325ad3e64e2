"""A quarantine is deleted only if its data exists elsewhere, and is otherwise kept or awaited."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest
from tests.unit.node.test_repairs import LAST_INDEX, run_three_shards

from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import Configuration
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.node.engine.errors import NoSpaceError
from mailraft.node.engine.files import quarantine
from mailraft.node.repair.copies import SurveyResult
from mailraft.node.repair.quarantine_release import COMPLETE_CHECKS, QuarantineRelease

REASON = "a table is damaged"
MOVED = 9  # This shard has left the node since the quarantine began.


@pytest.fixture
async def node(tmp_path):
    """Yield a node with a quarantine, whose replicas have leaders and have caught up."""
    async with run_three_shards(tmp_path) as started:
        started.statuses = {
            group: SimpleNamespace(leader=2, commit_index=LAST_INDEX, deferred_entries=0)
            for group in started.replicas
        }
        started.host.status = started.statuses.get
        started.runtime.copy_space.measure_available_bytes = lambda: 1 << 40
        started.release = build_release(started)
        await started.release.begin(REASON)
        yield started


def build_release(node):
    """Return the object that a starting node creates. Its peers vouch for every replica."""
    parts = node.view, node.runtime, node.peers, node.copies, node.repairs.bodies
    return QuarantineRelease(node.directory, *parts, AsyncMock(return_value=True))


def set_survey(node, group=1, name="quarantine", version=1):
    """Let the survey of the node's stores find one copy of a shard."""
    copy = pb.SurveyedReplica(group=group, copy=name, configuration={"version": version})
    node.copies.survey.return_value = SurveyResult(copies=[copy])


async def run_rounds(node, count=COMPLETE_CHECKS, waiting=(), *, is_in_the_way=False):
    """Run rounds until the quarantine is released, and return what has become of it."""
    for _ in range(count):
        if await node.release.run_round(waiting, is_in_the_way=is_in_the_way):
            assert node.release.reason == ""
            assert quarantine.read_reason(node.directory) is None
            return "kept" if node.copies.kept_names else "deleted"
    assert node.release.reason == quarantine.read_reason(node.directory) == REASON
    return "waiting"


async def test_each_quarantine_has_its_own_reason_checks_and_size(node):
    """The first reason survives a restart, and a full disk does not prevent the copy."""
    await node.release.begin("further damage")
    assert build_release(node).reason == REASON
    assert await run_rounds(node) == "deleted"
    assert build_release(node).reason == ""
    node.store.mark_lost(3)
    node.store.flush()
    with patch.object(node.store, "flush_memtables", side_effect=NoSpaceError("full")) as flush:
        await node.release.begin(REASON)
    flush.assert_called_once()
    size_bytes = quarantine.measure_bytes(node.directory)
    node.runtime.copy_space.measure_available_bytes = lambda: size_bytes
    assert await run_rounds(node, 1) == "waiting"
    node.runtime.copy_space.measure_available_bytes = lambda: size_bytes - 1
    assert await run_rounds(node, 1) == "deleted"


async def test_a_quarantine_without_a_rebuild_waits_for_all_its_checks(node):
    """No peer has been asked to vouch for anything, so no urgency shortens the wait."""
    for _ in range(2):
        assert await run_rounds(node, COMPLETE_CHECKS - 1, is_in_the_way=True) == "waiting"
        assert await run_rounds(node, 1) == "deleted"
        await node.release.begin(REASON)


@pytest.mark.parametrize(
    ("state", "waiting", "outcome"),
    [
        ("stopped", (1,), "deleted"),
        ("stopped", (2,), "waiting"),
        ("lost", (1,), "waiting"),
        ("unopened", (), "waiting"),
    ],
)
async def test_only_a_replica_that_awaits_its_own_rebuild_may_be_incomplete(
    node, state, waiting, outcome
):
    """A replica that has been emptied already has its data in this quarantine."""
    if state == "stopped":
        del node.statuses[1]
    elif state == "lost":
        node.store.mark_lost(1)
    else:
        node.host.remove_group(1)
        del node.replicas[1]
    assert await run_rounds(node, waiting=waiting) == outcome


@pytest.mark.parametrize(
    ("name", "is_pending", "outcome"),
    [("quarantine", True, "waiting"), ("quarantine", False, "kept"), ("kept/1", True, "deleted")],
)
async def test_an_unread_quarantine_may_contain_any_shard(node, name, is_pending, outcome):
    """One shard lacks a body here. The stores that were kept earlier make no difference."""
    unread = pb.UnreadCopies(copy=name, pending=is_pending)
    node.copies.survey.return_value = SurveyResult(unread=[unread])
    node.peers.are_bodies_missing = lambda group: group == 2
    assert await run_rounds(node) == outcome


@pytest.mark.parametrize(
    ("group", "name", "outcome"),
    [(1, "quarantine", "kept"), (2, "quarantine", "deleted"), (1, "kept/1", "deleted")],
)
async def test_a_quarantine_is_kept_if_one_of_its_shards_lacks_a_body(node, group, name, outcome):
    """The search of a damaged store may have been incomplete."""
    node.repairs.bodies.missing.add(1, (2, 0)).record_search(1, 0.0, None)
    set_survey(node, group, name)
    assert await run_rounds(node) == outcome


@pytest.mark.parametrize(
    ("is_served", "is_lacking", "outcome"),
    [(True, False, "deleted"), (False, False, "waiting"), (True, True, "waiting")],
)
async def test_a_shard_that_has_moved_must_be_served_with_all_bodies(
    node, is_served, is_lacking, outcome
):
    """The quarantine may otherwise have its last copy."""
    set_survey(node, MOVED)
    node.peers.is_served = lambda _: is_served
    node.peers.are_bodies_missing = lambda _: is_lacking
    assert await run_rounds(node) == outcome


@pytest.mark.parametrize(
    ("copied", "in_map", "in_log", "outcome"),
    [
        (1, 2, 2, "deleted"),
        (1, FORCED_VERSION, 1, "kept"),
        (1, 1, FORCED_VERSION, "kept"),
        (FORCED_VERSION, FORCED_VERSION, FORCED_VERSION, "deleted"),
    ],
)
async def test_a_quarantine_is_kept_if_its_shard_was_forced_since(
    node, copied, in_map, in_log, outcome
):
    """The forced replica may lack acknowledged mail that the copy has."""
    set_survey(node, version=copied)
    node.view.configuration_version = lambda _: in_map
    with patch.object(node.host, "configuration", return_value=Configuration(in_log, ())):
        assert await run_rounds(node) == outcome
