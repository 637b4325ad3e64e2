"""Looks up DNS records, with a limit on the time of each query and of all queries together."""

from __future__ import annotations

import time
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any

import dns.exception
import dns.name
import dns.resolver

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.errors import SettingsError

QUERY_TIMEOUT_S = 5.0
TOTAL_TIMEOUT_S = 60.0
_DNS_PORT = 53

IpAddress = IPv4Address | IPv6Address


class DnsLookupError(Exception):
    """A query has failed, so it is unknown whether the record exists."""


class DnsTimeoutError(DnsLookupError):
    """The name server has not responded in time."""


def parse_name_server(text: str) -> tuple[str, int]:
    """Parses an IP address with an optional port. Raises SettingsError."""
    try:
        has_port = text.count(":") == 1 or "]:" in text
        host, port = split_address(text) if has_port else (text, _DNS_PORT)
        return str(ip_address(host.strip("[]"))), port
    except ValueError:
        raise SettingsError(
            f"bad --name-server {text!r}", "use an IP address, such as 192.0.2.53 or [::1]:5353"
        ) from None


class DnsLookup:
    """A caching client of one name server, or else of those in /etc/resolv.conf.

    The constructor and the methods raise DnsLookupError.
    """

    def __init__(self, name_server: tuple[str, int] | None) -> None:
        try:
            self._resolver = dns.resolver.Resolver(configure=name_server is None)
        except (dns.exception.DNSException, ValueError) as error:
            raise DnsLookupError(f"this host has no usable name server: {error}") from None
        if name_server is not None:
            address, self._resolver.port = name_server
            self._resolver.nameservers = [address]
        self._deadline_s = time.monotonic() + TOTAL_TIMEOUT_S
        self._cache: dict[tuple[str, str], list[Any]] = {}

    def find(self, name: str, kind: str) -> list[Any]:
        """Returns the records of one type, which are none if the name does not exist."""
        if (name, kind) not in self._cache:
            self._cache[name, kind] = self._query(name, kind)
        return self._cache[name, kind]

    def find_addresses(self, name: str) -> set[IpAddress]:
        return {ip_address(r.address) for kind in ("A", "AAAA") for r in self.find(name, kind)}

    def find_exchangers(self, domain: str) -> list[str]:
        """Returns the MX hosts in the order of preference. A null MX (RFC 7505) is "."."""
        records = sorted(self.find(domain, "MX"), key=lambda each: each.preference)
        return [format_name(each.exchange) for each in records]

    def find_texts(self, name: str) -> list[str]:
        """Returns each TXT record with its strings joined (RFC 7208 section 3.3)."""
        return [b"".join(r.strings).decode("ascii", "replace") for r in self.find(name, "TXT")]

    def _query(self, name: str, kind: str) -> list[Any]:
        timeout_s = min(QUERY_TIMEOUT_S, self._deadline_s - time.monotonic())
        try:
            return list(self._resolver.resolve(dns.name.from_text(name), kind, lifetime=timeout_s))
        except dns.resolver.NXDOMAIN, dns.resolver.NoAnswer:
            return []
        except dns.exception.Timeout:
            raise DnsTimeoutError(f"the {kind} query for {name} timed out") from None
        except dns.exception.DNSException as error:
            raise DnsLookupError(f"the {kind} query for {name} failed: {error}") from None


def format_name(name: dns.name.Name) -> str:
    return name.to_text(omit_final_dot=True).lower()
