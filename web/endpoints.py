"""The public endpoints to which mail clients connect."""

from dataclasses import dataclass
from enum import StrEnum


class MailProtocol(StrEnum):
    """A protocol between a mail client and the server."""

    IMAP = "imap"
    POP3 = "pop3"
    SUBMISSION = "submission"
    MANAGESIEVE = "managesieve"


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
