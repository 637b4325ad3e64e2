"""The placement rules for witnesses, which vote and store the log but have no mailbox state.

A shard gets as many full replicas as there are hosts for them. If that is at least two, but fewer
than the replication factor, it also gets one witness on another host. A witness therefore never
takes the place of a full replica that could exist. These rules do not apply to the meta group,
which is so small that a witness node holds a full replica of it.

The control plane also keeps these rules, for which tests/sim/test_control_witnesses.py has
scenarios and mutants:

- The meta group rejects a move that leaves a witness beside one full replica, or adds a second
  witness. The leader would reject its last step, and the move would block the shard's other moves.
- A move starts only if two reachable full replicas will remain, and ends early if one of them is
  lost. A shard has one move at a time, so a waiting move would prevent the replacement of the lost
  replica.
- A lost full replica is replaced on another node before any promotion, which needs two full
  replicas. Otherwise, each would wait for the other.
- A replica is removed without a replacement only if the leader reports a surplus voter. The map
  may still list one that a cancelled move has removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from mailraft.cluster.control.topology.zones import PlacementNode

# Equal to node.consensus.membership.FULL_VOTERS_MIN, which the leader of a shard enforces.
FULL_VOTERS_MIN = 2
# Placement puts at most one replica of a shard on a host, so all witnesses are given this one.
_WITNESS_HOST = "\0witnesses"


def select_shard_nodes(nodes: Iterable[PlacementNode], replication: int) -> list[PlacementNode]:
    """Return the nodes over which the mail shards are placed, with all witnesses on one host."""
    holders = [node for node in nodes if node.can_hold]
    full_nodes = [node for node in holders if not node.witness]
    full_hosts = {node.host_key for node in full_nodes}
    if not FULL_VOTERS_MIN <= len(full_hosts) < replication:
        return full_nodes
    # Each of these hosts has a replica of every shard, so a witness on one of them is of no use.
    return full_nodes + [
        replace(node, host=_WITNESS_HOST, zone="")
        for node in holders
        if node.witness and node.host_key not in full_hosts
    ]


def count_possible_replicas(nodes: Iterable[PlacementNode], replication: int) -> int:
    """Return how many replicas of each mail shard the nodes can hold, at most `replication`."""
    hosts = {node.host_key for node in select_shard_nodes(nodes, replication)}
    return min(replication, len(hosts))


def explain_unsafe_move(full_replicas: int, witnesses: int, *, adds_witness: bool) -> str:
    """Return the reason why a move must not leave a shard with these voters, or "" if it may."""
    if witnesses and full_replicas < FULL_VOTERS_MIN:
        return f"a shard with a witness needs at least {FULL_VOTERS_MIN} full replicas"
    if adds_witness and witnesses > 1:
        return "a shard can have only one witness"
    return ""
