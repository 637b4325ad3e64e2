"""Finds the address of a client behind reverse proxies."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

_Networks = Sequence[IPv4Network | IPv6Network]


def is_trusted_proxy(peer: str, proxies: _Networks) -> bool:
    """Return whether an address is in one of the networks."""
    address = _parse(peer)
    return address is not None and any(address in each for each in proxies)


def find_client_address(peer: str, forwarded_for: Sequence[str], proxies: _Networks) -> str:
    """Return the last address in the chain of X-Forwarded-For that is not a trusted proxy.

    Each proxy appends the address of its own peer. The client may have invented the earlier ones.
    """
    peer = str(_parse(peer) or "")  # A dual-stack socket maps IPv4 addresses to IPv6.
    for hop in reversed(",".join(forwarded_for).split(",")):
        if not is_trusted_proxy(peer, proxies) or (address := _parse(hop)) is None:
            break
        peer = str(address)
    return peer


def _parse(text: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(text.strip().partition("%")[0])  # A zone can be any text.
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
