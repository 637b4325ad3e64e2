"""Compares a domain's published DNS records with the recommended ones, by their effect."""

from __future__ import annotations

import re

from mailraft.cluster.dns.lookup import DnsLookup, DnsLookupError, DnsTimeoutError, format_name
from mailraft.cluster.dns.spf import (
    InvalidSpfError,
    SpfEvaluation,
    UndecidableSpfError,
    find_spf_records,
)
from mailraft.cluster.doctor.findings import Finding
from mailraft.web.dns_records import DnsRecord, RecordPurpose

LOOKUP_ADVICE = "check the domain's name servers, or choose another resolver with --name-server"
_DMARC_VERSION = re.compile(r"[vV]\s*=\s*DMARC1\s*(;|$)")
_DMARC_POLICY = re.compile(r";\s*p\s*=\s*(none|quarantine|reject)\s*(;|$)", re.IGNORECASE)


class RecordChecker:
    """The checks of the records that should lead to the mail server `hostname`."""

    def __init__(self, lookup: DnsLookup, hostname: str) -> None:
        self._lookup, self._hostname = lookup, hostname

    def check(self, record: DnsRecord) -> Finding:
        """Checks that a record or an equivalent one is published. Raises DnsTimeoutError."""
        checks = {
            "MX": self._check_exchangers,
            "TXT": self._check_spf if record.purpose is RecordPurpose.SPF else self._check_dmarc,
            "SRV": self._check_service,
            "CNAME": self._check_alias,
        }
        try:
            return checks[record.type](record)
        except DnsTimeoutError:
            raise
        except DnsLookupError as error:
            return Finding.warning(record.name, str(error), LOOKUP_ADVICE)

    def _check_exchangers(self, record: DnsRecord) -> Finding:
        published = self._lookup.find_exchangers(record.name)
        # Without an MX record, senders use the domain's own address (RFC 5321 section 5.1).
        hosts = [h for h in published or [record.name] if h != "."]
        hosts = [each for each in hosts if self._lookup.find_addresses(each)]
        if not hosts:
            cause = "no MX host has an address" if published else "there is no MX record"
            advice = f"publish `{record.format()}`, and A or AAAA records for {self._hostname}"
            return Finding.failed(record.name, f"{cause}, so no mail arrives", advice)
        if not self._leads_to(hosts[0], self._hostname):
            return Finding.warning(
                record.name,
                f"mail goes to {hosts[0]} instead of {self._hostname}",
                f"unless that host relays the mail here, publish `{record.format()}` instead",
            )
        return Finding.ok(record.name, f"the MX host is {hosts[0]}")

    def _check_spf(self, record: DnsRecord) -> Finding:
        name, lookup = record.name, self._lookup
        if not (published := find_spf_records(lookup, name)):
            return _advise(record, "there is no SPF record, so receivers may reject its mail")
        if {"all", "+all"} & set(published[0].lower().split()):
            message = "the SPF record authorizes every host on the internet"
            return Finding.warning(name, message, "end the record with `~all` instead")
        if not (addresses := sorted(lookup.find_addresses(self._hostname), key=str)):
            message = f"SPF cannot be evaluated, because {self._hostname} has no address"
            return Finding.warning(name, message, f"publish A or AAAA records for {self._hostname}")
        try:
            refused = [each for each in addresses if not SpfEvaluation(lookup, each).passes(name)]
        except InvalidSpfError as error:
            advice = f"publish one valid record for all senders, such as `{record.format()}`"
            return Finding.warning(name, str(error), advice)
        except UndecidableSpfError as error:
            return Finding.skipped(name, str(error), f"put `a:{self._hostname}` before that term")
        if refused:
            return Finding.warning(
                name,
                f"the SPF record does not authorize {', '.join(map(str, refused))}",
                f"unless Postfix sends through a relay, add `a:{self._hostname}` after `v=spf1`",
            )
        return Finding.ok(name, f"the SPF record authorizes {self._hostname}")

    def _check_dmarc(self, record: DnsRecord) -> Finding:
        labels = record.name.split(".")
        # A subdomain without a record has the policy of its organizational domain.
        for start in range(1, len(labels) - 1):
            name = ".".join(["_dmarc", *labels[start:]])
            published = list(filter(_DMARC_VERSION.match, self._lookup.find_texts(name)))
            if len(published) > 1:
                message = f"receivers ignore DMARC, because there are {len(published)} records"
                return Finding.warning(name, message, "delete all but one of them")
            if published and _DMARC_POLICY.search(published[0]):
                return Finding.ok(name, f"the DMARC record is {published[0]!r}")
            if published:
                return _advise(record, "the DMARC record has no valid policy", replaces=True)
        return _advise(record, "there is no DMARC record, so receivers may reject its mail")

    def _check_service(self, record: DnsRecord) -> Finding:
        _, _, port, host = record.value.removesuffix(".").split()
        service, _, domain = record.name.split(".", 2)
        published = {(format_name(r.target), r.port) for r in self._lookup.find(record.name, "SRV")}
        if service == "_autodiscover" and self._leads_to(f"autodiscover.{domain}", host):
            return Finding.ok(f"autodiscover.{domain}", f"the name leads to {host}")
        if not published:
            if self._has_implicit_tls(service, domain):
                return Finding.ok(record.name, f"clients use {service}s instead")
            return _advise(record, "there is no SRV record, so some clients need a manual setup")
        for target, number in sorted(published):
            if target == ".":  # RFC 6186 section 3.4.
                return Finding.ok(record.name, "the service is declared to be unavailable")
            if number != int(port) or not self._leads_to(target, host):
                message = f"the SRV record names {target}:{number} instead of {host}:{port}"
                return _advise(record, message, replaces=True)
        return Finding.ok(record.name, f"the SRV record leads to {host}:{port}")

    def _has_implicit_tls(self, service: str, domain: str) -> bool:
        return service in ("_imap", "_pop3", "_submission") and any(
            each.port for each in self._lookup.find(f"{service}s._tcp.{domain}", "SRV")
        )

    def _check_alias(self, record: DnsRecord) -> Finding:
        host = record.value.removesuffix(".")
        if self._leads_to(record.name, host):
            return Finding.ok(record.name, f"the name leads to {host}")
        message = f"the name does not lead to {host}, so Thunderbird cannot fetch its settings"
        return _advise(record, message, replaces=bool(self._lookup.find_addresses(record.name)))

    def _leads_to(self, name: str, host: str) -> bool:
        """Returns whether a name has addresses, all of which are also addresses of `host`."""
        addresses = self._lookup.find_addresses(name)
        return name == host or (bool(addresses) and addresses <= self._lookup.find_addresses(host))


def _advise(record: DnsRecord, problem: str, *, replaces: bool = False) -> Finding:
    advice = f"publish `{record.format()}`{' instead' * replaces}"
    return Finding.warning(record.name, problem, advice)
