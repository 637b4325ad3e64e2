"""Thunderbird's autoconfig format, version 1.1."""

from xml.etree.ElementTree import Element, SubElement

from mailraft.web.autoconfig.syntax import add_texts, serialize
from mailraft.web.endpoints import EndpointTls, MailEndpoints, MailProtocol

_SERVERS = (
    (MailProtocol.IMAP, "incomingServer", "imap"),
    (MailProtocol.POP3, "incomingServer", "pop3"),
    (MailProtocol.SUBMISSION, "outgoingServer", "smtp"),
)
_SOCKET_TYPES = {
    EndpointTls.IMPLICIT: "SSL",
    EndpointTls.STARTTLS: "STARTTLS",
    EndpointTls.NONE: "plain",
}


def build_client_config(endpoints: MailEndpoints, domain: str) -> bytes:
    """Returns the document for a domain. Clients prefer the servers that are listed first."""
    root = Element("clientConfig", version="1.1")
    provider = SubElement(root, "emailProvider", id=domain)
    add_texts(provider, domain=domain, displayName=domain, displayShortName=domain)
    for protocol, tag, kind in _SERVERS:
        for endpoint in endpoints.select(protocol):
            add_texts(
                SubElement(provider, tag, type=kind),
                hostname=endpoint.host,
                port=endpoint.port,
                socketType=_SOCKET_TYPES[endpoint.tls],
                username="%EMAILADDRESS%",
                authentication="password-cleartext",
            )
    return serialize(root)
