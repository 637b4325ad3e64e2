"""The settings of the gateway's gRPC listener."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Self

from pydantic import Field, model_validator

from mailraft.cluster.control.topology.addresses import is_loopback, split_address
from mailraft.cluster.process.settings.fields import ListenerAddress, RemoteAddress
from mailraft.cluster.process.settings.process import CertificateName
from mailraft.cluster.process.settings.servers import CallSettings


class GrpcSettings(CallSettings):
    """The settings of the listener through which services log users in, deliver and send."""

    grpc_address: ListenerAddress = ""
    """HOST:PORT on which to serve the gRPC API; disabled if empty.

    Nodes and routers forward the calls that send mail, log in or deliver to an address to it. Set
    it only for a process that mail clients cannot reach, because it needs `grpc_certificate`.
    """
    grpc_advertise_address: RemoteAddress = ""
    """HOST:PORT at which nodes and routers reach the gRPC listener, if that is not `grpc_address`.

    Required if `grpc_address` has the host 0.0.0.0 or [::].
    """
    grpc_certificate: CertificateName = Field(default="router", min_length=1)
    """Name of the gRPC listener's certificate in `certs_folder`, with the role router or node.

    With the role node, the listener refuses the calls that administer the cluster.
    """

    @model_validator(mode="after")
    def _check_grpc_addresses(self) -> Self:
        for name in ("grpc_address", "grpc_advertise_address"):
            address = getattr(self, name)
            if address.startswith("/"):
                raise ValueError(f"{name}: must be HOST:PORT, and not a Unix socket")
            if address and self.insecure and not is_loopback(address):
                raise ValueError(f"{name}: must be a loopback address if insecure is set")
        if self.grpc_advertise_address and not self.grpc_address:
            raise ValueError("grpc_address: required if grpc_advertise_address is set")
        if self.grpc_address and _is_wildcard(self.grpc_advertise_address or self.grpc_address):
            raise ValueError(
                "grpc_advertise_address: must be the HOST:PORT at which the nodes reach this "
                "gateway, because they cannot connect to a wildcard address"
            )
        return self


def _is_wildcard(address: str) -> bool:
    try:
        return ip_address(split_address(address)[0]).is_unspecified
    except ValueError:  # The host is a name.
        return False
