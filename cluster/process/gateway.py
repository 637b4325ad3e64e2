"""Builds the IMAP and LMTP gateway process from its settings."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from datetime import UTC
from ipaddress import ip_network
from zoneinfo import ZoneInfo

from prometheus_client import REGISTRY, CollectorRegistry

from mailraft.client import AsyncClient, metrics
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.process.alarm_mail.mailer import AlarmMailer
from mailraft.cluster.process.alarm_mail.message import AlarmRoute
from mailraft.cluster.process.alarm_mail.state import DIRECTORY_NAME, AlarmStateFile
from mailraft.cluster.process.compose import (
    build_caller_limits,
    load_credentials,
    load_grpc_credentials,
)
from mailraft.cluster.process.frontend import choose_pseudonyms, load_server_tls
from mailraft.cluster.process.login_backends import build_login_options
from mailraft.cluster.process.process_metrics import MailCertificateCollector
from mailraft.cluster.process.relay_monitor import RelayMonitor
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.cluster.process.settings.fields import read_secret, require_extra
from mailraft.cluster.process.settings.gateway.postfix import parse_quota_grace
from mailraft.cluster.process.sieve_settings import build_sieve_limits, build_sieve_settings
from mailraft.cluster.process.smtp_relay import load_smtp_relay
from mailraft.common.background import BackgroundTask
from mailraft.common.process_tasks import start_task
from mailraft.gateway.auth.logins import LoginAttempt
from mailraft.gateway.common.quota_grace import QuotaGrace
from mailraft.gateway.common.tls import ServerCertificate
from mailraft.gateway.filtering.global_scripts import (
    GlobalScriptError,
    GlobalScripts,
    GlobalScriptSources,
)
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.gateway.grpc.listener import GrpcOptions
from mailraft.gateway.learning.rspamd import RspamdEndpoint
from mailraft.gateway.listeners.proxy import ProxyPolicy
from mailraft.gateway.maillog.writer import MailLog
from mailraft.gateway.outgoing.mail import NotSentError, OutgoingPolicy, to_smtp_address
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.postfix.role_addresses import is_on_host
from mailraft.gateway.server import Gateway, GatewayOptions
from mailraft.router.server.service import DRAIN_S
from mailraft.v1 import cluster_pb2
from mailraft.wire.server.access import AuditEntry
from mailraft.wire.server.audit import AuditLog
from mailraft.wire.server.call_stats import pseudonymize

# Mail clients wait a minute or more and show errors to the user, so this outlasts a leader
# election.
DEADLINE_S = 20.0
_REJECTION_REASONS = {
    "ok": "",
    "wrong": "wrong name or password",
    "limited": "too many wrong passwords",
    "denied": "not authorized",
    "disabled": "the account is disabled",
    "unavailable": "temporary failure",
}

log = logging.getLogger(__name__)


class GatewayProcess:
    """The gateway as a compose.ManagedServer.

    `log_key` is the key with which account names are hashed in logs.
    """

    def __init__(
        self,
        settings: GatewaySettings,
        certificate: str,
        log_key: bytes,
        registry: CollectorRegistry = REGISTRY,
    ) -> None:
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._warnings = settings.list_warnings()
        self._audit = AuditLog(settings.audit_file)
        self._has_audit_file = settings.audit_file is not None
        self._log_key = None if settings.audit_file or settings.log_addresses else log_key
        self._client = AsyncClient(
            settings.servers,
            certs=settings.certs_folder,
            name=certificate,
            insecure=settings.insecure,
            deadline_s=DEADLINE_S,
            lease_reads=settings.lease_reads,
            zone=settings.zone,
        )
        metrics.register(self._client, registry)
        options = GatewayOptions(
            tls=load_server_tls(settings),
            imap_options=settings.build_imap_options(),
            managesieve_options=settings.build_managesieve_options(),
            pop3=settings.build_pop3_options(),
            jmap=settings.build_jmap_options(),
            name=settings.name,
            domains=settings.domains,
            share_across_domains=settings.get_sharing_override(),
            publish_address_settings=settings.publish_address_settings,
            recipient_delimiter=settings.get_delimiter_override(),
            lmtp=settings.lmtp_address,
            postfix_maps=settings.postfix_maps_address,
            postfix_sasl=settings.postfix_sasl_address,
            postfix_policy=settings.postfix_policy_address,
            quota_grace=QuotaGrace(*parse_quota_grace(settings.quota_grace)),
            over_quota_action=settings.over_quota_action,
            quota_warning_percentages=settings.quota_warning_percentages,
            connections_max=settings.connections_max,
            mails_max=settings.mails_max,
            registry=registry,
            audit=self._audit_login,
            logins=build_login_options(settings),
            mail_log=MailLog(choose_pseudonyms(settings, log_key)),
            reuse_port=settings.reuse_port,
            proxy=ProxyPolicy(
                [ip_network(each) for each in settings.proxy_protocol_networks],
                settings.proxy_protocol_listeners,
            ),
            rspamd=load_rspamd_endpoint(settings),
            smtp_relay=load_smtp_relay(settings),
            outgoing=_build_outgoing_policy(settings),
            grpc=_build_grpc_options(settings, log_key),
            filtering=load_filter_options(settings, log_key),
            is_outside_recipient=self._is_outside_recipient,
            fallback_postmaster=_choose_fallback_postmaster(settings),
        )
        self._servers = settings.servers
        self._tls = options.tls
        if self._tls is not None:
            registry.register(MailCertificateCollector(self.list_mail_certificates))
        self._gateway = Gateway(self._client, options)
        self._cleanups = AsyncExitStack()
        self._alarm_mailer: AlarmMailer | None = None
        self._tasks: list[BackgroundTask] = []
        if options.smtp_relay is not None:
            self._prepare_alarms(settings, options.smtp_relay)

    def _prepare_alarms(self, settings: GatewaySettings, relay: SmtpRelay) -> None:
        server, *fallbacks = settings.servers
        admin = AdminClient(server, load_credentials(settings), fallbacks=fallbacks)
        self._cleanups.push_async_exit(admin)
        monitor = RelayMonitor(self._gateway.describe_relay_problem, admin.report_relay_problem)
        self._tasks.append(monitor.declare_task())
        if settings.alarm_address:
            self._alarm_mailer = self._build_alarm_mailer(settings, relay, admin)
            self._tasks.append(self._alarm_mailer.declare_task())

    def _build_alarm_mailer(
        self, settings: GatewaySettings, relay: SmtpRelay, admin: AdminClient
    ) -> AlarmMailer:
        domain = settings.domains[0] if settings.domains else settings.name
        try:
            sender = to_smtp_address(
                settings.postmaster_address or f"postmaster@{domain}", "sender"
            )
        except NotSentError as error:
            raise SettingsError(f"bad setting postmaster_address: {error}") from None
        if not sender.isascii():
            raise SettingsError("bad setting postmaster_address: alarms need an ASCII sender")
        route = AlarmRoute(relay, settings.name, sender, settings.alarm_address)
        audit_file = settings.audit_file
        file = AlarmStateFile(None if audit_file is None else audit_file.parent / DIRECTORY_NAME)
        self._cleanups.callback(file.close)
        return AlarmMailer(route, file, admin.poll_alarms, self._gateway.is_hosted)

    def _is_outside_recipient(self, key: str) -> bool:
        return self._alarm_mailer is not None and self._alarm_mailer.is_outside_recipient(key)

    def checks(self) -> Mapping[str, str]:
        return self._gateway.checks()

    async def fetch_revocations(self) -> Sequence[cluster_pb2.Revocation]:
        return (await self._client.cluster_map()).revocations

    def list_servers(self) -> Sequence[str]:
        return self._servers

    def list_mail_certificates(self) -> Sequence[ServerCertificate]:
        return () if self._tls is None else self._tls.certificates

    async def start(self) -> str:
        for warning in self._warnings:
            log.warning("unsafe setting: %s", warning)
        addresses = await self._gateway.start()
        for each in self._tasks:
            task = start_task(each)
            self._cleanups.push_async_callback(asyncio.wait, [task])
            self._cleanups.callback(task.cancel)
        return " ".join(f"{name}={address}" for name, address in addresses.items())

    async def stop(self, grace_s: float) -> None:
        await self._cleanups.aclose()
        await self._gateway.stop(grace_s)
        await self._client.close()

    def _audit_login(self, attempt: LoginAttempt) -> None:
        if not self._has_audit_file and not attempt.master:
            return  # The entry would go to the process log, which has the line of the mail log.
        caller, account = attempt.account, ""
        if attempt.master:
            caller, account = attempt.master, attempt.account
        if self._log_key is not None:
            caller, account = (n and pseudonymize(n, self._log_key) for n in (caller, account))
        method = f"{attempt.listener}/{'master_login' if attempt.master else 'login'}"
        denial_reason = _REJECTION_REASONS[attempt.outcome]
        self._audit.record(AuditEntry(method, caller, attempt.peer, denial_reason, account))


def load_filter_options(settings: GatewaySettings, log_key: bytes = b"") -> FilterOptions:
    """Compile the global Sieve scripts. Raises SettingsError if one of them is not valid."""
    sources = GlobalScriptSources(
        settings.sieve_before,
        settings.sieve_after,
        settings.sieve_global_dir,
        settings.spam_to_junk,
    )
    try:
        global_scripts = GlobalScripts(sources)
    except GlobalScriptError as error:
        raise SettingsError(f"bad setting {error.setting}: {error}") from error
    return FilterOptions(
        settings.name,
        global_scripts,
        UTC if settings.sieve_time_zone == "UTC" else ZoneInfo(settings.sieve_time_zone),
        build_sieve_limits(settings),
        build_sieve_settings(settings),
        cache_bytes=settings.sieve_cache_bytes,
        log_name=choose_pseudonyms(settings, log_key) or str,
        mailbox_autocreate=settings.lda_mailbox_autocreate,
        mailbox_autosubscribe=settings.lda_mailbox_autosubscribe,
    )


def load_rspamd_endpoint(settings: GatewaySettings) -> RspamdEndpoint | None:
    """Return the address and password of rspamd, or None if spam learning is disabled.

    Raises SettingsError if the password cannot be read or aiohttp is not installed.
    """
    if not settings.rspamd_url:
        return None
    require_extra("rspamd_url", "aiohttp", "rspamd", "spam learning")
    if (path := settings.rspamd_password_file) is None:
        return RspamdEndpoint(settings.rspamd_url)
    password = read_secret("rspamd_password_file", path)
    return RspamdEndpoint(settings.rspamd_url, password)


def _build_grpc_options(settings: GatewaySettings, log_key: bytes) -> GrpcOptions | None:
    if not settings.grpc_address:
        return None
    return GrpcOptions(
        settings.grpc_address,
        settings.servers,
        load_grpc_credentials(settings),
        advertise_address=settings.grpc_advertise_address,
        slow_call_ms=settings.slow_call_ms,
        audit_file=settings.audit_file,
        account_key=log_key,
        connections_max=settings.connections_max,
        caller_limits=build_caller_limits(settings),
        zone=settings.zone,
        drain_s=min(DRAIN_S, settings.stop_grace_s),
    )


def _choose_fallback_postmaster(settings: GatewaySettings) -> str:
    address = settings.alarm_address
    # Postfix passes the mail for the host's root to the postmaster, so this would form a loop.
    return "" if address and is_on_host(address, settings.name) else address


def _build_outgoing_policy(settings: GatewaySettings) -> OutgoingPolicy:
    return OutgoingPolicy(
        settings.name,
        postmaster=settings.postmaster_address,
        redirect_sender=settings.sieve_redirect_envelope_from,
        vacation_from_recipient=settings.sieve_vacation_send_from_recipient,
        vacation_check_recipient=settings.sieve_vacation_check_recipient,
        vacation_to_header_ignore_envelope=settings.sieve_vacation_to_header_ignore_envelope,
    )
