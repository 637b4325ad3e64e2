"""The cluster setting `election_timeout`, from which the other timeouts between nodes follow."""

from __future__ import annotations

from mailraft.v1 import cluster_pb2

DEFAULT_MS = 400  # This is also the minimum.
# A failover takes up to twice the timeout, and must fit into the default deadline of a call.
MAX_MS = 4_000


def get_timeout_ms(policy: cluster_pb2.LevelPolicy) -> int:
    """Return the timeout that applies. It is within the limits even in a handwritten map."""
    return min(max(policy.election_timeout_ms, DEFAULT_MS), MAX_MS)


def get_allowance_s(policy: cluster_pb2.LevelPolicy) -> float:
    """Return the time that is added to a timeout that was chosen for a local network."""
    return (get_timeout_ms(policy) - DEFAULT_MS) / 1000
