"""Evaluates whether an SPF record (RFC 7208) authorizes an address."""

from __future__ import annotations

import re
from ipaddress import IPv4Network, IPv6Network, ip_network

from mailraft.cluster.dns.lookup import DnsLookup, IpAddress

_LOOKUPS_MAX = 10  # RFC 7208 section 4.6.4.
_MODIFIER = re.compile(r"[a-z][\w.-]*=.*")
_HOSTS = re.compile(r"(a|mx)(?::([^/]+))?(?:/(3[0-2]|[12]?\d))?(?://(12[0-8]|1[01]\d|\d\d?))?")
_MECHANISM = re.compile(rf"[-+~?]?(all|ptr|(include|exists|ptr|ip4|ip6):.+|{_HOSTS.pattern})")


class InvalidSpfError(Exception):
    """Receivers cannot use the record ("permerror"), or there is none."""


class UndecidableSpfError(Exception):
    """The result depends on a macro or on the mechanism `ptr`, which are not evaluated."""


def find_spf_records(lookup: DnsLookup, domain: str) -> list[str]:
    return [each for each in lookup.find_texts(domain) if re.match(r"(?i)v=spf1( |$)", each)]


class SpfEvaluation:
    """One evaluation of check_host() in RFC 7208 section 4, for a client's address."""

    def __init__(self, lookup: DnsLookup, address: IpAddress) -> None:
        self._lookup, self._address = lookup, address
        self._lookups = 0

    def passes(self, domain: str) -> bool:
        """Returns whether the result is "pass". Raises InvalidSpfError or UndecidableSpfError."""
        terms = self._read_terms(domain)
        for term in filter(_MECHANISM.fullmatch, terms):
            if self._matches(term.lstrip("+-~?"), domain):
                return term[0] not in "-~?"
        for term in terms:
            if term.startswith("redirect="):
                self._count_lookup(term)
                return self.passes(term.removeprefix("redirect="))
        return False

    def _read_terms(self, domain: str) -> list[str]:
        records = find_spf_records(self._lookup, domain)
        if len(records) != 1:
            raise InvalidSpfError(f"{domain} has {len(records)} SPF records instead of one")
        terms = records[0].lower().split()[1:]
        # A syntax error invalidates the record even if an earlier term matches (section 4.6).
        for term in terms:
            if not _is_valid(term):
                raise InvalidSpfError(f"the SPF record of {domain} has the invalid term {term!r}")
        return terms

    def _matches(self, mechanism: str, domain: str) -> bool:
        kind, _, argument = mechanism.partition(":")
        if kind == "all":
            return True
        if kind in ("ip4", "ip6"):
            return self._address in ip_network(argument, strict=False)
        self._count_lookup(mechanism)
        if match := _HOSTS.fullmatch(mechanism):
            name, length = match[2] or domain, match[3 if self._address.version == 4 else 4]
            hosts = [name] if match[1] == "a" else self._lookup.find_exchangers(name)
            network = ip_network(f"{self._address}/{length or self._address.max_prefixlen}", False)
            return any(a in network for host in hosts for a in self._lookup.find_addresses(host))
        if kind == "exists":
            return bool(self._lookup.find(argument, "A"))
        return self.passes(argument)

    def _count_lookup(self, term: str) -> None:
        if "%" in term or term.startswith("ptr"):
            raise UndecidableSpfError(f"the SPF term {term!r} is not evaluated")
        self._lookups += 1
        if self._lookups > _LOOKUPS_MAX:
            raise InvalidSpfError(f"the SPF record needs more than {_LOOKUPS_MAX} DNS lookups")


def _is_valid(term: str) -> bool:
    kind, _, argument = term.lstrip("+-~?").partition(":")
    if kind in ("ip4", "ip6"):
        try:
            (IPv4Network if kind == "ip4" else IPv6Network)(argument, strict=False)
        except ValueError:
            return False
    return bool(_MECHANISM.fullmatch(term) or _MODIFIER.fullmatch(term))
