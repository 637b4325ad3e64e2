"""Builds the web process from its settings."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from ipaddress import ip_network
from typing import TYPE_CHECKING

from prometheus_client import REGISTRY, CollectorRegistry

from mailraft.client import AsyncClient, Consistency, metrics
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.ops.certs import web_key
from mailraft.cluster.ops.status import fetch_cluster_status
from mailraft.cluster.ops.status_report import StatusReportCache
from mailraft.cluster.process.frontend import choose_pseudonyms, load_server_tls
from mailraft.cluster.process.login_backends import build_login_options
from mailraft.cluster.process.process_metrics import MailCertificateCollector
from mailraft.cluster.process.settings import WebSettings
from mailraft.cluster.process.settings.fields import read_secret, require_extra
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.common.tls import ServerCertificate
from mailraft.gateway.maillog.writer import MailLog
from mailraft.v1 import cluster_pb2
from mailraft.web.core.options import WebOptions
from mailraft.web.server import WebServer
from mailraft.wire.credentials import AnyCredentials, CannotListenError
from mailraft.wire.server.access import AuditEntry
from mailraft.wire.server.audit import AuditLog

if TYPE_CHECKING:
    from mailraft.web.core.openid import OpenIdClient

DEADLINE_S = 10.0  # This outlasts a leader election.


class WebProcess:
    """The web server as a compose.ManagedServer.

    `log_key` is the key with which account names are hashed in logs.
    """

    def __init__(
        self,
        settings: WebSettings,
        credentials: AnyCredentials,
        log_key: bytes,
        registry: CollectorRegistry = REGISTRY,
    ) -> None:
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._audit = AuditLog(settings.audit_file)
        # Without a file, the entries go to the process log and follow its rule for names.
        self._pseudonymize = None if settings.audit_file else choose_pseudonyms(settings, log_key)
        server, *fallbacks = settings.servers
        logins = build_login_options(settings)
        options = WebOptions(
            key=_read_key(settings),
            listen_address=settings.listen_address,
            url=settings.public_url,
            tls=load_server_tls(settings),
            trusted_proxies=[ip_network(each) for each in settings.trusted_proxies],
            domains=settings.domains,
            share_across_domains=settings.get_sharing_override(),
            directory_device_passwords=settings.directory_device_passwords,
            recipient_delimiter=settings.get_delimiter_override(),
            logins=logins,
            sso=_build_sso(settings, logins),
            endpoints=settings.endpoints,
            status=StatusReportCache(
                partial(fetch_cluster_status, server, credentials, fallbacks)
            ).read,
            registry=registry,
            mail_log=MailLog(choose_pseudonyms(settings, log_key)),
            audit=self._record_audit,
            connections_max=settings.connections_max,
        )
        self._servers = settings.servers
        self._tls = options.tls
        if self._tls is not None:
            registry.register(MailCertificateCollector(self.list_mail_certificates))
        self._client = AsyncClient(
            settings.servers,
            certs=settings.certs_folder,
            name=settings.certificate or "web",
            insecure=settings.insecure,
            deadline_s=DEADLINE_S,
            # A request must see what another web process or a command has just written.
            reads={"consistency": Consistency.LEASE},
            lease_reads=settings.lease_reads,
            zone=settings.zone,
        )
        metrics.register(self._client, registry)
        self._server = WebServer(self._client, options)

    def checks(self) -> Mapping[str, str]:
        return self._server.checks()

    async def fetch_revocations(self) -> Sequence[cluster_pb2.Revocation]:
        return (await self._client.cluster_map()).revocations

    def list_servers(self) -> Sequence[str]:
        return self._servers

    def list_mail_certificates(self) -> Sequence[ServerCertificate]:
        return () if self._tls is None else self._tls.certificates

    async def start(self) -> str:
        try:
            return await self._server.start()
        except OSError as error:
            raise CannotListenError(str(error)) from error

    async def stop(self, grace_s: float) -> None:
        await self._server.stop(grace_s)
        await self._client.close()

    def _record_audit(self, entry: AuditEntry) -> None:
        if self._pseudonymize is not None:
            names = (str(entry.caller or ""), entry.account)
            caller, account = (each and self._pseudonymize(each) for each in names)
            entry = replace(entry, caller=caller, account=account)
        self._audit.record(entry)


def _build_sso(settings: WebSettings, logins: LoginOptions) -> OpenIdClient | None:
    sso = settings.sso
    if sso is None:
        return None
    require_extra("sso", "authlib", "sso", "single sign-on")
    from mailraft.gateway.auth.oauth import OAuthAuthenticator  # They need the extra.
    from mailraft.web.core.openid import OpenIdClient

    [backend] = [each for each in logins.backends if isinstance(each, OAuthAuthenticator)]
    secret = ""
    if sso.client_secret_file is not None:
        secret = read_secret("sso.client_secret_file", sso.client_secret_file)
    return OpenIdClient(backend, sso.client_id, secret, sso.scope, sso.issuer)


def _read_key(settings: WebSettings) -> bytes:
    try:
        return web_key.read(settings.web_key_file)
    except SettingsError as error:
        raise SettingsError(f"bad setting web_key_file: {error.message}", error.hint) from error
