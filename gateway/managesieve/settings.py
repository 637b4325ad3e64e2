"""The options of the ManageSieve server."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ManageSieveOptions:
    """The configuration of a ManageSieve server and its listener.

    `address` offers STARTTLS, and an empty one disables the listener. `plain_login` allows
    passwords on connections without TLS. `login_timeout_s` limits the time until a client has
    logged in, and `idle_timeout_s` the time until each later command is complete (RFC 5804 section
    1.2). `write_timeout_s` closes a connection whose client has stopped reading.
    """

    address: str = ""
    plain_login: bool = False
    # Each connection may hold one script of up to 1 MiB in memory.
    connections_max: int = 500
    connections_per_user_max: int = 20
    # All users of a webmail server share its address, but connect only while they edit filters.
    connections_per_address_max: int = 200
    login_timeout_s: float = 60.0
    idle_timeout_s: float = 1800.0
    write_timeout_s: float = 120.0
