"""Tests of the recovery plan for a shard that lost its majority, and of the resulting map."""

from __future__ import annotations

import pytest

from mailraft.cluster.control.meta.machine import EPOCHS_LOST_MAX, NODES_LOST_MAX
from mailraft.cluster.control.observed import Record, RecordForced
from mailraft.cluster.control.plan import plan as next_actions
from mailraft.cluster.ops.recovery import Lost, NoSuchCopyError, condition, plan
from mailraft.internal.v1 import meta_pb2, raft_pb2
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import META_GROUP, replica_id
from mailraft.node.consensus.forcing import FORCED_VERSION, successor
from mailraft.v1 import cluster_pb2
from meta_driver import Meta, first_map, refused
from seen_cluster import seen

CLUSTER = first_map(count=3, shards=1)
SHARD = 1


def replica(node: int, last: int, *, term: int = 3, **more: object) -> pb.SurveyedReplica:
    """Return a surveyed replica of a three-voter shard that has no contact with a leader."""
    told = pb.SurveyedReplica(
        group=SHARD,
        replica_id=replica_id(node, 1),
        term=term,
        last_term=term,
        last_index=last,
        commit_index=last - 1,
        configuration=raft_pb2.Configuration(
            format=1, version=1, voters=[replica_id(each, 1) for each in (1, 2, 3)]
        ),
    )
    for name, value in more.items():
        setattr(told, name, value)
    return told


def judged(*replicas: pb.SurveyedReplica) -> Lost | None:
    """Return the recovery plan for the shard if only the given replicas' nodes respond."""
    told = {
        node: pb.SurveyResponse(
            node_id=node,
            replicas=[each for each in replicas if each.replica_id >> 32 == node and not each.copy],
            copies=[each for each in replicas if each.replica_id >> 32 == node and each.copy],
        )
        for node in {each.replica_id >> 32 for each in replicas}
    }
    made = plan(CLUSTER, told)
    return next((each for each in made.lost if each.group == SHARD), None)


def survivor(lost: Lost | None) -> int:
    """Return the node whose copy the plan chooses, or 0 if there is none."""
    assert lost is not None
    return 0 if lost.survivor is None else lost.survivor.replica_id >> 32


def test_a_shard_that_can_elect_a_leader_is_left_alone() -> None:
    """No recovery is planned if two of three voters respond, or if one reports a leader."""
    assert judged(replica(1, 10), replica(2, 9)) is None
    assert judged(replica(1, 10, leader=replica_id(2, 1))) is None


def test_the_most_up_to_date_log_is_chosen() -> None:
    """A higher term beats a higher index, and a rejoining voter's log counts but not its vote."""
    assert survivor(judged(replica(1, 10))) == 1
    forgetful = replica(3, 12, amnesic=True)
    assert survivor(judged(replica(1, 10), forgetful)) == 3
    assert survivor(judged(replica(1, 10, term=4), forgetful)) == 1


def test_the_plan_reports_what_is_abandoned_and_what_is_known_committed() -> None:
    """The plan lists the abandoned nodes, including one that responds but is not chosen."""
    lost = judged(replica(1, 10), replica(3, 7, amnesic=True))
    assert lost is not None
    assert lost.given_up == [2, 3]
    assert lost.able == 1
    assert lost.committed == 9
    assert lost.others == {replica_id(3, 1): 3}


def test_an_empty_disk_is_not_chosen() -> None:
    """Neither an empty replica nor a stopped one that release 0.3.0 cannot describe is chosen."""
    assert survivor(judged(replica(1, 1, term=0, amnesic=True))) == 0
    silent = pb.SurveyedReplica(group=SHARD, replica_id=replica_id(1, 1), stopped=True)
    lost = judged(silent)
    assert survivor(lost) == 0
    assert lost is not None
    assert condition(lost.copies[0], lost.line) == "stopped, has no log"


def aside(node: int, last: int, *, term: int = 3) -> pb.SurveyedReplica:
    """Return a surveyed copy in the quarantine of a node."""
    return replica(node, last, term=term, copy="quarantine", stopped=True, damage="a bit")


def test_the_most_advanced_copy_is_chosen_wherever_it_is() -> None:
    """A longer quarantined copy beats a running replica, and an intact one wins a tie.

    The plan lists all copies, most advanced first.
    """
    refilling = replica(1, 5, refilling=True, amnesic=True)
    lost = judged(refilling, aside(1, 20), replica(2, 19))
    assert lost is not None
    assert lost.survivor == aside(1, 20)
    assert [each.last_index for each in lost.copies] == [20, 19, 5]
    assert lost.others == {replica_id(2, 1): 1}
    assert lost.given_up == [2, 3]
    told = [condition(each, lost.line) for each in lost.copies]
    assert told == ["quarantined: a bit", "runs", "is being rebuilt after damage"]
    same = judged(aside(1, 20), replica(2, 20, stopped=True), replica(3, 20))
    assert survivor(same) == 3


def test_an_operator_may_choose_another_copy() -> None:
    """An operator can choose any listed copy, but not a missing or empty one."""
    told = pb.SurveyResponse(
        node_id=1, replicas=[replica(1, 5)], copies=[aside(1, 20), aside(1, 1, term=0)]
    )
    made = plan(CLUSTER, {1: told})
    for copy, last in (("", 5), ("quarantine", 20)):
        [chosen] = [each for each in made.choose(SHARD, 1, copy).lost if each.group == SHARD]
        assert chosen.survivor is not None
        assert chosen.survivor.last_index == last
    for node, copy in ((2, ""), (1, "kept/1")):
        with pytest.raises(NoSuchCopyError, match="has no usable copy"):
            made.choose(SHARD, node, copy)


def test_an_abandoned_history_is_never_chosen_again() -> None:
    """A replica from before the shard was forced is not chosen, however long its log is."""
    forced = replica(2, 20)
    forced.replica_id = successor(forced.replica_id)
    forced.configuration.version = FORCED_VERSION
    forced.configuration.voters[:] = [forced.replica_id, replica_id(3, 9)]
    assert survivor(judged(replica(1, 90), forced)) == 2


def test_the_meta_group_comes_first_and_silent_nodes_are_named() -> None:
    """With one of three nodes left, the plan covers every group, starting with the meta group."""
    meta = replica(1, 5)
    meta.group = META_GROUP
    told = {1: pb.SurveyResponse(node_id=1, replicas=[replica(1, 10), meta])}
    made = plan(CLUSTER, told)
    assert [each.group for each in made.lost] == [META_GROUP, SHARD]
    assert made.silent == made.given_up == [2, 3]


def test_numbers_that_lost_replicas_may_have_assigned_are_not_reused() -> None:
    """Recording a forced meta group skips epochs, node ids and incarnations, and is idempotent."""
    meta = Meta(first_map(count=3))
    epoch, incarnation = meta.map.epoch, meta.head.next_incarnation
    told = cluster_pb2.Shard(id=META_GROUP, configuration_version=FORCED_VERSION)
    told.replicas.add(replica_id=successor(replica_id(1, 1)), node_id=1)
    for _ in range(2):
        meta.run(record_forced=meta_pb2.RecordShard(shard=told))
    assert meta.map.epoch == epoch + EPOCHS_LOST_MAX
    assert meta.head.next_node_id == 4 + NODES_LOST_MAX
    assert meta.head.next_incarnation > incarnation
    assert meta.on(META_GROUP) == [1]
    told.id = SHARD
    assert refused(meta.run(record_forced=meta_pb2.RecordShard(shard=told))) == "BAD_FIELD"


def test_the_controller_records_what_was_forced() -> None:
    """The controller records a forced meta group specially, and a forced shard as a normal
    change.
    """
    cluster = seen()
    for group in (META_GROUP, SHARD):
        report = next(
            each for each in cluster.reports[1].replicas if each.group == group and each.leading
        )
        report.replica_id = successor(report.replica_id)
        report.configuration_committed = True
        report.configuration.CopyFrom(
            raft_pb2.Configuration(version=FORCED_VERSION, voters=[report.replica_id])
        )
    actions = {type(each): each for each in next_actions(cluster) if hasattr(each, "shard")}
    assert actions[RecordForced].shard.id == META_GROUP
    assert actions[Record].shard.id == SHARD
