"""The settings of the POP3 server."""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.accounts.uidls.uidl_format import DEFAULT_FORMAT


@dataclass(frozen=True, slots=True)
class Pop3Options:
    """The configuration of a POP3 server and its listeners.

    `address` offers STLS, and `tls_address` uses implicit TLS. An empty address disables its
    listener. `plain_login` allows passwords on connections without TLS. `login_timeout_s` limits
    the time until a client has logged in, and `idle_timeout_s` the time until each later command is
    complete (RFC 1939 section 3). `write_timeout_s` closes a connection whose client has stopped
    reading.
    """

    address: str = ""
    tls_address: str = ""
    plain_login: bool = False
    uidl_format: str = DEFAULT_FORMAT
    no_flag_updates: bool = False
    cache_bytes: int = 64 * 1024 * 1024
    connections_max: int = 1_000
    connections_per_user_max: int = 20
    connections_per_address_max: int = 200
    login_timeout_s: float = 60.0
    idle_timeout_s: float = 600.0
    write_timeout_s: float = 300.0
