"""The preview of a forced recovery states how old the surviving data may be."""

from __future__ import annotations

import pytest

from mailraft.cluster.cli.operate.data_age import print_data_age
from mailraft.cluster.ops.recovery import LostGroup, RecoveryPlan
from mailraft.internal.v1 import recovery_service_pb2
from mailraft.v1 import cluster_pb2


def lose(group: int, **times_ms: int) -> LostGroup:
    """Return a group of which one of three replicas has survived."""
    survivor = recovery_service_pb2.SurveyedReplica(replica_id=3, last_term=1, **times_ms)
    return LostGroup(group, (1, 2, 3), 1, survivor, [survivor], 0)


def test_the_oldest_data_counts_and_an_unknown_age_is_named(capsys: pytest.CaptureFixture) -> None:
    """A shard whose node has restarted is not covered by the figures of the others."""
    lost = [
        lose(1, data_age_ms=61_001, leader_heard_ms=60_000),
        lose(2, data_age_ms=50_000, leader_heard_ms=45_000),
        lose(3, leader_heard_ms=1_000),
    ]
    print_data_age(RecoveryPlan(cluster_pb2.ClusterMap(), lost, ()))
    unknown, age, lag = capsys.readouterr().out.splitlines()
    assert unknown.endswith("unknown for s3.")
    assert age == "The other survivors have every write that is older than 61.1 s."
    assert "at most 5.0 s behind" in lag
