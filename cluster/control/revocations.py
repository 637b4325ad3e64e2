"""Builds the commands that change the revocations, and checks that the nodes survive them.

Nodes refuse a peer whose certificate is revoked. If that cost the meta group its quorum, the
revocation could not be undone. The leader therefore first learns in a TLS handshake which
certificate each node uses at present.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence

from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import META_GROUP, ClusterView, Peer
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import SHARED_NODE_NAME, AnyCredentials, Credentials
from mailraft.wire.server import access
from mailraft.wire.server.revocation import CertificateId, RevocationList, parse_certificate
from mailraft.wire.tls_contexts import fetch_server_certificate

# This is shorter than an admin client's attempt timeout, because a node may be down.
HANDSHAKE_TIMEOUT_S = 1.5


def build_change(entries: Iterable[cluster_pb2.Revocation]) -> meta_pb2.ChangeRevocations:
    """Return the action that adds or removes revocations on behalf of the current caller."""
    change = meta_pb2.ChangeRevocations(revocations=entries)
    caller = access.get_caller()
    if caller is not None and caller.certificate is not None:
        change.caller_name = caller.certificate.name
        change.caller_serial = caller.certificate.serial
        change.caller_not_before_ms = caller.certificate.not_before_ms
        change.caller_authority_key_id = caller.certificate.authority_key_id
    return change


async def fetch_node_certificates(
    view: ClusterView, credentials: AnyCredentials
) -> dict[int, CertificateId]:
    """Return the certificate of each node that responds, by node number."""
    if not isinstance(credentials, Credentials):
        return {}
    certificates: dict[int, CertificateId] = {}

    async def fetch(peer: Peer) -> None:
        try:
            if peer.node == view.node:  # Behind NAT, a node may not reach its own address.
                encoded = credentials.read_certificate()
            else:
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    encoded = await fetch_server_certificate(peer.address, credentials)
            certificates[peer.node] = parse_certificate(encoded)
        except OSError, errors.CredentialsInvalidError:
            return  # The node does not count toward a quorum.

    await asyncio.gather(*map(fetch, view.peers()))
    return certificates


def list_refused_nodes(
    certificates: Mapping[int, CertificateId], entries: Sequence[cluster_pb2.Revocation]
) -> list[int]:
    """Return the numbers of the nodes to whose certificates the revocations apply."""
    revoked = RevocationList(entries)
    return sorted(node for node, each in certificates.items() if revoked.is_revoked(each))


def check_quorums(
    cluster_map: cluster_pb2.ClusterMap,
    certificates: Mapping[int, CertificateId],
    entries: Sequence[cluster_pb2.Revocation],
) -> None:
    """Raise CertificateInUseError if further revocations would cost a group its quorum."""
    earlier = set(list_refused_nodes(certificates, cluster_map.revocations))
    refused = set(list_refused_nodes(certificates, entries)) - earlier
    remaining = certificates.keys() - earlier - refused
    for group in (cluster_map.meta, *cluster_map.shards):
        voters = _list_voters(group)
        if voters & refused and len(voters & remaining) <= len(voters) // 2:
            subject = "the meta group" if group.id == META_GROUP else f"shard {group.id}"
            raise errors.CertificateInUseError(
                f"{subject} would have no quorum without {_format_nodes(cluster_map, refused)}: "
                "install a renewed certificate there first, and then revoke the superseded one"
            )
    # A silent node may only be slow. A shard that is down must not prevent a revocation, which can
    # be undone as long as the meta group has its quorum.
    voters = _list_voters(cluster_map.meta)
    silent = voters - certificates.keys()
    if silent and may_refuse_nodes(entries) and len(voters & remaining) <= len(voters) // 2:
        raise errors.CertificateInUseError(
            f"the certificates of {_format_nodes(cluster_map, silent)} could not be read, so the "
            "meta group might lose its quorum: try again"
        )


def may_refuse_nodes(entries: Iterable[cluster_pb2.Revocation]) -> bool:
    """Return whether a revocation has the name of a node, or only a serial number."""
    return any(each.name.partition("-")[0] in ("", SHARED_NODE_NAME) for each in entries)


def _list_voters(group: cluster_pb2.Shard) -> set[int]:
    return {each.node_id for each in group.replicas if each.role == cluster_pb2.REPLICA_ROLE_VOTER}


def _format_nodes(cluster_map: cluster_pb2.ClusterMap, numbers: Collection[int]) -> str:
    return ", ".join(each.name for each in cluster_map.nodes if each.id in numbers)
