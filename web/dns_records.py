"""Lists the DNS records that lead mail servers and mail clients to a mail domain."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from urllib.parse import urlsplit

from mailraft.common.errors import SettingsError
from mailraft.web.endpoints import EndpointTls, MailEndpoint, MailEndpoints, MailProtocol
from mailraft.wire.addresses import ascii_domain

TTL_S = 3600
_HTTPS_PORT = 443
_NAME_MAX_LENGTH = 253 - len("_autodiscover._tcp.")
_HOST_NAME = re.compile(r"((?!-)[a-z0-9-]{1,63}(?<!-)\.)+[a-z][a-z0-9-]{0,62}(?<!-)")
# Each service has a label, a standard port and a priority. Clients compare the priorities across
# services (RFC 6186 section 3.4, RFC 8314 section 5.1).
_SERVICES = (
    (MailProtocol.IMAP, EndpointTls.IMPLICIT, "imaps", 993, 0),
    (MailProtocol.IMAP, EndpointTls.STARTTLS, "imap", 143, 10),
    (MailProtocol.POP3, EndpointTls.IMPLICIT, "pop3s", 995, 20),
    (MailProtocol.POP3, EndpointTls.STARTTLS, "pop3", 110, 30),
    (MailProtocol.SUBMISSION, EndpointTls.IMPLICIT, "submissions", 465, 0),
    (MailProtocol.SUBMISSION, EndpointTls.STARTTLS, "submission", 587, 10),
    (MailProtocol.MANAGESIEVE, EndpointTls.STARTTLS, "sieve", 4190, 0),
    (MailProtocol.JMAP, EndpointTls.IMPLICIT, "jmap", 8443, 0),  # The pages have port 443.
)


class RecordPurpose(StrEnum):
    MX = "mx"
    SPF = "spf"
    DMARC = "dmarc"
    SRV = "srv"
    AUTOCONFIG = "autoconfig"


_COMMENTS = {
    RecordPurpose.MX: "MX: the host that receives mail. It needs A or AAAA records.",
    RecordPurpose.SPF: "SPF: the hosts that send mail. Add any other sender of this domain.",
    RecordPurpose.DMARC: "DMARC: mail that passes neither SPF nor DKIM is treated as spam.",
    RecordPurpose.SRV: "SRV: the servers for mail clients (RFC 6186, RFC 8314).",
    RecordPurpose.AUTOCONFIG: "Autoconfig for Thunderbird, and Autodiscover for Outlook.",
}


@dataclass(frozen=True, slots=True)
class PublicServer:
    """A mail server as the internet sees it. `web_url` is empty if it has no web process."""

    hostname: str
    endpoints: MailEndpoints
    web_url: str = ""


@dataclass(frozen=True, slots=True)
class DnsRecord:
    """A resource record. `name` has no final dot, and `value` has the syntax of a zone file."""

    purpose: RecordPurpose
    name: str
    type: str
    value: str

    def format(self, name_width: int = 0) -> str:
        return f"{(self.name + '.').ljust(name_width)} {TTL_S} IN {self.type} {self.value}"


def parse_dns_name(text: str) -> str:
    """Returns a host or domain name in ASCII without a final dot. Raises SettingsError."""
    if not (name := _normalize(text)):
        raise SettingsError(
            f"{text!r} is not a fully qualified domain name", "use a name such as example.org"
        )
    return name


def build_endpoints(host: str, ports: Mapping[str, int | None]) -> MailEndpoints:
    """Returns an endpoint for each SRV label, such as "imaps". None is the standard port."""
    return MailEndpoints(
        tuple(
            MailEndpoint(protocol, host, ports[service] or standard_port, tls)
            for protocol, tls, service, standard_port, _ in _SERVICES
            if service in ports
        )
    )


def assume_server(hostname: str) -> PublicServer:
    """Returns the server that `mailraft setup` installs by default. Raises SettingsError."""
    host = parse_dns_name(hostname)
    ports = dict.fromkeys(("imaps", "imap", "submissions", "submission", "sieve"))
    return PublicServer(host, build_endpoints(host, ports), f"https://{host}")


def list_records(domain: str, server: PublicServer) -> list[DnsRecord]:
    """Returns the records for the zone of a domain. Raises SettingsError for an invalid name."""
    domain, host = parse_dns_name(domain), parse_dns_name(server.hostname)
    records = [
        DnsRecord(RecordPurpose.MX, domain, "MX", f"10 {host}."),
        DnsRecord(RecordPurpose.SPF, domain, "TXT", '"v=spf1 mx ~all"'),
    ]
    if host.endswith(f".{domain}"):
        # For the null sender of a vacation reply, SPF checks the HELO name (RFC 7208 section 2.4).
        records.append(DnsRecord(RecordPurpose.SPF, host, "TXT", '"v=spf1 a ~all"'))
    return [
        *records,
        DnsRecord(RecordPurpose.DMARC, f"_dmarc.{domain}", "TXT", '"v=DMARC1; p=quarantine"'),
        *_list_services(domain, server.endpoints),
        *_list_autoconfig(domain, server.web_url),
    ]


def format_zone(records: list[DnsRecord]) -> str:
    """Returns the records as a part of a zone file (RFC 1035 section 5), with comments."""
    width = max(len(each.name) for each in records) + 1
    return "\n\n".join(
        "\n".join([f"; {comment}", *lines])
        for purpose, comment in _COMMENTS.items()
        if (lines := [each.format(width) for each in records if each.purpose is purpose])
    )


def _list_services(domain: str, endpoints: MailEndpoints) -> Iterator[DnsRecord]:
    for protocol, tls, service, _, priority in _SERVICES:
        for endpoint in endpoints.select(protocol):
            if endpoint.tls is tls and (host := _normalize(endpoint.host)):
                value = f"{priority} 1 {endpoint.port} {host}."
                yield DnsRecord(RecordPurpose.SRV, f"_{service}._tcp.{domain}", "SRV", value)


def _list_autoconfig(domain: str, web_url: str) -> Iterator[DnsRecord]:
    url, purpose = urlsplit(web_url), RecordPurpose.AUTOCONFIG
    host = _normalize(url.hostname or "")
    # Clients look for their settings only on the standard port.
    if not host or url.scheme != "https" or url.port not in (None, _HTTPS_PORT):
        return
    if host != f"autoconfig.{domain}":
        yield DnsRecord(purpose, f"autoconfig.{domain}", "CNAME", f"{host}.")
    # Unlike the host name autodiscover.DOMAIN, this needs no further name in the certificate.
    yield DnsRecord(purpose, f"_autodiscover._tcp.{domain}", "SRV", f"0 1 {_HTTPS_PORT} {host}.")


def _normalize(text: str) -> str:
    """Returns a name as it appears in a record, or "" for anything else, such as an IP address."""
    name = ascii_domain(text.removesuffix("."))
    return name if len(name) <= _NAME_MAX_LENGTH and _HOST_NAME.fullmatch(name) else ""
