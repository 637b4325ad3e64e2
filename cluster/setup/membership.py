"""Matches the hosts of a description with the nodes of a cluster map, without any I/O."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Sequence

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.setup.description import Description, HostDescription
from mailraft.v1 import cluster_pb2


def list_members(cluster_map: cluster_pb2.ClusterMap) -> list[cluster_pb2.Node]:
    return [each for each in cluster_map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED]


def list_nodes_at(cluster_map: cluster_pb2.ClusterMap, address: str) -> list[cluster_pb2.Node]:
    """Return the nodes of the host with this address.

    The address identifies a host because the nodes of a cluster that was made by hand have other
    names.
    """
    return [each for each in list_members(cluster_map) if get_host_address(each) == address]


def list_undescribed_nodes(
    description: Description, cluster_map: cluster_pb2.ClusterMap
) -> list[cluster_pb2.Node]:
    addresses = {each.address for each in description.hosts.values()}
    return [each for each in list_members(cluster_map) if get_host_address(each) not in addresses]


def get_host_address(node: cluster_pb2.Node) -> str:
    return split_address(node.address)[0]


def predict_map(
    cluster_map: cluster_pb2.ClusterMap, new_nodes: Sequence[cluster_pb2.Node]
) -> cluster_pb2.ClusterMap:
    """Return a copy of the map with the nodes that are about to be registered."""
    predicted = cluster_pb2.ClusterMap()
    predicted.CopyFrom(cluster_map)
    predicted.nodes.extend(new_nodes)
    return predicted


def plan_new_nodes(
    description: Description, cluster_map: cluster_pb2.ClusterMap
) -> list[cluster_pb2.Node]:
    """Return the nodes that the map lacks, with the numbers that they are expected to get.

    Raises SettingsError if the description contradicts the map.
    """
    counts = (None, mapfile.count_initial_shards(cluster_map), len(cluster_map.shards))
    if cluster_map.shards and description.shards not in counts:
        raise SettingsError(
            f"the cluster has {len(cluster_map.shards)} shards, which setup cannot change",
            "remove the value with --unset shards; `mailraft shard split` adds a shard",
        )
    planned: list[cluster_pb2.Node] = []
    for name, host in description.hosts.items():
        _check_host(name, host, cluster_map)
        planned += _plan_host(name, host, description, cluster_map)
    first = max((each.id for each in cluster_map.nodes), default=0) + 1
    for number, node in enumerate(planned, first):
        node.id = number
    return planned


def _check_host(name: str, host: HostDescription, cluster_map: cluster_pb2.ClusterMap) -> None:
    own = list_nodes_at(cluster_map, host.address)
    for node in list_members(cluster_map):
        if node.host == name and node not in own:
            raise SettingsError(
                f"the host {name} has the address {host.address}, but its node {node.name} is at "
                f"{node.address}",
                "add the new machine under another name, and then remove the old one",
            )
        if node in own and node.witness != host.witness:
            raise SettingsError(
                f"the description and the cluster disagree on whether {name} is a witness",
                f"run `mailraft node promote {node.name}` first, or add "
                f"--set hosts.{name}.witness=true"
                if node.witness
                else f"a full node cannot become a witness; add --unset hosts.{name}.witness",
            )
        if node in own and host.zone and node.zone != host.zone:
            raise SettingsError(
                f"the zone of {name} cannot change to {host.zone}, because it already has nodes"
            )


def _plan_host(
    name: str, host: HostDescription, description: Description, cluster_map: cluster_pb2.ClusterMap
) -> list[cluster_pb2.Node]:
    existing = list_nodes_at(cluster_map, host.address)
    missing = description.count_nodes(host) - len(existing)
    if missing <= 0:
        return []
    # Placement separates replicas by these labels, so all nodes of a host must have the same ones.
    label, zone = (existing[0].host, existing[0].zone) if existing else (name, host.zone)
    if not label:
        raise SettingsError(
            f"{name} cannot get more nodes: {existing[0].name} was added without --host, so two "
            "replicas of a shard could end up on this machine",
            f"keep the number of nodes with --set hosts.{name}.nodes={len(existing)}",
        )
    used_ports = {split_address(each.address)[1] for each in existing}
    used_ports |= set(choose_peer_ports(existing).values())
    ports = (
        port for port in itertools.count(description.port, 2) if not {port, port + 1} & used_ports
    )
    used_names = {each.name for each in cluster_map.nodes}
    names = (
        each for number in itertools.count(1) if (each := f"{name}-{number}") not in used_names
    )
    return [
        cluster_pb2.Node(
            name=next(names),
            address=host.format_address(next(ports)),
            host=label,
            zone=zone,
            state=cluster_pb2.NODE_STATE_ACTIVE,
            weight_milli=1000,
            witness=host.witness,
        )
        for _ in range(missing)
    ]


def choose_peer_ports(nodes: Sequence[cluster_pb2.Node]) -> dict[int, int]:
    """Return the peer port of each node of one host: the first free port above its gRPC port."""
    used = {split_address(each.address)[1] for each in nodes}
    chosen = {}
    for node in nodes:
        ports = itertools.count(split_address(node.address)[1])
        chosen[node.id] = next(port for port in ports if port not in used)
        used.add(chosen[node.id])
    return chosen


def make_initial_map(description: Description) -> cluster_pb2.ClusterMap:
    nodes = plan_new_nodes(description, cluster_pb2.ClusterMap())
    return mapfile.make(nodes, description.shards)


def check_removals(
    description: Description,
    saved: cluster_pb2.ClusterMap,
    current: cluster_pb2.ClusterMap,
    named_hosts: Collection[str],
) -> None:
    """Raise SettingsError if a node that was removed since the last run would be replaced.

    The replacement is allowed for `named_hosts`, which the command line names explicitly.
    """
    for name, host in description.hosts.items():
        remaining = {each.id for each in list_nodes_at(current, host.address)}
        removed = [each for each in list_nodes_at(saved, host.address) if each.id not in remaining]
        if removed and len(remaining) < description.count_nodes(host) and name not in named_hosts:
            option = (
                f"--set hosts.{name}.nodes={len(remaining)}"
                if remaining
                else f"--unset hosts.{name}"
            )
            raise SettingsError(
                f"the node {removed[0].name} was removed from the cluster, but the description "
                "still calls for it",
                f"confirm that with {option}, or add a new node with --host {name}={host.address}",
            )


def has_same_layout(first: cluster_pb2.ClusterMap, second: cluster_pb2.ClusterMap) -> bool:
    """Return whether two maps have the same nodes, replicas and feature level."""

    def summarize(cluster_map: cluster_pb2.ClusterMap) -> object:
        groups = (cluster_map.meta, *cluster_map.shards)
        return (
            [(each.id, each.address, each.witness) for each in list_members(cluster_map)],
            [sorted((each.replica_id, each.role) for each in group.replicas) for group in groups],
            cluster_map.feature_level,
        )

    return summarize(first) == summarize(second)
