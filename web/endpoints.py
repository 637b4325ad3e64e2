"""The public endpoints to which mail clients connect."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Self
from urllib.parse import urlsplit

from mailraft.gateway.jmap.settings import WELL_KNOWN_PATH
from mailraft.wire.addresses import ascii_domain


class MailProtocol(StrEnum):
    """A protocol between a mail client and the server."""

    IMAP = "imap"
    POP3 = "pop3"
    SUBMISSION = "submission"
    MANAGESIEVE = "managesieve"
    JMAP = "jmap"


class EndpointTls(StrEnum):
    """How a client starts TLS. The members are in the order of preference (RFC 8314 section 3)."""

    IMPLICIT = "tls"
    STARTTLS = "starttls"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class MailEndpoint:
    """A listener as its clients reach it, which may be through a proxy."""

    protocol: MailProtocol
    host: str
    port: int
    tls: EndpointTls

    @classmethod
    def from_jmap_url(cls, url: str) -> Self:
        """Returns the endpoint for the setting `jmap_url`. Raises ValueError."""
        parts = urlsplit(url)
        if parts.scheme == "https":
            return cls(
                MailProtocol.JMAP, parts.hostname or "", parts.port or 443, EndpointTls.IMPLICIT
            )
        return cls(MailProtocol.JMAP, parts.hostname or "", parts.port or 80, EndpointTls.NONE)


@dataclass(frozen=True, slots=True)
class MailEndpoints:
    """All public endpoints of a mail server. A protocol can have none, one or several."""

    endpoints: tuple[MailEndpoint, ...] = ()

    def select(self, protocol: MailProtocol) -> list[MailEndpoint]:
        """Returns the endpoints of a protocol, with the most secure one first."""
        found = [endpoint for endpoint in self.endpoints if endpoint.protocol is protocol]
        return sorted(found, key=lambda endpoint: list(EndpointTls).index(endpoint.tls))

    def choose(self, protocol: MailProtocol) -> MailEndpoint | None:
        """Returns the endpoint that a client should use, or None if the protocol is not served."""
        return next(iter(self.select(protocol)), None)

    @property
    def jmap_session_url(self) -> str:
        """The URL that a JMAP client needs, or "" if JMAP is not served."""
        endpoint = self.choose(MailProtocol.JMAP)
        if endpoint is None:
            return ""
        scheme, standard_port = ("http", 80) if endpoint.tls is EndpointTls.NONE else ("https", 443)
        port = "" if endpoint.port == standard_port else f":{endpoint.port}"
        return f"{scheme}://{ascii_domain(endpoint.host)}{port}{WELL_KNOWN_PATH}"
