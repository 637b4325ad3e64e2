"""The options of the IMAP server, and the fixed limits of a connection."""

from __future__ import annotations

import ssl
from dataclasses import dataclass

from mailraft.gateway.auth import sasl
from mailraft.wire import limits

# This limits a command without its literals. RFC 7162 recommends at least 8,192 bytes.
LINE_MAX_BYTES = 64 * 1024
# This limits the total size of the literals of a command other than APPEND and REPLACE.
LITERALS_MAX_BYTES = 256 * 1024
# Before login, this limits both a line and its literals. It is enough for the largest ID command.
BEFORE_LOGIN_MAX_BYTES = sasl.RESPONSE_MAX_BYTES
# These limit the total size and the number of the messages in one APPEND command.
APPEND_MAX_BYTES = 2 * limits.UPLOAD_MAX_BYTES
APPEND_MESSAGES_MAX = 256
# A command that can succeed without the account of another owner waits this long for it.
OWNER_TIMEOUT_S = 3.0
INVALID_COMMANDS_MAX = (
    20  # The connection is closed after more invalid commands than this since the last OK.
)


@dataclass(frozen=True, slots=True)
class ImapOptions:
    """The configuration of an IMAP server and its listeners.

    `tls` is the context for STARTTLS, or None to not offer STARTTLS. A gateway replaces it with its
    own. `plain_login` allows passwords on connections without TLS. `login_timeout_s` limits the
    time until a client has logged in, and `idle_timeout_s` closes an inactive connection after that
    (RFC 9051 section 5.4). `write_timeout_s` closes a connection whose client has stopped reading.
    `address` offers STARTTLS, and `tls_address` uses implicit TLS. An empty address disables its
    listener.
    """

    tls: ssl.SSLContext | None = None
    plain_login: bool = False
    login_timeout_s: float = 60.0
    idle_timeout_s: float = 1800.0
    write_timeout_s: float = 120.0
    message_max_bytes: int = limits.UPLOAD_MAX_BYTES
    cache_bytes: int = 128 * 1024 * 1024  # This limits the cached indexes of all mailboxes.
    # Whether an account's first login creates Sent, Drafts, Trash, Junk and Archive.
    default_mailboxes: bool = True
    # A desktop client opens a connection for each mailbox that it watches, on each device.
    connections_per_user_max: int = 200
    # All users of a webmail server, or of an office behind NAT, share one address.
    connections_per_address_max: int = 5_000
    connections_max: int = 10_000  # One watch covers at most this many accounts.
    address: str = ""
    tls_address: str = ""


@dataclass(frozen=True, slots=True)
class ImapSettings(ImapOptions):
    """ImapOptions under its name of 0.5.0 and earlier, which created no mailboxes by default."""

    default_mailboxes: bool = False
