"""Decides when a stream must end, because its replica may be missing changes.

A replica that is cut off looks like that of an idle shard. Its leader's heartbeats prove nothing,
because that leader may be deposed, and a follower may receive them without applying anything. Only
a lease or an applied read index counts. All streams of a replica share that evidence, which costs
no message on a leader, and none on a replica without streams.
"""

from __future__ import annotations

from mailraft.node.replica.shard import PROBE_S, Replica
from mailraft.node.services.base import NodeBackend
from mailraft.node.services.leader_hints import list_all_replicas
from mailraft.v1 import common_pb2
from mailraft.wire import election_timeout, errors

# This outlasts an election, and leaves a client time to resume within ten seconds.
UNCONFIRMED_MAX_S = 4.0
# The limit grows with the election timeout, of which a failover takes up to this many.
TIMEOUTS_PER_ELECTION = 2
STALE_REASON = "it cannot confirm with a majority that it is current"


def get_limit_s(node: NodeBackend) -> float:
    """Return for how long a replica may serve streams without evidence that it is current."""
    allowance_s = election_timeout.get_allowance_s(node.policy())
    return UNCONFIRMED_MAX_S + TIMEOUTS_PER_ELECTION * allowance_s


def is_stale(replica: Replica, node: NodeBackend) -> bool:
    """Return whether a replica's streams must end. A stream calls this about once a second."""
    unconfirmed_s = replica.measure_unconfirmed_s()
    return unconfirmed_s > 0 and unconfirmed_s >= get_limit_s(node)


async def require_current(replica: Replica, node: NodeBackend) -> None:
    """Raise REPLICA_LAGGING if a replica is stale. This waits only if it appears to be."""
    if not is_stale(replica, node):
        return
    # The replica may have recovered while no stream was asking for evidence.
    try:
        await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=node.now_s() + PROBE_S)
    except errors.NoLeaderError, errors.NotLeaderError, errors.QuorumUnavailableError:
        raise replica.lagging_error(STALE_REASON) from None


def is_map_stale(node: NodeBackend) -> bool:
    """Return whether a node may be missing changes of the cluster map."""
    meta = node.meta
    if meta is not None and not meta.stopped:
        return is_stale(meta, node)
    # Such a node gets the map from its peers, so contact with any of them suffices.
    replicas = list_all_replicas(node)
    limit_s = get_limit_s(node)
    return bool(replicas) and all(each.leaderless_s() >= limit_s for each in replicas)
