"""Builds the first map of a cluster from its seeds.

Each rule prevents one failure:

- The cluster exists once the first seed has stored its map, and the other seeds only ever join.
  Failure prevented: An interrupted command leaves a part of a cluster.
- All seeds have the same list of seeds, so they agree on the first one. Failure prevented: Two
  concurrent commands create two clusters.
- Every seed responds, and none has a map. Failure prevented: The first seed has lost its volume,
  and creates a second cluster.
- A seed that is probed for this purpose discards the maps that it has requested. Failure prevented:
  It reports no map, and then stores one that the first seed sent before it lost its volume.
- No node has called a seed recently. Failure prevented: All seeds have lost their volumes, and
  create a second cluster beside the nodes that were added later.
"""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.cluster.control.seeds.probing import SeedSurvey
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.errors import NotReadyError, SettingsError
from mailraft.v1 import cluster_pb2


def build_first_map(
    own: cluster_pb2.Node, seeds: Sequence[str], survey: SeedSurvey, shards: int | None
) -> cluster_pb2.ClusterMap:
    """Return the map that the node `own` may store. `seeds` is sorted. Raises ClusterError."""
    survey.require_responses(seeds)
    if survey.responses[seeds[0]].node != own:
        raise SettingsError(f"only the first seed, {seeds[0]}, can create the cluster")
    for address in seeds:
        response = survey.responses[address]
        if response.HasField("map"):
            raise NotReadyError(f"the seed {address} belongs to cluster {response.map.cluster_id}")
        if list(response.seeds) != list(seeds):
            raise SettingsError(f"the setting `join` differs between {seeds[0]} and {address}")
        if response.init_obstacle:
            raise NotReadyError(f"a cluster may exist: the seed {address} {response.init_obstacle}")
    founders = sorted((survey.responses[each].node for each in seeds), key=lambda each: each.name)
    nodes = [
        cluster_pb2.Node(
            id=number,
            name=founder.name,
            address=founder.address,
            zone=founder.zone,
            host=founder.host,
            state=cluster_pb2.NODE_STATE_ACTIVE,
            weight_milli=1_000,
        )
        for number, founder in enumerate(founders, start=1)
    ]
    return mapfile.make(nodes, shards)


def check_advertised_addresses(seeds: Sequence[str], survey: SeedSurvey) -> None:
    """Raise NotReadyError unless each seed has responded at the address that it advertises.

    Only the meta group can correct an address, and it could not start with a wrong one.
    """
    for seed in seeds:
        node = survey.responses[seed].node
        response = survey.responses.get(node.address)
        if response is None or response.node != node:
            raise NotReadyError(
                f"the seed {seed} does not respond at its advertise_address, {node.address}"
            )
