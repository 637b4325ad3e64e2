"""Diagnoses an unreachable server quickly. gRPC would retry for ten seconds and report less
detail.
"""

from __future__ import annotations

import socket
import time
from typing import Any

import grpc

from mailraft.cluster.errors import CertificateError, UnreachableError
from mailraft.cluster.ops.server_choice import choose_node_credentials
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.wire.credentials import AnyCredentials, open_sync_channel
from mailraft.wire.errors import FailedPreconditionError
from mailraft.wire.probe import WrongServerError, probe_server
from mailraft.wire.relay import NodeCredentials, RelayedCredentials, add_prefix

# How long to retry a connection. This is long enough for a server to restart.
CONNECT_TIMEOUT_S = 2.0
RETRY_DELAY_S = 0.1
_GET_MAP = "/mailraft.v1.ClusterService/GetClusterMap"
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


def find_node_credentials(address: str, credentials: AnyCredentials) -> NodeCredentials:
    """Return the credentials for calls to the nodes, which pass through the server if they must.

    Raises UnreachableError if no node is reachable and the server does not relay calls.
    """
    with open_sync_channel(address, credentials) as channel:
        stub = cluster_pb2_grpc.ClusterServiceStub(channel)
        try:
            response = stub.GetClusterMap(
                cluster_pb2.GetClusterMapRequest(), timeout=CONNECT_TIMEOUT_S
            )
        except grpc.RpcError:
            return credentials  # The command's own call reports the cause.
        chosen = choose_node_credentials(address, response.map, credentials)
        if isinstance(chosen, RelayedCredentials) and not _can_relay(channel):
            raise UnreachableError(
                f"this command must call the nodes, but only {address} is reachable",
                "name a router of release 0.7.0 or newer with --server, or run the command on a "
                "machine that reaches the addresses in `mailraft node list`",
            )
    return chosen


def _can_relay(channel: grpc.Channel) -> bool:
    # The call names no node, so a router rejects it at once, even while the nodes are down.
    relayed: Any = channel.unary_unary(add_prefix(_GET_MAP), None, None)
    call = relayed.future(b"", timeout=CONNECT_TIMEOUT_S)
    return call.code() is not grpc.StatusCode.UNIMPLEMENTED


def _build_unreachable_error(address: str, error: OSError) -> UnreachableError:
    if isinstance(error, ConnectionRefusedError):
        return UnreachableError(f"connection to {address} refused", _HINT)
    reason = error.strerror or "the server closed the connection"
    return UnreachableError(f"{address} cannot be reached: {reason}", _HINT)
