"""Verifies passwords with the gateway's back ends, and decides whether a session is still valid."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from mailraft.accounts.domains.cache import DomainCache
from mailraft.accounts.domains.table import AddressOverrides
from mailraft.accounts.logins.revocation import find_revocation
from mailraft.client import AsyncClient, errors
from mailraft.gateway.auth.authenticator import (
    Accepted,
    AuthenticationRequest,
    BackendUnavailableError,
    SecretKind,
)
from mailraft.gateway.auth.calls import BackendCalls
from mailraft.gateway.auth.identity import create_resolver
from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
    LoginAttempt,
    LoginCredentials,
    LoginManager,
)
from mailraft.gateway.auth.recipients import BackendUser, ExternalRecipients
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.web.core.metrics import WebMetrics
from mailraft.web.core.options import WebOptions
from mailraft.web.records.admins import AdminRecord, ProviderIdentity
from mailraft.web.records.sessions import ProviderLogin, SessionLogin

PROTOCOL: Final = "web"


class WebLogins:
    """Accepts a user's own primary password or single sign-on, but no device or master login."""

    def __init__(self, client: AsyncClient, options: WebOptions, metrics: WebMetrics) -> None:
        self._client, self._mail_log, self._metrics = client, options.mail_log, metrics
        self._sso = options.sso
        self._master_users = options.logins.master_users
        logins = replace(options.logins, master_users=(), accepts_device_passwords=False)
        unexported = GatewayMetrics()
        domains = [*options.domains, *logins.recipient_domains]
        overrides = AddressOverrides(
            options.domains, options.recipient_delimiter, options.share_across_domains
        )
        self.domains = DomainCache(client, overrides)
        recipients = ExternalRecipients(
            logins.external_backends, domains, unexported, get_table=lambda: self.domains.table
        )
        self.addresses = create_resolver(client, self.domains, recipients)
        self._manager = LoginManager(client, self.addresses, self.record, options=logins)
        self._external = [
            BackendCalls(each, "login", unexported)
            for each in logins.external_backends
            if each.secret_kind is SecretKind.PASSWORD
        ]

    async def verify_password(self, name: str, password: str, peer: str) -> AuthenticatedUser:
        """Return the user who has these credentials. Raises AuthenticationError after a delay."""
        return await self._manager.log_in(LoginCredentials(name, password), peer, PROTOCOL)

    async def find_provider_user(self, name: str) -> AuthenticatedUser:
        """Return the user whom the OpenID provider has named. Raises AuthenticationError."""
        assert self._sso is not None
        return await self._manager.admit_bearer(BackendUser(name, self._sso.backend))

    def admits(self, login: ProviderLogin, account_id: str, admin: AdminRecord | None) -> bool:
        """Return whether a single sign-on may use an account, whose admin record is `admin`."""
        if self._sso is None or login.issuer != self._sso.issuer:
            return False
        if admin is not None:
            return admin.identity == ProviderIdentity(login.issuer, login.subject)
        return account_id not in self._master_users

    def record(self, attempt: LoginAttempt) -> None:
        """Count a login attempt, and log the line that fail2ban reads."""
        self._metrics.logins.labels(attempt.outcome).inc()
        self._mail_log.record_login(attempt)

    async def is_revoked(self, login: SessionLogin) -> bool:
        """Return whether the account was deleted, disabled or suspended, or has a new password."""
        table = await self.domains.read()
        if table.is_account_suspended(login.account_id):
            return True
        view = self._client.for_incarnation(login.account_id, login.incarnation)
        try:
            state = await view.get_login_state(login.account_id)
        except errors.AccountNotFoundError:
            return True
        is_external = login.has_external_password and "" not in state.password_modseqs
        return find_revocation(state, login.modseq, None if is_external else "") is not None

    async def is_revoked_externally(self, login: SessionLogin, peer: str) -> bool:
        """Return whether LDAP or the hook now rejects the password. Raises BackendUnavailableError.

        A rejection is no guess, so it counts neither for the throttle nor for fail2ban.
        """
        if not login.external_password:
            return False
        name = await self._manager.translate_login_name(login.login_name, login.account_id)
        request = AuthenticationRequest(name, login.external_password, peer, PROTOCOL)
        outage: BackendUnavailableError | None = None
        for calls in self._external:
            try:
                async with calls.acquire_slot(login.account_id):
                    verdict = await calls.run(calls.backend.authenticate(request), lambda _: "")
            except BackendUnavailableError as error:
                outage = error
                continue
            if isinstance(verdict, Accepted):
                return False
        if outage is not None:
            raise outage
        return True
