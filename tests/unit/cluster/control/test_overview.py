"""Tests of the cluster status that the controller computes, and of how the CLI formats it."""

from __future__ import annotations

import pytest

from mailraft.cluster.cli import describe
from mailraft.cluster.control.overview import CLOCK_OFF_MS_MAX, build_overview
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.status import ClusterStatus, ResourceNotFoundError
from mailraft.v1 import admin_pb2, cluster_pb2
from observed_cluster import GIB, SHARDS, make_observation, with_silent_node


def list_alarm_ids(status: admin_pb2.GetClusterStatusResponse) -> list[str]:
    """Return the IDs of all alarms, in order."""
    return [alarm.id for alarm in status.alarms]


def test_a_healthy_cluster() -> None:
    """A healthy cluster has no alarms and exit status 0, and its counts exclude the meta group."""
    cluster = ClusterStatus(build_overview(make_observation()))
    assert cluster.summary == "OK epoch=1 nodes=3/3 shards=2 under_replicated=0 no_leader=0"
    assert cluster.exit_code == ExitCode.OK
    assert [(each.replicas, each.leaders) for each in cluster.nodes] == [(2, 2), (2, 0), (2, 0)]
    assert [describe.format_shard_name(each.shard.id) for each in cluster.reply.shards] == [
        "meta",
        "s1",
        "s2",
    ]


def test_replicas_of_one_node_in_several_shards_are_distinguished() -> None:
    """Each shard reports its own indexes, although replica IDs are unique only within a shard."""
    status = build_overview(make_observation())
    assert [{at.applied_index for at in each.replicas} for each in status.shards] == [
        {10},
        {11},
        {12},
    ]
    behind = {
        each.node_id: describe.compute_replica_lag(status.shards[1])[each.replica_id]
        for each in status.shards[1].shard.replicas
    }
    assert behind == {1: 0, 2: 2, 3: 2}


def test_an_unfinished_restore() -> None:
    """The alarm names the command, and no other alarm blames the shards that are not installed."""
    observed = make_observation()
    for report in observed.reports.values():
        remaining = [each for each in report.replicas if each.group != 2]
        del report.replicas[:]
        report.replicas.extend(remaining)
    assert "no-leader" in list_alarm_ids(build_overview(observed))
    restore = observed.map.restore
    restore.source_cluster_id = "old"
    restore.pending_shards.append(2)
    [alarm] = build_overview(observed).alarms
    assert (alarm.id, list(alarm.shards)) == ("restore-unfinished", [2])
    assert alarm.severity == admin_pb2.ALARM_SEVERITY_CRITICAL
    assert alarm.message.endswith("mailraft restore cluster --store STORE --of old")
    restore.at_time_ms = 1_500
    restore.backup_id = "b1"
    [alarm] = build_overview(observed).alarms
    assert alarm.message.endswith("--of old --at 1970-01-01T00:00:01.500Z --backup b1")


def test_an_unreachable_follower() -> None:
    """An unreachable follower makes the cluster DEGRADED, with warnings that name it and its
    shards.
    """
    cluster = ClusterStatus(build_overview(with_silent_node(make_observation(), 3)))
    assert cluster.summary == "DEGRADED epoch=1 nodes=2/3 shards=2 under_replicated=2 no_leader=0"
    assert cluster.exit_code == ExitCode.FAILED
    assert list_alarm_ids(cluster.reply) == ["under-replicated", "node-silent/3"]
    assert cluster.reply.alarms[0].shards == [0, 1, 2]
    assert cluster.reply.alarms[1].message == "n3 has not responded for 12 s"
    assert describe.format_live_replicas(cluster.shard(1)) == "2/3"


def test_an_unreachable_leader() -> None:
    """An unreachable leader makes the cluster UNAVAILABLE, and the no-leader alarm comes first."""
    cluster = ClusterStatus(build_overview(with_silent_node(make_observation(), 1)))
    assert cluster.health == "UNAVAILABLE"
    assert cluster.exit_code == ExitCode.UNAVAILABLE
    assert list_alarm_ids(cluster.reply) == ["no-leader", "under-replicated", "node-silent/1"]
    assert [describe.format_shard_state(each) for each in cluster.shards] == ["NO LEADER"] * SHARDS


def test_a_leader_without_a_majority() -> None:
    """A leader without a reachable majority raises the no-leader alarm, because it cannot
    commit.
    """
    status = build_overview(with_silent_node(with_silent_node(make_observation(), 2), 3))
    assert list_alarm_ids(status)[0] == "no-leader"


def test_a_removed_node_raises_no_alarm() -> None:
    """A removed node raises no alarm and is not counted, but its name can still be looked up."""
    before = make_observation(4)
    before.map.nodes[3].state = cluster_pb2.NODE_STATE_REMOVED
    for group in (before.map.meta, *before.map.shards):
        kept = [each for each in group.replicas if each.node_id != 4]
        del group.replicas[:]
        group.replicas.extend(kept)
    cluster = ClusterStatus(build_overview(with_silent_node(before, 4)))
    assert not any("/4" in alarm for alarm in list_alarm_ids(cluster.reply))
    assert len(cluster.nodes) == 3
    assert cluster.name(4) == "n4"
    with pytest.raises(ResourceNotFoundError, match="no such node 'n4'"):
        cluster.node("n4")


def test_fewer_hosts_than_replicas() -> None:
    """A single-node cluster is not under-replicated, because it can hold only one replica per
    shard.
    """
    assert build_overview(make_observation(1)).alarms == []


@pytest.mark.parametrize(
    ("alarm", "message"),
    [
        ("replica-stopped/2", "n2 has stopped its replicas of s1"),
        ("replica-differs/2", "n2 has diverged from its peers in s1"),
        ("damaged/2", "n2 has damaged data of which there is no other copy: a file"),
        ("repairing/2", "n2 is fetching 1 replicas again from its peers: a file"),
        ("disk-nearly-full/2", "n2 has 86% of its disk used"),
        (
            "disk-full/2",
            (
                "n2 has a full disk: its shards accept new mail only while a majority of their "
                "replicas has free space"
            ),
        ),
        ("clock-off/2", "n2 has a clock that is off by -11 s"),
        ("disk-slow/2", "n2 has a slow disk: a flush takes 400 ms"),
        ("node-slow/2", "n2 is slow: its event loop lags by up to 2000 ms"),
    ],
)
def test_a_node_that_reports_a_problem(alarm: str, message: str) -> None:
    """Each kind of problem raises its own alarm, only for the node that reports it."""
    before = make_observation()
    report = before.reports[2]
    replica = next(each for each in report.replicas if each.group == 1)
    match alarm.partition("/")[0]:
        case "replica-stopped":
            replica.stopped = True
        case "replica-differs":
            leading = next(each for each in before.reports[1].replicas if each.group == 1)
            leading.differing.append(replica.replica_id)
        case "damaged":
            report.damage = "a file"
        case "repairing":
            report.repairing, replica.fetching = "a file", True
        case "disk-nearly-full":
            report.disk_free_bytes = 14 * GIB
        case "disk-full":
            report.disk_full = True
        case "disk-slow":
            report.flush_ms = 400
        case "node-slow":
            report.loop_lag_ms = 2_000
        case _:
            report.clock_ahead_ms = -CLOCK_OFF_MS_MAX - 1_000
    status = build_overview(before)
    [node_alarm] = [each for each in status.alarms if each.node_id]
    assert (node_alarm.id, node_alarm.message) == (alarm, message)
    is_critical = alarm == "damaged/2"
    assert describe.format_severity(node_alarm) == ("critical" if is_critical else "warning")


@pytest.mark.parametrize(("level", "command"), [(5, "upgrade finalize"), (6, "clock rewind")])
def test_wrong_clocks_raise_alarms(level: int, command: str) -> None:
    """A shard whose clock blocks all writes is critical, and its alarm names the remedy."""
    observed = make_observation()
    observed.map.feature_level = level
    clocks = observed.reports[1].clocks
    clocks.ahead_groups.append(1)
    clocks.ahead_ms = 8 * 86_400_000
    clocks.client_ahead_ms = 7_200_000
    alarms = {each.id: each for each in build_overview(observed).alarms}
    assert alarms["shard-clock-ahead"].severity == admin_pb2.ALARM_SEVERITY_CRITICAL
    assert command in alarms["shard-clock-ahead"].message
    assert "+7200 s" in alarms["client-clock-off"].message


def test_many_shards_are_not_all_named() -> None:
    """An alarm's message names only a few shards, but its `shards` field lists all of them."""
    before = make_observation()
    for number in range(3, 20):
        before.map.shards.add().CopyFrom(before.map.shards[0])
        before.map.shards[-1].id = number
    [alarm] = [each for each in build_overview(before).alarms if each.id == "no-leader"]
    assert alarm.message == "17 shards have no leader with a quorum: s3 s4 s5 s6 s7 and 12 more"
    assert len(alarm.shards) == 17


def test_nodes_are_found_by_name_or_number() -> None:
    """A node is found by name or number, and the error for an unknown one lists the existing
    nodes.
    """
    cluster = ClusterStatus(build_overview(make_observation()))
    assert cluster.node("n2").node.id == cluster.node("2").node.id == 2
    with pytest.raises(ResourceNotFoundError) as caught:
        cluster.node("n9")
    assert (caught.value.exit_code, caught.value.hint) == (
        ExitCode.NOT_FOUND,
        "the nodes are n1 n2 n3",
    )
    with pytest.raises(ResourceNotFoundError, match="no shard 3"):
        cluster.shard(3)


@pytest.mark.parametrize(
    ("count", "expected_text"),
    [
        (0, "0 B"),
        (1023, "1023 B"),
        (1536, "1.5 KiB"),
        (4_402_341_478, "4.1 GiB"),
        (1 << 51, "2048.0 TiB"),
    ],
)
def test_sizes(count: int, expected_text: str) -> None:
    """Sizes are formatted with the largest binary unit that fits."""
    assert describe.format_size(count) == expected_text
