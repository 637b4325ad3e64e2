"""The gateway's settings for load balancers and for ports that several processes share."""

from __future__ import annotations

from ipaddress import ip_network
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from mailraft.cluster.process.settings.process import ProcessSettings

ProxiedListener = Literal["imap", "imaps", "pop3", "pop3s", "managesieve", "lmtp"]


def _validate_trusted_network(network: str) -> str:
    if ip_network(network).prefixlen == 0:
        raise ValueError(f"{network} would let every client choose its own address")
    return network


TrustedNetwork = Annotated[str, AfterValidator(_validate_trusted_network)]


class ListenerSettings(ProcessSettings):
    """The settings that apply to several listeners."""

    reuse_port: bool = False
    """Let several gateway processes of one user listen on the same TCP ports (SO_REUSEPORT).

    Each process still needs its own `metrics_address` and its own Unix socket paths.
    """
    proxy_protocol_networks: list[TrustedNetwork] = Field(default_factory=list)
    """IP addresses or networks of the load balancers, such as `10.0.0.0/28`; disabled if empty.

    A connection from one of them must begin with a PROXY header of version 1 or 2. Other
    addresses connect without a header, and are refused if they send one.
    """
    proxy_protocol_listeners: list[ProxiedListener] = Field(
        default=["imap", "imaps", "pop3", "pop3s", "managesieve"]
    )
    """The TCP listeners to which `proxy_protocol_networks` applies. `lmtp` can be added."""
