"""Verifies the sender and the recipient that a call between two nodes claims."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import grpc

from mailraft.node.common.interfaces import ClusterView
from mailraft.wire import callees, feature_levels
from mailraft.wire.credentials import SHARED_NODE_NAME


class PeerIdentity(Protocol):
    """The first message of a peer stream (Hello or SnapshotOffer), which names both nodes."""

    @property
    def cluster_id(self) -> str: ...

    @property
    def from_node(self) -> int: ...

    @property
    def to_node(self) -> int: ...


def check_addressing(view: ClusterView, caller: PeerIdentity) -> str:
    """Return the reason why a peer's call is not meant for this node, or "" if it is."""
    peer_nodes = {peer.node for peer in view.peers()} - {view.node}
    if caller.cluster_id != view.cluster_id:
        return "this node belongs to another cluster"
    if caller.to_node != view.node or caller.from_node not in peer_nodes:
        return (
            f"this is node {view.node}, but the call is from node {caller.from_node} to node "
            f"{caller.to_node}"
        )
    return ""


def check_caller(view: ClusterView, caller: PeerIdentity, names: Sequence[bytes] | None) -> str:
    """Return the reason why a peer's call must be denied, or "" if it is allowed.

    `names` are the common names in the caller's certificate, or None without TLS.
    """
    return check_addressing(view, caller) or check_certificate_name(view, caller, names)


def get_certificate_names(context: grpc.aio.ServicerContext[Any, Any]) -> list[bytes] | None:
    """Return the common names in the client certificate of a call, or None without TLS."""
    names = context.auth_context().get("x509_common_name")
    return None if names is None else list(names)


def is_shared_certificate(view: ClusterView, names: Sequence[bytes]) -> bool:
    """Return whether a certificate is that of all nodes, and this node accepts such a one."""
    return list(names) == [SHARED_NODE_NAME.encode()] and view.accepts_shared_certificate


def check_certificate_name(
    view: ClusterView, caller: PeerIdentity, names: Sequence[bytes] | None
) -> str:
    """Return the reason why a certificate is not that of the calling node, or "" if it is."""
    if names is None or is_shared_certificate(view, names):
        return ""
    if list(names) != [f"node-{caller.from_node}".encode()]:
        return f"the client certificate is not that of node {caller.from_node}"
    return ""


def describe_too_old(view: ClusterView, node: int, level: int) -> str:
    """Return the message that explains why a node with too low a feature level cannot connect."""
    return (
        f"the cluster is at feature level {view.feature_level}, but node {node} supports "
        f"only {level}: it needs {feature_levels.get_first_release(view.feature_level)} or newer"
    )


async def require_caller_certificate(
    context: grpc.aio.ServicerContext[Any, Any], view: ClusterView, caller: PeerIdentity
) -> None:
    """Abort the call unless the client certificate is that of the calling node.

    The name must be checked because the cluster's certificate authority also signs clients and
    routers. Without TLS (--insecure, loopback only) there are no names, and every caller is
    trusted.
    """
    if reason := check_certificate_name(view, caller, get_certificate_names(context)):
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, reason)


async def require_node_certificate(
    context: grpc.aio.ServicerContext[Any, Any], view: ClusterView
) -> None:
    """Abort the call unless the client certificate belongs to a node of this cluster.

    Without TLS there are no certificates, and every caller is trusted.
    """
    names = get_certificate_names(context)
    if names is None or is_shared_certificate(view, names):
        return
    members = {f"node-{peer.node}".encode() for peer in view.peers()}
    if not members & set(names):
        await context.abort(
            grpc.StatusCode.PERMISSION_DENIED, "the client certificate is not that of a node"
        )


class OwnName:
    """Recognizes the calls that name this node as their callee (mailraft.wire.callees)."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        # Nearly every call begins with this, which is much quicker to compare than the address.
        self._prefix = callees.name_node(view.cluster_id, view.node, "")

    def matches(self, callee: str) -> bool:
        """Return whether a call names this node, by its cluster and its number or address."""
        if callee.startswith(self._prefix):
            return True
        addresses = (each.address for each in self._view.peers() if each.node == self._view.node)
        return any(callees.has_address(callee, self._view.cluster_id, each) for each in addresses)
