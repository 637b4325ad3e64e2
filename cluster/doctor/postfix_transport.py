"""Checks the parameters with which Postfix exchanges mail with other servers and the gateway."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator, Mapping
from typing import Final

from mailraft.cluster.control.topology.addresses import is_loopback, split_address
from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.postfix_instance import Postfix, SmtpService, split_list
from mailraft.cluster.process.listen_addresses import is_overlapping, resolve_host
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.cluster.setup.host_files import POSTFIX_THROTTLE_S

_THROTTLE_MAX_S: Final = 10
_SECONDS_BY_UNIT: Final = {"": 1, "s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_LOOPBACK_INTERFACES: Final = frozenset({"loopback-only", "localhost", "127.0.0.1", "[::1]", "::1"})


def check_transport_parameters(postfix: Postfix, gateway: GatewaySettings) -> Iterator[Finding]:
    """Yield a warning for each effective value that loses, exposes or delays mail."""
    services = postfix.list_smtp_services()
    for name, value, problem in _find_problems(postfix, gateway, services):
        yield Finding.warning(name, problem, postfix.advise_change(f"{name}={value}"))
    # Postfix cannot change its listeners in a reload.
    interfaces = set(postfix.list_values("inet_interfaces"))
    if interfaces <= _LOOPBACK_INTERFACES and any(each.name == "smtp" for each in services):
        change = postfix.format_command("postconf", "inet_interfaces=all")
        yield Finding.warning(
            "inet_interfaces",
            "Postfix accepts no mail from other hosts",
            f"unless a proxy on this host forwards it, run {change} and restart Postfix",
        )


def _find_problems(
    postfix: Postfix, gateway: GatewaySettings, services: list[SmtpService]
) -> Iterator[tuple[str, str, str]]:
    """Yield the name, the right value and the consequence of each wrong parameter in main.cf."""
    values = postfix.parameters
    if not _uses_tls(values, "smtp"):
        yield "smtp_tls_security_level", "may", "Postfix sends all outgoing mail without TLS"
    incoming = [each for each in services if not each.is_submission]
    if incoming and not any(_uses_tls(each.parameters, "smtpd") for each in incoming):
        yield "smtpd_tls_security_level", "may", "Postfix receives all incoming mail without TLS"
    if values.get("default_transport", "").partition(":")[0] == "error":
        yield "default_transport", "smtp", "Postfix bounces all mail for other servers"
    for name, problem in (
        ("smtpd_reject_unlisted_recipient", "Postfix accepts and bounces mail for unknown users"),
        ("smtputf8_enable", "Postfix refuses mail with international addresses"),
    ):
        if values.get(name, "").lower() == "no":
            yield name, "yes", problem
    throttle_s = _parse_seconds(values.get("service_throttle_time", ""))
    if gateway.postfix_sasl_address and throttle_s > _THROTTLE_MAX_S:
        problem = f"submission can stay silent for {throttle_s} s after a restart of the gateway"
        yield "service_throttle_time", f"{POSTFIX_THROTTLE_S}s", problem
    if _is_relay_denied(gateway, services):
        networks = ",".join([*postfix.list_values("mynetworks"), "127.0.0.0/8", "[::1]/128"])
        problem = "Postfix does not relay the gateway's redirects, automatic replies and alarms"
        yield "mynetworks", networks, problem


def _uses_tls(values: Mapping[str, str], daemon: str) -> bool:
    if level := values.get(f"{daemon}_tls_security_level"):
        return level.lower() != "none"
    # These obsolete parameters apply only while the level is empty.
    return any(
        values.get(f"{daemon}_{each}_tls", "").lower() == "yes" for each in ("use", "enforce")
    )


def _parse_seconds(value: str) -> int:
    """Return the seconds of a time value, or 0 for one that Postfix itself rejects."""
    match = re.fullmatch(r"(\d+)([smhdw]?)", value)
    return int(match[1]) * _SECONDS_BY_UNIT[match[2]] if match else 0


def _is_relay_denied(gateway: GatewaySettings, services: list[SmtpService]) -> bool:
    """Return whether the gateway sends through a service that does not trust its address."""
    relay = gateway.smtp_relay
    if not relay or relay.startswith("/") or not is_loopback(relay):
        return False
    clients = resolve_host(split_address(relay)[0])
    for service in services:
        # The gateway logs in to a submission service.
        if not service.is_submission and is_overlapping(service.address, relay):
            entries = split_list(service.parameters.get("mynetworks", ""))
            return not any(_may_match(entry, each) for entry in entries for each in clients)
    return False


def _may_match(entry: str, address: str) -> bool:
    try:
        network = ipaddress.ip_network(re.sub(r"[\[\]]", "", entry), strict=False)
    except ValueError:
        return True  # The entry is a file, a lookup table or a name.
    return ipaddress.ip_address(address) in network
