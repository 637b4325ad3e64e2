"""Compares the addresses on which processes listen."""

from __future__ import annotations

import ipaddress
import socket
from pathlib import Path

from mailraft.cluster.control.topology.addresses import is_loopback, split_address

ANY_IPV4, ANY = "0.0.0.0", "::"  # noqa: S104  # These are only compared.


def is_overlapping(first: str, second: str) -> bool:
    """Return whether two listen addresses cannot be bound at the same time."""
    if first.startswith("/") or second.startswith("/"):
        return Path(first) == Path(second)
    (first_host, port), (second_host, second_port) = split_address(first), split_address(second)
    if port != second_port or port == 0:
        return False
    return any(
        _covers(one, other) or _covers(other, one)
        for one in resolve_host(first_host)
        for other in resolve_host(second_host)
    )


def list_loopback_warnings(address: str) -> list[str]:
    """Return a warning if a process listens on a host name that leads only to loopback.

    Debian maps a host's own name to 127.0.1.1.
    """
    if is_loopback(address):  # The operator has asked for loopback.
        return []
    resolved = resolve_host(split_address(address)[0])
    if not resolved or not all(ipaddress.ip_address(each).is_loopback for each in resolved):
        return []
    warning = (
        f"no other machine can reach {address}, because that name has the loopback address "
        f"{min(resolved)} here; correct its line in /etc/hosts, and restart the process"
    )
    return [warning]


def _covers(listening: str, address: str) -> bool:
    is_ipv4 = ipaddress.ip_address(address).version == 4
    return listening in (address, ANY) or (listening == ANY_IPV4 and is_ipv4)


def resolve_host(host: str) -> set[str]:
    """Return the IP addresses of a host, or none if its name cannot be resolved."""
    try:
        return {str(each[4][0]) for each in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)}
    except OSError, UnicodeError:
        return set()
