"""Parses the HOST:PORT addresses in settings, cluster maps and CLI options."""

from __future__ import annotations

import ipaddress

PORT_MAX = 65_535


def split_address(address: str) -> tuple[str, int]:
    """Split an address into host and port: "[::1]:7400" becomes ("::1", 7400).

    Raises ValueError with a description of the problem.
    """
    host, colon, port = address.rpartition(":")
    if not colon or not host or (":" in host and not host.startswith("[")):
        raise ValueError("must be HOST:PORT, with an IPv6 address in brackets")
    if not port.isascii() or not port.isdigit() or int(port) > PORT_MAX:
        raise ValueError(f"the port must be a number from 0 to {PORT_MAX}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def is_loopback(address: str) -> bool:
    """Return whether a HOST:PORT address is reachable only from this machine."""
    host, _ = split_address(address)
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
