"""Checks that the listen addresses of a process are distinct and belong to this host."""

from __future__ import annotations

import ipaddress
import socket
from itertools import combinations
from pathlib import Path

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process.preflight.files import check_socket_path
from mailraft.cluster.process.settings import ProcessSettings, list_listeners

_ANY_IPV4, _ANY = "0.0.0.0", "::"  # noqa: S104  # These are only compared.


def check_listeners(settings: ProcessSettings) -> None:
    """Raise SettingsError if the process could not bind its addresses on an otherwise idle host."""
    listeners = sorted(list_listeners(settings).items())
    for name, address in listeners:
        if address.startswith("/"):
            check_socket_path(name, Path(address))
        else:
            _check_local(name, split_address(address)[0])
    for (first, first_address), (name, address) in combinations(listeners, 2):
        if is_overlapping(first_address, address):
            problem = "the same" if first_address == address else "on the same port"
            raise SettingsError(
                f"bad setting {name}: {problem} as {first}", "give each listener its own port"
            )


def is_overlapping(first: str, second: str) -> bool:
    """Return whether two listen addresses cannot be bound at the same time."""
    if first.startswith("/") or second.startswith("/"):
        return Path(first) == Path(second)
    (first_host, port), (second_host, second_port) = split_address(first), split_address(second)
    if port != second_port or port == 0:
        return False
    return any(
        _covers(one, other) or _covers(other, one)
        for one in _resolve(first_host)
        for other in _resolve(second_host)
    )


def _covers(listening: str, address: str) -> bool:
    is_ipv4 = ipaddress.ip_address(address).version == 4
    return listening in (address, _ANY) or (listening == _ANY_IPV4 and is_ipv4)


def _resolve(host: str) -> set[str]:
    try:
        return {str(each[4][0]) for each in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)}
    except (OSError, UnicodeError):
        return set()


def _check_local(name: str, host: str) -> None:
    if host == _ANY:  # The servers fall back to IPv4 on a host without IPv6.
        return
    try:
        family, kind, protocol, _, socket_address = socket.getaddrinfo(
            host, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        # Bind a free port, because the process that is being checked may be using the configured
        # one.
        with socket.socket(family, kind, protocol) as probe:
            probe.bind(socket_address)
    except (OSError, UnicodeError) as error:
        reason = getattr(error, "strerror", error)
        raise SettingsError(
            f"bad setting {name}: {host} is not an address of this machine: {reason}",
            "use one of the addresses that `ip address` lists",
        ) from error
