"""Describes where three nodes and their callers are, and the links between them."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import combinations, product

from bench.links.network import EmulatedNetwork, LinkProfile

NODES = (1, 2, 3)  # Each node runs on the host with its number.
HOSTS = 1 + 2 * len(NODES)
LAN = LinkProfile(1)


def get_caller_host(node: int) -> int:
    """Return the host of the caller that is in the same rack as a node."""
    return node + len(NODES)


@dataclass(frozen=True, slots=True)
class SiteTopology:
    """The zones of the nodes, the links 1-2, 1-3 and 2-3, and the cluster settings for them."""

    name: str
    zones: tuple[str, str, str]
    links: tuple[LinkProfile, LinkProfile, LinkProfile]
    leader_zones: tuple[str, ...] = ()
    election_timeout_ms: int = 0  # 0 keeps the default.

    def get_zone(self, node: int) -> str:
        return self.zones[node - 1]

    def list_nodes(self, zone: str) -> list[int]:
        return [node for node in NODES if self.get_zone(node) == zone]

    def shape(self, network: EmulatedNetwork) -> None:
        """Shape the links. A caller is as far from the other nodes as its own node is."""
        for node in NODES:
            network.shape(node, get_caller_host(node), LAN)
        for (one, other), profile in zip(combinations(NODES, 2), self.links, strict=True):
            for hosts in product((one, get_caller_host(one)), (other, get_caller_host(other))):
                network.shape(*hosts, profile)

    def cut_off(self, network: EmulatedNetwork, zone: str) -> None:
        """Separate the nodes and the callers of a zone from all others."""
        inside = self.list_nodes(zone)
        inside += [get_caller_host(node) for node in inside]
        network.cut(inside, [host for host in range(1, HOSTS) if host not in inside])


ONE_SITE = SiteTopology("one site", ("a", "b", "c"), (LAN, LAN, LAN), leader_zones=("a",))
TWO_SITES = SiteTopology(
    "two sites", ("a", "a", "b"), (LAN, LinkProfile(80), LinkProfile(80)), leader_zones=("a",)
)
THREE_REGIONS = SiteTopology(
    "three regions",
    ("a", "b", "c"),
    (LinkProfile(70), LinkProfile(140), LinkProfile(200)),
    leader_zones=("a",),
    election_timeout_ms=2000,
)
