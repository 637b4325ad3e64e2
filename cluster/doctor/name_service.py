"""Checks the DNS records of the domains for which this host's gateway receives mail."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.dns.lookup import DnsLookup, DnsLookupError
from mailraft.cluster.doctor.certificates import is_name_covered
from mailraft.cluster.doctor.domain_records import LOOKUP_ADVICE, RecordChecker
from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.doctor.postfix import find_gateway
from mailraft.cluster.doctor.postfix_instance import Postfix
from mailraft.cluster.doctor.programs import ProgramError
from mailraft.cluster.doctor.stored_domains import read_stored_domains
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process.settings import GatewaySettings, WebSettings
from mailraft.cluster.process.settings.fields import is_local_listener
from mailraft.web.dns_records import (
    PublicServer,
    assume_server,
    build_endpoints,
    list_records,
    parse_dns_name,
)
from mailraft.web.endpoints import MailEndpoint, MailEndpoints
from mailraft.wire.addresses import ascii_domain

_STORED_DOMAINS_MAX = 20  # Each domain takes a dozen queries.
# The public DNS has no usable records for these names (RFC 2606, RFC 6762, RFC 8375).
_RESERVED = re.compile(
    r"(.*\.)?(example\.(com|net|org)|example|test|invalid|localhost|local|internal|home\.arpa)\.?",
    re.IGNORECASE,
)


def check_dns(host: DiagnosedHost) -> Iterator[Finding]:
    gateways = [each.settings for each in host.select(GatewaySettings)]
    if not gateways:
        yield Finding.skipped("DNS", "this host runs no gateway")
        return
    gateway = find_gateway(host) or gateways[0]
    domains = host.domains
    if not domains and not host.is_local_cluster:
        stored = _list_stored_domains(host, gateway)
        domains = [*gateway.domains, *stored[:_STORED_DOMAINS_MAX]]
        if unchecked := stored[_STORED_DOMAINS_MAX:]:
            message = f"{len(unchecked):,} of the stored domains are not checked"
            yield Finding.skipped("DNS", message, "name them with --domain")
    if not domains:
        yield Finding.skipped("DNS", "the gateway has no public domain, and --domain names none")
    lookup = None
    for domain in domains:
        if _RESERVED.fullmatch(domain) and not host.name_server:
            yield Finding.skipped(domain, "a reserved domain is checked only with --name-server")
            continue
        try:
            lookup = lookup or DnsLookup(host.name_server)
            yield from _check_domain(lookup, domain, host, gateway)
        except SettingsError as error:
            advice = "use public names in the gateway's settings `name` and `domains`"
            yield Finding.skipped(domain, error.message, advice)
        except DnsLookupError as error:
            yield Finding.warning(domain, f"the check has stopped, because {error}", LOOKUP_ADVICE)
            return


def _list_stored_domains(host: DiagnosedHost, gateway: GatewaySettings) -> list[str]:
    table = read_stored_domains(host)
    if table is None:  # The check `domains` reports this.
        return []
    return sorted(table.records.keys() - set(map(ascii_domain, gateway.domains)))


def _check_domain(
    lookup: DnsLookup, domain: str, host: DiagnosedHost, gateway: GatewaySettings
) -> Iterator[Finding]:
    if host.is_local_cluster:  # It has no public name, so this follows `mailraft domain dns`.
        web, server = None, assume_server(f"mail.{domain}")
    else:
        web = next((each.settings for each in host.select(WebSettings)), None)
        server = _describe_server(host, gateway, web)
    checker = RecordChecker(lookup, server.hostname)
    for record in list_records(domain, server):
        yield checker.check(record)
        if record.type == "CNAME" and web is not None:
            yield from _check_certificate(web, record.name)


def _check_certificate(web: WebSettings, name: str) -> Iterator[Finding]:
    # The certificate of a reverse proxy is unknown, and the settings check reports a broken one.
    with suppress(OSError):
        if web.tls_certificate and not web.trusted_proxies and not is_name_covered(web, name):
            message = "no certificate of the web process covers this name, which Thunderbird uses"
            yield Finding.warning(name, message, f"obtain a certificate that also covers {name}")


def _describe_server(
    host: DiagnosedHost, gateway: GatewaySettings, web: WebSettings | None
) -> PublicServer:
    hostname = parse_dns_name(gateway.name)
    if web is not None and web.mail_endpoints:
        return PublicServer(hostname, web.endpoints, web.url)
    listeners = {
        "imaps": gateway.imaps_address,
        "imap": gateway.imap_address,
        "pop3s": gateway.pop3s_address,
        "pop3": gateway.pop3_address,
        "sieve": gateway.managesieve_address,
        "jmap": "" if gateway.jmap_url else gateway.jmaps_address,
    }
    # Clients reach a local listener through a proxy, which serves the standard port.
    ports = {
        service: None if is_local_listener(address) else split_address(address)[1]
        for service, address in listeners.items()
        if address
    }
    if gateway.postfix_sasl_address:
        ports["submission"] = None
        if _serves_port_465(host):
            ports["submissions"] = None
    endpoints = build_endpoints(hostname, ports).endpoints
    if gateway.jmap_url:
        endpoints += (MailEndpoint.from_jmap_url(gateway.jmap_url),)
    return PublicServer(hostname, MailEndpoints(endpoints))


def _serves_port_465(host: DiagnosedHost) -> bool:
    try:
        services = Postfix(host.postfix_directory).list_smtp_services()
    except ProgramError:
        return False  # The check of Postfix reports the cause.
    return any(each.address.endswith(":465") for each in services)
