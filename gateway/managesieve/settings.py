"""The settings of the ManageSieve server."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from typing import Final

# Each connection may hold one script of up to 1 MiB in memory.
CONNECTIONS_MAX: Final = 500
CONNECTIONS_PER_USER_MAX: Final = 20
# All users of a webmail server share its address, but they connect only while they edit filters.
CONNECTIONS_PER_ADDRESS_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class ManageSieveSettings:
    """The settings of a ManageSieve server.

    `tls` is the context for STARTTLS, or None to not offer STARTTLS. `plain_login` allows passwords
    on connections without TLS. `login_timeout_s` limits the time until a client has logged in, and
    `idle_timeout_s` the time until each later command is complete (RFC 5804 section 1.2).
    `write_timeout_s` closes a connection whose client has stopped reading. `redirects_max` is the
    limit that the capability MAXREDIRECTS announces.
    """

    redirects_max: int
    tls: ssl.SSLContext | None = None
    plain_login: bool = False
    login_timeout_s: float = 60.0
    idle_timeout_s: float = 1800.0
    write_timeout_s: float = 120.0
    connections_per_user_max: int = CONNECTIONS_PER_USER_MAX
    connections_per_address_max: int = CONNECTIONS_PER_ADDRESS_MAX
