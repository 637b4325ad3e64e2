"""Checks that the processes and the Postfix of this host follow the cluster's stored domains."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from mailraft.accounts.domains.records import AddressPolicy
from mailraft.accounts.domains.table import DomainTable
from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost, Process
from mailraft.cluster.doctor.postfix import check_stored_domains, uses_postfix
from mailraft.cluster.doctor.stored_domains import read_stored_domains
from mailraft.cluster.process.settings import GatewaySettings, WebSettings
from mailraft.wire.addresses import unicode_domain

DKIM_DIRECTORY: Final = Path("/etc/rspamd/dkim")  # The guide in docs/dns.md puts the keys here.
_LISTED_DOMAINS_MAX: Final = 5


def check_domains(host: DiagnosedHost) -> Iterator[Finding]:
    processes: list[Process[GatewaySettings | WebSettings]]
    processes = [*host.select(GatewaySettings), *host.select(WebSettings)]
    if not processes:
        yield Finding.skipped("domains", "this host runs no gateway and no web process")
        return
    table = read_stored_domains(host)
    if table is None:
        message = f"the stored domains cannot be read: {host.domains_failure}"
        yield Finding.warning("domains", message, "correct the earlier failures first")
        return
    suspended = sum(each.suspended for each in table.records.values())
    yield Finding.ok("domains", f"stored: {len(table.records):,}, suspended: {suspended:,}")
    if table.policy.etag:
        for process in processes:
            yield from _check_overrides(process, table.policy)
    if table.records and uses_postfix(host):
        yield from check_stored_domains(host, table)
        yield from _check_dkim_keys(table)


def _check_overrides(
    process: Process[GatewaySettings | WebSettings], policy: AddressPolicy
) -> Iterator[Finding]:
    for name in ("recipient_delimiter", "share_across_domains"):
        own = getattr(process.settings, name)
        stored = getattr(policy, name)
        if name in process.settings.model_fields_set and own != stored:
            yield Finding.warning(
                process.name,
                f"the setting {name} is {own!r}, which overrides {stored!r} in the address policy",
                f"remove it from {process.file.path}, or change `mailraft domain policy`",
            )


def _check_dkim_keys(table: DomainTable) -> Iterator[Finding]:
    if not os.access(DKIM_DIRECTORY, os.R_OK):
        advice = "if outgoing mail is signed, create a key for each domain; see docs/dns.md"
        yield Finding.skipped("DKIM", f"{DKIM_DIRECTORY} is missing or unreadable", advice)
        return
    signed = {each.name.rsplit(".", 2)[0] for each in DKIM_DIRECTORY.iterdir()}
    if missing := sorted(table.records.keys() - signed):
        listed = ", ".join(map(unicode_domain, missing[:_LISTED_DOMAINS_MAX]))
        message = f"{DKIM_DIRECTORY} has no key for {len(missing):,} of the domains: {listed}"
        yield Finding.warning("DKIM", message, "create the keys as docs/dns.md describes")
