"""Tests that the controller gives replicas to new nodes that have the setting auto_rebalance."""

from __future__ import annotations

from dataclasses import replace

import pytest

from mailraft.cluster.control.observed import ClusterObservation, StartJobAction
from mailraft.cluster.control.plan import plan
from mailraft.internal.v1 import control_pb2, meta_pb2
from mailraft.v1 import cluster_pb2, job_pb2
from observed_cluster import make_observation, with_silent_node


def _add_node(observed: ClusterObservation, *, automatic: bool = True) -> ClusterObservation:
    number = len(observed.map.nodes) + 1
    observed.map.nodes.add(
        id=number,
        name=f"n{number}",
        address=f"h{number}:7400",
        state=cluster_pb2.NODE_STATE_ACTIVE,
        weight_milli=1000,
    )
    report = control_pb2.ReportResponse(node_id=number, auto_rebalance=automatic)
    return replace(
        observed,
        reports={**observed.reports, number: report},
        report_age_s={**observed.report_age_s, number: 0.1},
    )


def _starts_rebalance(observed: ClusterObservation) -> bool:
    return any(
        isinstance(each, StartJobAction) and each.spec.HasField("rebalance")
        for each in plan(observed)
    )


@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_a_new_node_starts_a_rebalance_only_if_it_asks(nodes: int) -> None:
    """A node that was added by hand still waits for `mailraft rebalance start`."""
    assert _starts_rebalance(_add_node(make_observation(nodes)))
    assert not _starts_rebalance(_add_node(make_observation(nodes), automatic=False))


def test_an_unreachable_or_drained_node_starts_no_rebalance() -> None:
    """A node that cannot accept replicas does not cause a job at every tick."""
    observed = _add_node(make_observation())
    assert not _starts_rebalance(with_silent_node(observed, 4))
    observed.map.nodes[3].state = cluster_pb2.NODE_STATE_DRAINED
    assert not _starts_rebalance(observed)


def test_no_second_rebalance_starts() -> None:
    """The running rebalance already takes the new node into account."""
    job = job_pb2.Job(id="j1", spec={"rebalance": {}}, state=job_pb2.JOB_STATE_RUNNING)
    observed = replace(_add_node(make_observation()), jobs=[meta_pb2.MetaJobRecord(job=job)])
    assert not _starts_rebalance(observed)


@pytest.mark.parametrize("nodes", [1, 2, 3, 9])
def test_a_balanced_cluster_is_left_alone(nodes: int) -> None:
    """Nothing starts if there are too few hosts for more replicas, or more nodes than replicas."""
    observed = make_observation(nodes)
    for report in observed.reports.values():
        report.auto_rebalance = True
    assert not _starts_rebalance(observed)


def test_an_interrupted_growth_is_resumed() -> None:
    """A node that has some replicas receives more while a shard has too few."""
    observed = make_observation()
    observed.reports[3].auto_rebalance = True
    shard = observed.map.shards[0]
    del shard.replicas[[each.node_id for each in shard.replicas].index(3)]
    assert _starts_rebalance(observed)
