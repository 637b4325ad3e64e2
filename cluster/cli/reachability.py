"""Diagnoses an unreachable server quickly. gRPC would retry for ten seconds and report less
detail.
"""

from __future__ import annotations

import socket
import time

import grpc

from mailraft.cluster.errors import CertificateError, UnreachableError
from mailraft.cluster.ops.server_choice import PARALLEL_CONNECTIONS, find_listening_address
from mailraft.wire.credentials import AnyCredentials, open_sync_channel
from mailraft.wire.errors import FailedPreconditionError
from mailraft.wire.probe import WrongServerError, probe_server

# How long to retry a connection. This is long enough for a server to restart.
CONNECT_TIMEOUT_S = 2.0
RETRY_DELAY_S = 0.1
_HINT = "check that a router or node is running at this address"


def check(address: str, credentials: AnyCredentials) -> None:
    """Check that a mailraft server accepts connections at the address with these credentials.

    Raises UnreachableError or CertificateError otherwise. A server that is merely slow passes.
    """
    deadline_s = time.monotonic() + CONNECT_TIMEOUT_S
    while True:
        try:
            probe_server(address, credentials)
            return
        except TimeoutError:
            return
        except WrongServerError as error:
            hint = "check --server, --certs and --insecure"
            raise UnreachableError(error.message, hint) from None
        except FailedPreconditionError as error:
            hint = "renew the certificates: mailraft certs rotate"
            raise CertificateError(error.message, hint) from None
        except OSError as error:
            if error.filename is not None:  # A certificate file cannot be read.
                raise
            if time.monotonic() + RETRY_DELAY_S > deadline_s or isinstance(error, socket.gaierror):
                raise _build_unreachable_error(address, error) from None
        time.sleep(RETRY_DELAY_S)


def are_nodes_hidden(address: str, credentials: AnyCredentials) -> bool:
    """Return whether a server responds, while this machine cannot connect to its cluster's nodes.

    That is the case behind a port forward or a load balancer.
    """
    from mailraft.v1 import cluster_pb2, cluster_pb2_grpc

    with open_sync_channel(address, credentials) as channel:
        stub = cluster_pb2_grpc.ClusterServiceStub(channel)
        try:
            response = stub.GetClusterMap(
                cluster_pb2.GetClusterMapRequest(), timeout=CONNECT_TIMEOUT_S
            )
        except grpc.RpcError:
            return False  # The command's own call reports the cause.
    removed = cluster_pb2.NODE_STATE_REMOVED
    nodes = [each.address for each in response.map.nodes if each.state != removed]
    if not nodes or address in nodes:
        return False
    return find_listening_address(nodes[:PARALLEL_CONNECTIONS]) is None


def _build_unreachable_error(address: str, error: OSError) -> UnreachableError:
    if isinstance(error, ConnectionRefusedError):
        return UnreachableError(f"connection to {address} refused", _HINT)
    reason = error.strerror or "the server closed the connection"
    return UnreachableError(f"{address} cannot be reached: {reason}", _HINT)
