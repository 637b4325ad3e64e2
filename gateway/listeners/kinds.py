"""The table of the listeners that a gateway can open."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class ListenerKind:
    """The properties of a listener that follow from its protocol.

    The listeners of one `pool` share a connection limit, and a connection over that limit receives
    `busy_reply`. Mail clients and MTAs have separate pools, so that a flood of client connections
    cannot block the delivery of mail.
    """

    pool: str
    busy_reply: bytes = b""
    implicit_tls: bool = False


_IMAP_BUSY: Final = b"* BYE [UNAVAILABLE] Too many connections\r\n"
_HTTP_BUSY: Final = (
    b"HTTP/1.1 503 Too many connections\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
)
_POP3_BUSY: Final = b"-ERR [SYS/TEMP] Too many connections\r\n"

LISTENER_KINDS: Final[Mapping[str, ListenerKind]] = {
    "imap": ListenerKind("imap", _IMAP_BUSY),
    "imaps": ListenerKind("imap", _IMAP_BUSY, implicit_tls=True),
    "pop3": ListenerKind("pop3", _POP3_BUSY),
    "pop3s": ListenerKind("pop3", _POP3_BUSY, implicit_tls=True),
    "managesieve": ListenerKind("managesieve", b'BYE (TRYLATER) "Too many connections"\r\n'),
    "jmap": ListenerKind("jmap", _HTTP_BUSY),
    "jmaps": ListenerKind("jmap", _HTTP_BUSY, implicit_tls=True),
    "lmtp": ListenerKind("mta", b"421 4.3.2 too many connections\r\n"),
    "postfix_maps": ListenerKind("mta"),
    "postfix_sasl": ListenerKind("mta"),
    "postfix_policy": ListenerKind("mta"),
}
