"""Tests of the meta group's state machine: bootstrap, request handling, nodes and shards."""

from __future__ import annotations

import uuid

import pytest

from dict_view import DictView
from mailraft.cluster.control.meta import machine, nodes, state
from mailraft.cluster.control.metagroup import compute_fingerprint
from mailraft.cluster.control.topology import mapfile
from mailraft.internal.v1 import command_pb2, meta_pb2
from mailraft.node.common.interfaces import Entry, EntryKind, Proposal, replica_id
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.errors import UnknownFormatError
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import admin_pb2, cluster_pb2, job_pb2
from meta_driver import (
    ACTIVE,
    DRAINED,
    DRAINING,
    LEAVING,
    REMOVED,
    START_MS,
    VOTER,
    MetaDriver,
    get_rejection_reason,
    make_initial_map,
    node,
    request_id,
)

# ---- bootstrap -----------------------------------------------------------------------------------


def test_the_initial_map_bootstraps_the_state_once() -> None:
    """The bootstrap adopts the initial map and marks stateless 0.1.0 nodes active.

    A second is a no-op.
    """
    first = make_initial_map()
    first.nodes[0].state = cluster_pb2.NODE_STATE_UNSPECIFIED
    meta = MetaDriver(first)
    assert [each.state for each in meta.map.nodes] == [ACTIVE] * 4
    assert meta.map.shards == first.shards
    assert meta.map.slots == first.slots
    assert meta.map.meta == first.meta
    rows = dict(meta.views[0].rows)
    assert meta.run(bootstrap=meta_pb2.BootstrapMeta(map=make_initial_map(5))).HasField("done")
    assert meta.views[0].rows == rows


def test_commands_before_the_bootstrap_are_rejected() -> None:
    """Before the bootstrap, commands fail with the retryable error NO_LEADER."""
    meta = MetaDriver()
    assert state.build_cluster_map(meta.views[0]) is None
    assert get_rejection_reason(meta.admit(node(1))) == "NO_LEADER"
    assert get_rejection_reason(meta.change("concurrent_moves", concurrent_moves=3)) == "NO_LEADER"
    assert get_rejection_reason(meta.begin(rebalance=job_pb2.RebalanceSpec())) == "NO_LEADER"


@pytest.mark.parametrize(
    "payload",
    [
        meta_pb2.MetaBatch(format=2).SerializeToString(),
        meta_pb2.MetaBatch(
            format=1, commands=[meta_pb2.MetaCommand(time_ms=1)]
        ).SerializeToString(),
    ],
)
def test_an_entry_from_a_later_version_stops_the_replica(payload: bytes) -> None:
    """An unknown format or command raises UnknownFormatError instead of being guessed at."""
    with pytest.raises(UnknownFormatError):
        machine.MetaStateMachine().apply(DictView(), Entry(1, 1, EntryKind.COMMAND, payload))


def test_only_valid_commands_are_encoded() -> None:
    """An invalid command fails when it is proposed, so that it never reaches the log."""
    with pytest.raises(ValueError, match="no known action"):
        machine.MetaStateMachine().encode([Proposal(meta_pb2.MetaCommand())])
    with pytest.raises(TypeError):
        machine.MetaStateMachine().encode([Proposal(command_pb2.Command())])
    assert machine.MetaStateMachine().apply(DictView(), Entry(1, 1, EntryKind.NOOP)).effects == ()


# ---- requests


def test_a_retry_returns_the_same_reply_and_changes_nothing() -> None:
    """A retried request gets its original reply, even if the state has changed since."""
    meta = MetaDriver(make_initial_map())
    first = meta.admit(node(5), request_id=request_id())
    meta.set_state(5, DRAINING)
    rows = dict(meta.views[0].rows)
    assert meta.admit(node(5), request_id=request_id()) == first
    assert meta.views[0].rows == rows


def test_a_request_id_identifies_one_request() -> None:
    """A request ID is rejected if it is reused for other content, is not a UUIDv7, or is too
    old.
    """
    meta = MetaDriver(make_initial_map())
    meta.admit(node(5), request_id=request_id())
    other = meta_pb2.MetaCommand(
        time_ms=START_MS,
        request_id=request_id(),
        fingerprint=b"other",
        admit_node=meta_pb2.AdmitNode(node=node(6)),
    )
    assert get_rejection_reason(meta.apply(other)[0]) == "REQUEST_ID_REUSED"
    assert (
        get_rejection_reason(meta.admit(node(6), request_id=uuid.UUID(int=4).bytes)) == "BAD_FIELD"
    )
    old = request_id(START_MS - rules.REQUEST_ID_WINDOW_MS - 1)
    assert get_rejection_reason(meta.admit(node(6), request_id=old)) == "REQUEST_ID_TOO_OLD"


def test_a_rejection_is_not_remembered() -> None:
    """A rejected request can be retried under the same ID, because it changed nothing."""
    meta = MetaDriver(make_initial_map())
    assert (
        get_rejection_reason(meta.admit(node(5, name="n1"), request_id=request_id()))
        == "NODE_EXISTS"
    )
    assert get_rejection_reason(meta.admit(node(5), request_id=request_id())) == ""


def test_a_fingerprint_covers_only_the_content_of_a_request() -> None:
    """A request's fingerprint ignores request_id and validate_only."""
    request = admin_pb2.DrainNodeRequest(node_id=1, request_id=b"1", validate_only=True)
    assert compute_fingerprint(request) == compute_fingerprint(
        admin_pb2.DrainNodeRequest(node_id=1)
    )
    assert compute_fingerprint(request) != compute_fingerprint(
        admin_pb2.DrainNodeRequest(node_id=2)
    )


def test_a_preview_returns_the_reply_without_changing_anything() -> None:
    """A validate_only request runs the same code on a transaction that is discarded."""
    meta = MetaDriver(make_initial_map())
    rows = dict(meta.views[0].rows)
    command = meta_pb2.MetaCommand(
        time_ms=START_MS, request_id=request_id(), admit_node=meta_pb2.AdmitNode(node=node(5))
    )
    preview = machine.run(Transaction(meta.views[0]), command)
    assert preview.node.id == 5
    assert meta.views[0].rows == rows
    assert meta.apply(command) == [preview]


def test_if_epoch_makes_a_command_conditional() -> None:
    """A command with an outdated if_epoch is rejected, and the error reports the current epoch."""
    meta = MetaDriver(make_initial_map())
    epoch = meta.map.epoch
    stale = meta.run(if_epoch=epoch + 1, admit_node=meta_pb2.AdmitNode(node=node(5)))
    assert get_rejection_reason(stale) == "EPOCH_MISMATCH"
    assert [(each.key, each.value) for each in stale.refusal.metadata] == [("epoch", str(epoch))]
    assert (
        get_rejection_reason(meta.run(if_epoch=epoch, admit_node=meta_pb2.AdmitNode(node=node(5))))
        == ""
    )


def test_commands_of_one_entry_see_each_other() -> None:
    """Each command of an entry sees the effects of earlier ones, and a rejected one has none."""
    meta = MetaDriver(make_initial_map())
    replies = meta.apply(
        *(
            meta_pb2.MetaCommand(time_ms=START_MS, admit_node=meta_pb2.AdmitNode(node=given))
            for given in (node(5), node(6, address="n5:1"), node(7))
        )
    )
    assert [get_rejection_reason(each) for each in replies] == ["", "NODE_EXISTS", ""]
    assert [each.node.id for each in replies] == [5, 0, 6]
    assert meta.map.epoch == replies[-1].epoch


# ---- nodes


def test_node_numbers_are_never_reused() -> None:
    """Adding the same node again is idempotent, but a removed node gets a new number."""
    meta = MetaDriver(make_initial_map())
    assert meta.admit(node(5)).node.id == 5
    epoch = meta.map.epoch
    assert meta.admit(node(5)).node.id == 5
    assert meta.map.epoch == epoch
    meta.set_state(5, REMOVED)
    again = meta.admit(node(5))
    assert again.node.id == 6
    assert again.node.state == ACTIVE
    mapfile.check(meta.map)


@pytest.mark.parametrize(
    ("invalid_node", "reason"),
    [
        (node(5, name="n1"), "NODE_EXISTS"),
        (node(5, address="n1:1"), "NODE_EXISTS"),
        (node(5, name=""), "BAD_FIELD"),
        (node(5, name="N5"), "BAD_FIELD"),
        (node(5, name="n" * 64), "BAD_FIELD"),
        (node(5, address="n5"), "BAD_FIELD"),
        (node(5, address="n5:70000"), "BAD_FIELD"),
        (node(5, address="n 5:1"), "BAD_FIELD"),
        (node(5, address="n" * 300 + ":1"), "BAD_FIELD"),
        (node(5, zone="z" * 64), "BAD_FIELD"),
        (node(5, host="h" * 64), "BAD_FIELD"),
        (node(5, weight_milli=nodes.WEIGHT_MAX_MILLI + 1), "BAD_FIELD"),
    ],
    ids=str,
)
def test_an_invalid_node_is_rejected(invalid_node: cluster_pb2.Node, reason: str) -> None:
    """An invalid or duplicate node is rejected without consuming a node number."""
    meta = MetaDriver(make_initial_map())
    before = meta.head
    assert get_rejection_reason(meta.admit(invalid_node)) == reason
    assert meta.head == before


def test_the_number_of_nodes_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node limit is enforced, and removed nodes do not count toward it."""
    monkeypatch.setattr(nodes, "NODES_MAX", 5)
    meta = MetaDriver(make_initial_map())
    meta.admit(node(5))
    assert get_rejection_reason(meta.admit(node(6))) == "LIMIT_REACHED"
    meta.set_state(5, REMOVED)
    assert get_rejection_reason(meta.admit(node(6))) == ""


def test_a_node_updates_its_version_and_address() -> None:
    """Only a real change increases the epoch, and an invalid or duplicate address is rejected."""
    meta = MetaDriver(make_initial_map())
    epoch = meta.map.epoch
    assert meta.describe(1, "0.2.0").epoch == epoch + 1
    assert meta.describe(1, "0.2.0").epoch == epoch + 1
    assert meta.describe(1, "0.2.0", "n9:9").node.address == "n9:9"
    assert get_rejection_reason(meta.describe(1, "0.2.0", "n2:1")) == "NODE_EXISTS"
    assert get_rejection_reason(meta.describe(1, "0.2.0", "n2:x")) == "BAD_FIELD"
    assert get_rejection_reason(meta.describe(9, "0.2.0")) == "NODE_NOT_FOUND"
    assert meta.map.epoch == epoch + 2


def test_node_state_transitions() -> None:
    """Every transition between two node states is either applied or rejected without any change."""
    allowed = {
        ACTIVE: {DRAINING, LEAVING, REMOVED},
        DRAINING: {ACTIVE, DRAINED, LEAVING, REMOVED},
        DRAINED: {ACTIVE, DRAINING, LEAVING, REMOVED},
        LEAVING: {ACTIVE, REMOVED},
    }
    paths = {ACTIVE: [], DRAINING: [DRAINING], DRAINED: [DRAINING, DRAINED], LEAVING: [LEAVING]}
    for before, path in paths.items():
        for after in (ACTIVE, DRAINING, DRAINED, LEAVING, REMOVED):
            meta = MetaDriver(make_initial_map())
            meta.admit(node(5))
            for step in path:
                assert get_rejection_reason(meta.set_state(5, step)) == ""
            epoch = meta.map.epoch
            reply = meta.set_state(5, after)
            if after == before:
                assert reply.epoch == epoch
            elif after in allowed[before]:
                assert reply.node.state == after
                assert reply.epoch == epoch + 1
            else:
                assert get_rejection_reason(reply) == "BAD_FIELD"
                assert meta.map.epoch == epoch
    assert (
        get_rejection_reason(
            MetaDriver(make_initial_map()).set_state(1, cluster_pb2.NODE_STATE_UNSPECIFIED)
        )
        == "BAD_FIELD"
    )


def test_only_an_empty_node_can_be_removed() -> None:
    """A node can be removed only if it has no replica and no incoming move, and removal is
    final.
    """
    meta = MetaDriver(make_initial_map())
    assert (
        get_rejection_reason(meta.set_state(meta.list_hosting_nodes(1)[0], REMOVED))
        == "JOB_CONFLICT"
    )
    new = meta.admit(node(5)).node.id
    moving = meta.move(1, meta.list_hosting_nodes(1)[0], new)
    assert get_rejection_reason(meta.set_state(new, REMOVED)) == "JOB_CONFLICT"
    meta.advance(moving.job.job, job_pb2.JOB_STATE_CANCELLED)
    assert get_rejection_reason(meta.set_state(new, REMOVED)) == ""
    assert get_rejection_reason(meta.set_state(new, ACTIVE)) == "NODE_NOT_FOUND"


# ---- shards


def test_a_newer_configuration_is_recorded_and_an_older_one_is_not() -> None:
    """Recording an outdated or already known configuration changes nothing."""
    meta = MetaDriver(make_initial_map())
    epoch = meta.map.epoch
    meta.record(1, 5, 1, 2, 3, learners=(4,))
    assert meta.map.epoch == epoch + 1
    for version in (4, 5):
        meta.record(1, version, 1, 2)
        assert meta.list_hosting_nodes(1) == [1, 2, 3, 4]
    assert meta.map.epoch == epoch + 1
    meta.record(1, 6, 1, 2, 4)
    assert meta.list_hosting_nodes(1) == [1, 2, 4]
    mapfile.check(meta.map)


def test_an_invalid_replica_list_is_rejected() -> None:
    """A replica list is rejected if it is empty, repeats a node, or names an unknown or wrong
    node.
    """
    meta = MetaDriver(make_initial_map())
    before = meta.map
    assert get_rejection_reason(meta.record(1, 9, 1, 2, 77)) == "NODE_NOT_FOUND"  # type: ignore[arg-type]
    assert get_rejection_reason(meta.record(1, 9, 1, 2, 2)) == "BAD_FIELD"  # type: ignore[arg-type]
    assert get_rejection_reason(meta.record(1, 9)) == "BAD_FIELD"  # type: ignore[arg-type]
    assert get_rejection_reason(meta.record(9, 9, 1)) == "SHARD_NOT_FOUND"  # type: ignore[arg-type]
    foreign = cluster_pb2.Shard(id=1, configuration_version=9)
    foreign.replicas.add(replica_id=replica_id(2, 1), node_id=1, role=VOTER)
    reply = meta.run(record_shard=meta_pb2.RecordShard(shard=foreign))
    assert get_rejection_reason(reply) == "BAD_FIELD"
    assert meta.map == before


def test_leader_hints_are_not_kept() -> None:
    """Leader hints are not stored in the meta state, because they are transient."""
    meta = MetaDriver(make_initial_map())
    given = cluster_pb2.Shard(id=1, configuration_version=9)
    given.leader.node_id = 1
    given.replicas.add(replica_id=replica_id(1, 1), node_id=1, role=VOTER)
    meta.run(record_shard=meta_pb2.RecordShard(shard=given))
    assert not meta.map.shards[0].HasField("leader")
