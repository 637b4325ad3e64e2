"""Checks that Postfix is configured to use the gateway, and that its lookups work."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise, takewhile
from pathlib import Path

from mailraft.accounts.domains.table import DomainTable
from mailraft.cluster.doctor.findings import Finding, Status
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.doctor.ports import to_local_address
from mailraft.cluster.doctor.postfix_instance import Postfix, find_delay_reason, split_list
from mailraft.cluster.doctor.postfix_transport import check_transport_parameters
from mailraft.cluster.doctor.programs import ProgramError, find_program
from mailraft.cluster.doctor.stored_domains import read_stored_domains
from mailraft.cluster.process.listen_addresses import is_overlapping
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.cluster.setup.host_files import POSTFIX_LIMITS, format_limit_restriction
from mailraft.wire.addresses import ascii_domain
from mailraft.wire.submissions import LIMIT_POLICY_CONTEXT

_MAPS = {
    "virtual_mailbox_maps": "mailboxes",
    "virtual_alias_maps": "aliases",
    "smtpd_sender_login_maps": "senders",
}
_TRANSPORTS = ("virtual_transport", "mailbox_transport", "local_transport")
_TOKEN_LIMITS = ("line_length_limit", "smtpd_sasl_response_limit")
_CHECKED_DOMAINS_MAX = 20  # Each check runs postmap(1).
_PERMITS = ("permit", "permit_sasl_authenticated")
_POLICY_CONTEXT = re.compile(r"\bpolicy_context\s*=\s*([^\s,{}]+)")
_DOMAIN = re.compile(r"\w[\w.-]*")


def find_gateway(host: DiagnosedHost) -> GatewaySettings | None:
    """Return the settings of the gateway that receives the mail of this host's MTA, if any."""
    gateways = (each.settings for each in host.select(GatewaySettings))
    return next((each for each in gateways if each.lmtp_address), None)


def uses_postfix(host: DiagnosedHost) -> bool:
    """Return whether a Postfix on this host is meant to deliver to its gateway."""
    if (gateway := find_gateway(host)) is None:
        return False
    if host.postfix_directory is not None or host.is_local_cluster:
        return host.postfix_directory is not None
    return bool(gateway.postfix_maps_address) or find_program("postconf") is not None


def check_postfix(host: DiagnosedHost) -> Iterator[Finding]:
    if not uses_postfix(host) or (gateway := find_gateway(host)) is None:
        yield Finding.skipped("Postfix", "no Postfix on this host delivers to a gateway")
        return
    try:
        postfix = Postfix(host.postfix_directory)
    except ProgramError as error:
        advice = "install Postfix, or name the directory of its main.cf with --postfix-dir"
        yield Finding.failed("postconf", str(error), advice)
        return
    if postfix.warnings:
        yield Finding.warning("postconf", postfix.warnings, "correct main.cf or master.cf")
    if gateway.get_delimiter_override() is None and (table := read_stored_domains(host)):
        delimiter = table.policy.recipient_delimiter
        gateway = gateway.model_copy(update={"recipient_delimiter": delimiter})
    yield from _PostfixChecks(postfix, gateway).run()


def check_stored_domains(host: DiagnosedHost, table: DomainTable) -> Iterator[Finding]:
    """Check that Postfix passes the mail of the stored domains to the gateway."""
    if gateway := find_gateway(host):
        checks = _PostfixChecks(Postfix(host.postfix_directory), gateway)
        yield from checks.check_stored_domains(table)
        if table.has_old_servers:
            yield checks.check_transports()


def find_route_to_gateway(
    directory: Path | None, gateway: GatewaySettings
) -> tuple[Postfix, str] | None:
    """Return Postfix and a domain that it delivers to the gateway, or None if a check fails."""
    try:
        postfix = Postfix(directory)
        checks = _PostfixChecks(postfix, gateway)
        if any(each.status is Status.FAILED for each in checks.run()):
            return None
    except ProgramError:
        return None
    # A gateway without `domains` accepts every domain.
    listed = postfix.list_values(checks.domain_parameter)
    domains = [*map(ascii_domain, gateway.domains), *filter(_DOMAIN.fullmatch, listed)]
    return (postfix, domains[0]) if domains else None


class _PostfixChecks:
    def __init__(self, postfix: Postfix, gateway: GatewaySettings) -> None:
        self._postfix, self._gateway = postfix, gateway
        self._services = postfix.list_smtp_services()
        self._is_smtpd_chrooted = any(
            postfix.is_chrooted(f"{each.name}/inet") for each in self._services
        )
        self._transport = next(filter(self._delivers_to_gateway, _TRANSPORTS), None)
        is_virtual = self._transport in (None, "virtual_transport")
        self.domain_parameter = "virtual_mailbox_domains" if is_virtual else "mydestination"

    def run(self) -> Iterator[Finding]:
        gateway, parameters = self._gateway, self._postfix.parameters
        # Only root may ask for the status.
        if os.geteuid() == 0 and not self._postfix.is_running():
            advice = "run `systemctl enable postfix` and `systemctl restart postfix`"
            yield Finding.failed("status", "Postfix is not running", advice)
        yield self._check_transport(self._transport)
        yield from map(self._check_domain, map(ascii_domain, gateway.domains))
        if gateway.postfix_maps_address:
            yield from (self._check_map(parameter, name) for parameter, name in _MAPS.items())
        if gateway.postfix_policy_address:
            yield self._check_policy_service()
        if gateway.postfix_sasl_address:
            yield from self._check_submission()
        yield from self._check_sending_limit()
        delimiter = parameters.get("recipient_delimiter", "")
        if set(delimiter) != set(gateway.recipient_delimiter):
            yield Finding.warning(
                "recipient_delimiter",
                f"Postfix splits off address extensions at {delimiter!r}, but the gateway at "
                f"{gateway.recipient_delimiter!r}",
                self._advise(f"recipient_delimiter={gateway.recipient_delimiter}"),
            )
        yield from self._check_bare_newlines()
        yield from self._check_limits()
        yield from check_transport_parameters(self._postfix, gateway)
        for name in ("smtpd_tls_cert_file", "smtpd_tls_key_file"):
            if (path := parameters.get(name, "")).startswith("/") and _is_missing(path):
                file = gateway.tls_key if name.endswith("key_file") else gateway.tls_certificate
                advice = self._advise(f"{name}={file or 'FILE'}")
                yield Finding.failed(name, f"{path} does not exist", advice)
        yield self._check_queue()

    def check_stored_domains(self, table: DomainTable) -> Iterator[Finding]:
        postfix = self._postfix
        address = self._gateway.postfix_maps_address
        names = sorted(table.records.keys() - set(map(ascii_domain, self._gateway.domains)))
        entries = postfix.list_values(self.domain_parameter)
        has_table = any(each.endswith(":domains") for each in entries)
        unlisted = [each for each in names if each not in entries]
        if address and unlisted and not has_table:
            value = ",".join(
                [*self._list_domain_entries(), f"socketmap:{_format_endpoint(address)}:domains"]
            )
            is_accepted = postfix.lists_domain(self.domain_parameter, unlisted[0])
            yield Finding(
                Status.WARNING if is_accepted else Status.FAILED,
                self.domain_parameter,
                f"Postfix does not look up the stored domains, such as {unlisted[0]}",
                self._advise(f"{self.domain_parameter}={value}"),
            )
            return
        # The table treats all domains alike, but mydestination takes precedence over it.
        local = {each.lower() for each in postfix.list_values("mydestination")}
        checked = {*unlisted[:_CHECKED_DOMAINS_MAX], *local.intersection(names)}
        yield from map(self._check_domain, sorted(checked))
        if not has_table and unlisted[_CHECKED_DOMAINS_MAX:]:
            message = f"only the first {_CHECKED_DOMAINS_MAX} stored domains were looked up"
            yield Finding.skipped(self.domain_parameter, message)

    def check_transports(self) -> Finding:
        """Check that Postfix can pass mail to the old server of a domain that is being migrated."""
        if not self._gateway.postfix_maps_address:
            problem = "the mail of the users who have not moved cannot reach their old server"
            return Finding.failed("transport_maps", problem, "set postfix_maps_address")
        return self._check_map("transport_maps", "transports")

    def _list_domain_entries(self) -> list[str]:
        # The default of the parameter is $virtual_mailbox_maps, which cannot list domains.
        entries = self._postfix.list_values(self.domain_parameter)
        return [each for each in entries if "socketmap:" not in each or each.endswith(":domains")]

    def _check_bare_newlines(self) -> Iterator[Finding]:
        name = "smtpd_forbid_bare_newline"
        problem = (
            "Postfix ends a message at a dot after a bare line feed, which allows SMTP smuggling"
        )
        if name not in self._postfix.parameters:
            yield Finding.warning(name, problem, "upgrade Postfix, which lacks this parameter")
        elif advice := self._advise_change(name, "normalize", lambda value: value.lower() == "no"):
            yield Finding.warning(name, problem, advice)

    def _check_limits(self) -> Iterator[Finding]:
        gateway = self._gateway
        for name, minimum in POSTFIX_LIMITS.items():
            is_for_tokens = name in _TOKEN_LIMITS
            if not (
                gateway.postfix_sasl_address if is_for_tokens else gateway.postfix_maps_address
            ):
                continue
            if advice := self._advise_change(name, str(minimum), partial(_is_below, minimum)):
                subject = "the longest tokens" if is_for_tokens else "the largest aliases"
                problem = f"the limit is too low for {subject} that the gateway accepts"
                yield Finding.warning(name, problem, advice)

    def _advise_change(self, name: str, wanted: str, is_wrong: Callable[[str], bool]) -> str:
        """Return how to correct a parameter in main.cf or master.cf, or "" if it is right."""
        if is_wrong(self._postfix.parameters.get(name, "")):
            return self._advise(f"{name}={wanted}")
        services = [each for each in self._services if is_wrong(each.parameters.get(name, ""))]
        changes = [f"{each.name}/inet/{name}={wanted}" for each in services]
        return self._advise("-P", *changes) if changes else ""

    def _delivers_to_gateway(self, parameter: str) -> bool:
        service, _, endpoint = self._postfix.parameters.get(parameter, "").partition(":")
        if not endpoint.startswith(("inet:", "unix:")):
            endpoint = f"inet:{endpoint}"
        is_chrooted = self._postfix.is_chrooted(f"{service}/unix")
        return self._reaches(endpoint, self._gateway.lmtp_address, is_chrooted=is_chrooted)

    def _check_transport(self, transport: str | None) -> Finding:
        if transport is not None:
            return Finding.ok(transport, self._postfix.parameters[transport])
        address = self._gateway.lmtp_address
        value = f"lmtp:{_format_endpoint(address)}"
        return self._report_mismatch("virtual_transport", value, address)

    def _check_domain(self, domain: str) -> Finding:
        postfix, parameter = self._postfix, self.domain_parameter
        try:
            if parameter != "mydestination" and postfix.lists_domain("mydestination", domain):
                # The other local domains must keep receiving their mail.
                entries = postfix.list_values("mydestination")
                kept = [each for each in entries if not postfix.matches_domain(each, domain)]
                return Finding.failed(
                    domain,
                    "the domain is in mydestination, so its mail goes to the users of this machine",
                    self._advise(f"mydestination={','.join(kept) or 'localhost'}"),
                )
            if postfix.lists_domain(parameter, domain):
                return Finding.ok(domain, f"the domain is in {parameter}")
        except ProgramError as error:
            return Finding.failed(domain, str(error), f"correct mydestination or {parameter}")
        others = self._list_domain_entries()
        advice = self._advise(f"{parameter}={','.join([*others, domain])}")
        return Finding.failed(domain, f"the domain is not in {parameter}", advice)

    def _check_map(self, parameter: str, name: str) -> Finding:
        address = self._gateway.postfix_maps_address
        values = [self._postfix.parameters, *(each.parameters for each in self._services)]
        tables = (table for each in values for table in split_list(each.get(parameter, "")))
        for table in tables:
            kind, _, rest = table.removeprefix("proxy:").partition(":")
            endpoint, _, table_name = rest.rpartition(":")
            is_chrooted = self._is_smtpd_chrooted and not table.startswith("proxy:")
            if (kind, table_name) == ("socketmap", name) and self._reaches(
                endpoint, address, is_chrooted=is_chrooted
            ):
                break
        else:
            value = f"socketmap:{_format_endpoint(address)}:{name}"
            return self._report_mismatch(parameter, value, address)
        try:
            # postmap(1) does not run in the chroot, so it needs the real path of a Unix socket.
            key = f"postmaster@{ascii_domain(self._gateway.domains[0])}"
            self._postfix.look_up(f"socketmap:{_format_endpoint(address)}:{name}", key)
        except ProgramError as error:
            advice = "see the findings about the gateway and the cluster, which answer the lookup"
            return Finding.failed(parameter, f"a lookup with postmap failed: {error}", advice)
        return Finding.ok(parameter, f"{table} answers lookups")

    def _check_policy_service(self) -> Finding:
        address = self._gateway.postfix_policy_address
        for name, value in self._postfix.parameters.items():
            # From Postfix 3.10, the default of this parameter repeats the restriction lists.
            if name == "proxy_read_maps":
                continue
            if any(each != LIMIT_POLICY_CONTEXT for each in self._list_policy_contexts(value)):
                return Finding.ok(name, "Postfix asks the gateway whether a mailbox is full")
        return Finding.warning(
            "smtpd_recipient_restrictions",
            "Postfix does not check quotas, so it accepts mail for a full mailbox and bounces it",
            f"add `check_policy_service {_format_endpoint(address)}` to the parameter",
        )

    def _list_policy_contexts(self, restrictions: str) -> Iterator[str]:
        """Yield the policy_context, or "", of each restriction that queries the gateway."""
        address = self._gateway.postfix_policy_address
        for word, argument in pairwise(split_list(restrictions)):
            if word != "check_policy_service":
                continue
            endpoint = "".join(split_list(argument.strip("{}"))[:1])
            if self._reaches(endpoint, address, is_chrooted=self._is_smtpd_chrooted):
                match = _POLICY_CONTEXT.search(argument)
                yield match[1] if match else ""

    def _check_sending_limit(self) -> Iterator[Finding]:
        name = "smtpd_end_of_data_restrictions"
        services = [
            each
            for each in self._services
            if each.parameters.get("smtpd_sasl_auth_enable") == "yes"
        ]
        if not services:
            return
        address = self._gateway.postfix_policy_address
        if not address:
            problem = "sending limits do not apply to SMTP, because no policy server runs"
            yield Finding.warning(name, problem, "set postfix_policy_address for the gateway")
            return
        unlimited = [
            each for each in services if not self._counts_mail(each.parameters.get(name, ""))
        ]
        if not unlimited:
            yield Finding.ok(name, "Postfix applies the sending limits to authenticated clients")
            return
        restriction = format_limit_restriction(_format_endpoint(address))
        yield Finding.warning(
            name,
            "sending limits do not apply to the clients of these services: "
            + ", ".join(each.name for each in unlimited),
            f"put `{restriction}` at the start of the parameter, and of its overrides in master.cf",
        )

    def _counts_mail(self, restrictions: str) -> bool:
        # Postfix stops at the first restriction that permits the message.
        evaluated = takewhile(lambda each: each not in _PERMITS, split_list(restrictions))
        return LIMIT_POLICY_CONTEXT in self._list_policy_contexts(" ".join(evaluated))

    def _check_submission(self) -> Iterator[Finding]:
        address = self._gateway.postfix_sasl_address
        services = [each for each in self._services if each.is_submission]
        if not services:
            yield Finding.failed(
                "submission",
                "master.cf has no submission service, so users cannot send mail",
                "install this host's bundle again, or add the service (docs/install-by-hand.md)",
            )
        for service in services:
            values, subject = service.parameters, f"service {service.name}"
            path = values.get("smtpd_sasl_path", "")
            endpoint = path if path.startswith(("inet:", "unix:")) else f"unix:{path}"
            is_chrooted = self._postfix.is_chrooted(f"{service.name}/inet")
            wrong = {}
            if values.get("smtpd_sasl_auth_enable") != "yes":
                wrong["smtpd_sasl_auth_enable"] = "yes"
            if values.get("smtpd_sasl_type") != "dovecot":
                wrong["smtpd_sasl_type"] = "dovecot"
            if not self._reaches(endpoint, address, is_chrooted=is_chrooted):
                wrong["smtpd_sasl_path"] = _format_endpoint(address).removeprefix("unix:")
            # Behind the PROXY protocol, a load balancer may have terminated TLS.
            is_direct = not values.get("smtpd_upstream_proxy_protocol")
            has_implicit_tls = values.get("smtpd_tls_wrappermode", "").lower() == "yes"
            if service.address.endswith(":465") and is_direct and not has_implicit_tls:
                advice = self._advise("-P", f"{service.name}/inet/smtpd_tls_wrappermode=yes")
                yield Finding.warning(subject, "clients expect implicit TLS on port 465", advice)
            if not wrong:
                yield Finding.ok(subject, "the gateway authenticates its users")
                continue
            actual = ", ".join(f"{name} is {values.get(name, '')!r}" for name in wrong)
            changes = [f"{service.name}/inet/{name}={value}" for name, value in wrong.items()]
            advice = self._advise("-P", *changes) + _get_chroot_advice(address)
            yield Finding.failed(subject, f"the gateway cannot authenticate: {actual}", advice)

    def _check_queue(self) -> Finding:
        try:
            reasons = Counter(filter(None, map(find_delay_reason, self._postfix.list_queue())))
        except ProgramError as error:
            advice = f"run {self._postfix.format_command('postfix', 'check')}"
            return Finding.warning("queue", f"cannot list the queue: {error}", advice)
        if not reasons:
            return Finding.ok("queue", "no message is deferred")
        [(reason, _)] = reasons.most_common(1)
        return Finding.warning(
            "queue",
            f"deferred messages: {reasons.total()}; the most frequent reason is: {reason}",
            f"remove the cause, then run {self._postfix.format_command('postqueue', '-f')}",
        )

    def _reaches(self, endpoint: str, address: str, *, is_chrooted: bool) -> bool:
        """Return whether inet:HOST:PORT or unix:PATH leads to a listener of the gateway."""
        kind, _, location = endpoint.partition(":")
        if kind == "unix" and address.startswith("/"):
            queue = Path(self._postfix.parameters["queue_directory"])
            path = queue / (location.lstrip("/") if is_chrooted else location)
            try:
                return path.samefile(address)  # The directory may be a bind mount.
            except OSError:
                return path == Path(address)
        try:
            return kind == "inet" and is_overlapping(location, address)
        except ValueError:
            return False

    def _report_mismatch(self, parameter: str, value: str, address: str) -> Finding:
        actual = self._postfix.parameters.get(parameter, "")
        # A list of tables keeps its other entries, because they may hold the operator's own data.
        is_list = parameter.endswith("_maps")
        kept: Sequence[str] = [
            each for each in split_list(actual) if is_list and "socketmap:" not in each
        ]
        advice = self._advise(f"{parameter}={','.join([*kept, value])}")
        message = f"{actual!r} does not lead to the gateway at {address}"
        return Finding.failed(parameter, message, advice + _get_chroot_advice(address))

    def _advise(self, *arguments: str) -> str:
        return self._postfix.advise_change(*arguments)


def _format_endpoint(address: str) -> str:
    return f"unix:{address}" if address.startswith("/") else f"inet:{to_local_address(address)}"


def _get_chroot_advice(address: str) -> str:
    if not address.startswith("/"):
        return ""
    return (
        "; a service that master.cf runs in a chroot reaches only sockets within queue_directory, "
        "so prefer a TCP address on loopback"
    )


def _is_below(minimum: int, value: str) -> bool:
    return value.isdecimal() and int(value) < minimum


def _is_missing(path: str) -> bool:
    try:
        Path(path).stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)  # Only root may look into /etc/ssl/private.
    return False
