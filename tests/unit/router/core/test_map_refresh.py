"""Both drivers fetch the cluster map and probe silent leaders by the same rules."""

from contextlib import suppress
from itertools import accumulate

import pytest
from tests.unit.router.core.test_balancer import Clock, make_cluster_map

from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import LEADER_SILENT_S
from mailraft.router.core.leader_probe import PROBE_PAUSE_FIRST_S, PROBE_PAUSE_MAX_S, LeaderProbe
from mailraft.router.core.loads import NodeLoads
from mailraft.router.core.map_refresh import (
    FETCH_NODES_MAX,
    REFRESH_INTERVAL_S,
    CapabilitiesQuery,
    MapQuery,
    MapRefresh,
)
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors


def make_response(epoch: int) -> cluster_pb2.GetClusterMapResponse:
    """Return a response with a cluster map of the given epoch."""
    return cluster_pb2.GetClusterMapResponse(map=cluster_pb2.ClusterMap(epoch=epoch))


def make_balancer(clock: Clock) -> Balancer:
    """Return a balancer for one shard with three replicas."""
    return Balancer(make_cluster_map(), NodeLoads(clock), now=clock)


def test_a_map_query_is_bounded_and_ends_with_the_configured_addresses() -> None:
    """A query sends the known epoch to at most FETCH_NODES_MAX nodes, and then to the seeds."""
    nodes = [f"node{number}" for number in range(2 * FETCH_NODES_MAX)]
    query = MapQuery(nodes, 7, ["node0", "seed"])
    assert query.addresses == [*nodes[:FETCH_NODES_MAX], "seed"]
    assert query.request == cluster_pb2.GetClusterMapRequest(known_epoch=7)


def test_a_map_query_continues_until_a_newer_map_arrives() -> None:
    """A server that fails or has no newer map does not end the query."""
    query = MapQuery(["a", "b", "c"], 7)
    assert not query.record(errors.UnavailableError("connection refused"))
    with pytest.raises(errors.UnavailableError, match="connection refused"):
        query.result()
    assert not query.record(make_response(7))
    assert query.result().epoch == 7
    assert query.record(make_response(8))
    assert query.result().epoch == 8


def test_a_rejected_capabilities_query_has_an_empty_result() -> None:
    """An unreachable server is skipped, but a server that rejects the request ends the query."""
    query = CapabilitiesQuery(["a", "b"])
    assert not query.record(errors.UnavailableError())
    assert query.record(errors.UnimplementedError())
    assert query.result() == cluster_pb2.GetCapabilitiesResponse()


def test_refreshes_are_rate_limited_and_query_suspect_nodes_last() -> None:
    """A refresh cannot start within REFRESH_INTERVAL_S of the last, and prefers healthy nodes."""
    clock = Clock()
    balancer = make_balancer(clock)
    refresh = MapRefresh(balancer)
    assert [refresh.try_start(), refresh.try_start()] == [True, False]
    clock.now_s += 2 * REFRESH_INTERVAL_S
    assert refresh.try_start()
    first, *others = refresh.make_query().addresses
    balancer.loads.mark_suspect(first)
    assert refresh.make_query().addresses == [*others, first]


def test_unresponsive_nodes_cannot_keep_a_refresh_from_the_seeds() -> None:
    """After a refresh runs out of time, the next one starts with the other group of addresses."""
    refresh = MapRefresh(make_balancer(Clock()), ["seed"])

    def run_refresh(attempts: int) -> int:
        query = refresh.make_query()
        for _ in range(attempts):
            query.record(errors.UnavailableError("no response"))
        return query.addresses.index("seed")

    assert [run_refresh(attempts) for attempts in (3, 3, 3, 4, 4, 4)] == [3, 0, 3, 0, 3, 3]


def test_a_leader_probe_runs_one_round_at_a_time_and_backs_off() -> None:
    """No round is due while one runs, and the pauses grow except around the election timeout."""
    clock = Clock()
    balancer = make_balancer(clock)
    leader, *followers = balancer.table.topology.get_endpoints(1)
    probe, pauses_s = LeaderProbe(balancer, 1, leader.address), []
    for _ in range(14):
        due_before = probe.is_round_due
        peers, _request = probe.start_round()
        assert (due_before, probe.is_round_due) == (True, False)
        assert peers == [follower.address for follower in followers]
        pauses_s.append(probe.finish_round())
        clock.now_s += pauses_s[-1]
    assert pauses_s[:2] == [PROBE_PAUSE_FIRST_S, 2 * PROBE_PAUSE_FIRST_S]
    assert pauses_s[-1] == PROBE_PAUSE_MAX_S
    rounds_s = list(accumulate(pauses_s, initial=LEADER_SILENT_S))
    for elected_s in (1.15, 1.35, 1.55):
        assert any(elected_s <= each <= elected_s + PROBE_PAUSE_FIRST_S for each in rounds_s)
    balancer.table.record_hint(1, term=99, node_id=followers[0].node_id)
    assert probe.is_replaced


def make_named_response(cluster_id: str, *addresses: str) -> cluster_pb2.GetClusterMapResponse:
    """Return the map of a cluster, optionally with other addresses than a, b and c."""
    response = cluster_pb2.GetClusterMapResponse(map=make_cluster_map())
    response.map.cluster_id = cluster_id
    for node, address in zip(response.map.nodes, addresses, strict=False):
        node.address = address
    return response


OLD = make_named_response("old")
NEW = make_named_response("new")
ELSEWHERE = make_named_response("new", "x", "y", "z")


@pytest.mark.parametrize(
    ("seeds", "responses", "is_replaced"),
    [
        (["a"], {"a": NEW, "b": NEW, "c": NEW}, True),
        (["router"], {"router": NEW}, True),
        ([], {"b": NEW}, True),
        (["a"], {"a": NEW, "b": NEW, "c": OLD}, False),  # The known cluster still exists.
        (["a"], {"b": NEW}, False),  # A restart would not find that cluster.
        (["a"], {"a": ELSEWHERE}, False),  # The DNS leads to the wrong process.
    ],
)
def test_only_a_successor_replaces_the_known_cluster(seeds, responses, is_replaced) -> None:
    """The successor has the same epoch, and a server that is not listed does not respond."""
    clock = Clock()
    balancer = Balancer(OLD.map, NodeLoads(clock), now=clock)
    refresh = MapRefresh(balancer, seeds)
    query = refresh.make_query()
    for address in query.addresses:
        assert not refresh.is_successor(NEW.map)
        assert not query.record(responses.get(address, errors.UnavailableError()))
    with suppress(errors.UnavailableError):
        received = query.result()
        balancer.install(received, is_successor=refresh.is_successor(received))
    assert balancer.table.topology.cluster_id == ("new" if is_replaced else "old")
    assert refresh.make_query().request.known_epoch == 0
