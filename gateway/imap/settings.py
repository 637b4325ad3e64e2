"""What a server may be told, and the limits of a connection."""

from __future__ import annotations

import ssl
from dataclasses import dataclass

from mailraft.wire import limits

LINE_MAX_BYTES = 64 * 1024  # of a command without its literals; RFC 7162 wants 8,192 at least
LITERALS_MAX_BYTES = 256 * 1024  # of all literals of a command but APPEND
BEFORE_LOGIN_MAX_BYTES = 34 * 1024  # of a line, and of all literals: ID may be so long
APPENDED_MAX_BYTES = 2 * limits.UPLOAD_MAX_BYTES  # of all messages of one APPEND
APPENDED_MAX = 256
ERRORS_MAX = 20  # in a row, then the connection ends
LOGINS_MAX = 5  # that fail, likewise
CACHE_BYTES = 128 * 1024 * 1024  # of the indexes of all mailboxes
# A desktop client opens a connection for each mailbox that it watches, on each device.
CONNECTIONS_PER_USER_MAX = 200
# All users of a webmail server, or of an office behind NAT, share one address.
CONNECTIONS_PER_ADDRESS_MAX = 5_000


@dataclass(frozen=True, slots=True)
class ImapSettings:
    """tls: for STARTTLS, None for none. plain_login: passwords may come without TLS. The times end
    connections that say nothing, before and after the login (RFC 9051 section 5.4).
    """

    tls: ssl.SSLContext | None = None
    plain_login: bool = False
    login_timeout_s: float = 60.0
    idle_timeout_s: float = 1800.0
    write_timeout_s: float = 120.0
    message_max_bytes: int = limits.UPLOAD_MAX_BYTES
    cache_bytes: int = CACHE_BYTES
    # Whether an account's first login creates Sent, Drafts, Trash, Junk and Archive.
    default_mailboxes: bool = False
    connections_per_user_max: int = CONNECTIONS_PER_USER_MAX
    connections_per_address_max: int = CONNECTIONS_PER_ADDRESS_MAX
