"""Lets a caller notice that another process has taken over the address of the server that it calls.

gRPC resolves a host name again only when its connection ends. If the DNS still has the old IP
address of a node, and another process of the cluster now listens there, the connection would lead
to that process for as long as it runs. TLS does not notice this, because all servers share one
name, and the nodes may share one certificate.

A call therefore names its *callee* in CALLEE_KEY. Any other server refuses it without effect and
sends the trailer REDIAL_KEY, upon which the caller opens a new channel. Earlier releases and plain
stubs name no callee, and earlier servers ignore the key.

A node is named by its cluster, its number and its advertised address. The number or the address
suffices, because either side may not know of a change yet. The cluster must always match: a cluster
that is created again at the same addresses uses the same indexes and names for other mail.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from typing import Any, Final
from urllib.parse import quote

import grpc

from mailraft.wire.credentials import RESOLVE_MS

CALLEE_KEY: Final = "x-mailraft-callee"
REDIAL_KEY: Final = "x-mailraft-redial"
REDIAL_TRAILERS: Final = ((REDIAL_KEY, "1"),)
# Gateways are interchangeable, so a call does not name a particular one.
GATEWAY: Final = "gateway"
# While the DNS is outdated, each new channel costs a lookup and may cost a TLS handshake.
REDIAL_INTERVAL_S: Final = RESOLVE_MS / 1000


def name_node(cluster_id: str, node: int, address: str) -> str:
    """Return the value of CALLEE_KEY for a node of a cluster map."""
    return f"{quote(cluster_id, safe='')}/{node}@{_encode_address(address)}"


def has_address(callee: str, cluster_id: str, address: str) -> bool:
    """Return whether a callee is the node of a cluster that has the given advertised address."""
    # A map that was written by hand may lack the ID of its cluster.
    is_in_cluster = callee.startswith((f"{quote(cluster_id, safe='')}/", "/"))
    return is_in_cluster and callee.endswith(f"@{_encode_address(address)}")


def _encode_address(address: str) -> str:
    return quote(address, safe=":[]")  # gRPC allows only printable ASCII in metadata.


def build_metadata(callee: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata that names a callee, which is empty if any server may serve the call."""
    return ((CALLEE_KEY, callee),) if callee else ()


def find_callee(metadata: Iterable[tuple[str, Any]] | None) -> str:
    """Return the callee that the metadata of a call names, or "" if it names none."""
    for key, value in metadata or ():
        if key == CALLEE_KEY:
            return str(value)
    return ""


def asks_to_redial(trailers: Iterable[tuple[str, Any]] | None) -> bool:
    """Return whether the trailers of a call say that the address may lead to the wrong process."""
    return any(key == REDIAL_KEY for key, _ in trailers or ())


def is_refusal(error: grpc.RpcError) -> bool:
    """Return whether a call has failed without effect at a process that is not its callee."""
    call: Any = error
    return asks_to_redial(call.trailing_metadata())


class RedialLimiter:
    """Allows one new channel for each address within REDIAL_INTERVAL_S."""

    def __init__(self) -> None:
        self._redialed_s: dict[str, float] = {}

    def try_redial(self, address: str) -> bool:
        """Return True and record the time, unless the last new channel is too recent."""
        now_s = time.monotonic()
        cutoff_s = now_s - REDIAL_INTERVAL_S
        if self._redialed_s.get(address, -math.inf) > cutoff_s:
            return False
        recent = {each: time_s for each, time_s in self._redialed_s.items() if time_s > cutoff_s}
        self._redialed_s = recent | {address: now_s}
        return True
