"""Logs in through the OpenID provider, with the authorization code flow.

No process remembers a login in progress. The parameter `state` is encrypted with the web key and
names the browser's session cookie. The nonce and the PKCE verifier are derived from both, so any
process can complete the login, and each tab of a browser can have its own.
"""

from __future__ import annotations

import logging
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urlencode

from aiohttp import web

from mailraft.accounts.addresses.directory import UnusableNameError
from mailraft.gateway.auth.authenticator import BackendUnavailableError
from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
    AuthenticationError,
    LoginAttempt,
    LoginOutcome,
    generate_session_id,
)
from mailraft.gateway.auth.throttle import get_network
from mailraft.web.core.context import WebContext
from mailraft.web.core.dispatch import SECOND_FACTOR_PATH, SSO_PATH
from mailraft.web.core.errors import WebError, convert_error
from mailraft.web.core.logins import PROTOCOL
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.records.key import is_same_secret
from mailraft.web.records.sessions import ProviderLogin, SessionLogin
from mailraft.wire import errors

if TYPE_CHECKING:  # It needs the extra `sso`.
    from mailraft.web.core.openid import OpenIdClient

log = logging.getLogger(__name__)

ROUTES: Final = WebRoutes()
CALLBACK_PATH: Final = f"{SSO_PATH}/callback"
LOGIN_TIMEOUT_MS: Final = 1_800_000
TARGET_MAX_CHARS: Final = 300  # Providers limit the length of `state`.

_UNAVAILABLE: Final = "Single sign-on is unavailable. Try again later, or log in with a password."
_EXPIRED: Final = (
    "This login has expired, or was begun in another browser. Try again. Your browser must accept "
    "cookies from this site."
)
_REJECTED: Final = (
    "Your organization has not confirmed the login. Try again. If it fails again, your "
    "administrator finds the reason in the server's log."
)
_NO_ACCOUNT: Final = "Your identity has no mail account that it may use. Ask your administrator."
_UNCONFIRMED: Final = (
    "Your organization has not confirmed that you have just logged in again. Log in with a "
    "password, or ask your administrator."
)


class _PendingLogin(NamedTuple):
    """The content of `state`. `browser` is derived from `salt` and the session cookie."""

    salt: str
    browser: str
    expire_time_ms: int
    target: str
    reauthenticate: bool


@ROUTES.get(SSO_PATH, RouteAccess.LOGIN)
async def begin_login(context: WebContext) -> web.Response:
    """Send the browser to the provider. With `again`, the user must enter credentials there."""
    client = _get_client(context)
    target = context.query.get("next", "/")
    if len(target) > TARGET_MAX_CHARS:
        target = "/"
    context.cookies.ensure_session()
    salt = secrets.token_hex(16)
    pending = _PendingLogin(
        salt,
        _derive_secret(context, "state", salt),
        context.services.records.now_ms() + LOGIN_TIMEOUT_MS,
        target,
        reauthenticate="again" in context.query,
    )
    try:
        url = await client.build_authorization_url(
            get_network(context.peer),
            redirect_uri=context.options.url + CALLBACK_PATH,
            state=context.services.key.encrypt(pending._asdict(), "sso state"),
            nonce=_derive_secret(context, "nonce", salt),
            code_verifier=_derive_secret(context, "code verifier", salt),
            reauthenticate=pending.reauthenticate,
        )
    except BackendUnavailableError:
        return _show_failure(context, WebError(503, _UNAVAILABLE), target)
    return web.Response(status=303, headers={"Location": url})


@ROUTES.add("GET", CALLBACK_PATH, RouteAccess.LOGIN, read_only=False)
async def complete_login(context: WebContext) -> web.Response:
    """Start a session with the provider's response, in which an admin must then enter a code."""
    client = _get_client(context)
    fields = context.services.key.decrypt(context.query.get("state", ""), "sso state")
    pending = _PendingLogin(**fields) if fields else None
    target = pending.target if pending else "/"
    if pending is None or not _is_valid(context, pending):
        # Each login replaces the cookie, so another tab or the Back button also leads here.
        if context.session is not None:
            return context.redirect(target)
        return _show_failure(context, WebError(403, _EXPIRED), target)
    try:
        name, provider_login = await _authenticate(context, client, pending)
        login = await _open_account(context, name, provider_login)
    except WebError as error:
        return _show_failure(context, error, target)
    context.audit(login.account_id, actor=login.account_id)
    await context.start_session(login)
    user = AuthenticatedUser(login.account_id, login.incarnation, session_id=login.session_id)
    _record_attempt(context, "ok", login.account_id, user)
    with suppress(errors.MailraftError):  # A full disk must not prevent a login.
        await context.services.client.record_login(login.account_id)
    if login.awaits_second_factor:
        target = f"{SECOND_FACTOR_PATH}?{urlencode({'next': target})}"
    return context.redirect(target)


async def _authenticate(
    context: WebContext, client: OpenIdClient, pending: _PendingLogin
) -> tuple[str, ProviderLogin]:
    """Return the user's name and login according to the provider, or raise WebError."""
    try:
        name, login = await client.authenticate(
            get_network(context.peer),
            context.query,
            redirect_uri=context.options.url + CALLBACK_PATH,
            nonce=_derive_secret(context, "nonce", pending.salt),
            code_verifier=_derive_secret(context, "code verifier", pending.salt),
        )
    except BackendUnavailableError:
        _record_attempt(context, "unavailable")
        raise WebError(503, _UNAVAILABLE) from None
    except AuthenticationError:
        # No password was guessed here, so the outcome must not get an office's address banned.
        _record_attempt(context, "denied")
        raise WebError(403, _REJECTED) from None
    if pending.reauthenticate and not context.is_recent(login):
        log.warning("the OpenID provider has ignored max_age, or has omitted the claim auth_time")
        _record_attempt(context, "denied")
        raise WebError(403, _UNCONFIRMED)
    return name, login


async def _open_account(context: WebContext, name: str, login: ProviderLogin) -> SessionLogin:
    """Return the login to the account that the provider has named, or raise WebError."""
    services = context.services
    try:
        user = await services.logins.find_provider_user(name)
    except UnusableNameError:
        _record_attempt(context, "denied")
        raise WebError(403, _NO_ACCOUNT) from None
    except AuthenticationError as error:
        _record_attempt(context, error.outcome)
        if error.outcome == "disabled":
            raise convert_error(error) from None
        raise WebError(403, _NO_ACCOUNT) from None
    admin = await services.admins.read(user.account_id, user.incarnation)
    if not services.logins.admits(login, user.account_id, admin):
        context.audit(user.account_id, actor=user.account_id)
        _record_attempt(context, "denied", user.account_id)
        detail = "This account has special rights, so log in with its password."
        if admin is not None:
            detail += f" Another admin can link it to your subject, which is “{login.subject}”."
        raise WebError(403, detail)
    state = await services.client.get_login_state(user.account_id)
    return SessionLogin(
        user.account_id,
        user.incarnation,
        user.modseq,
        factor_id=admin.factor.id if admin else "",
        awaits_second_factor=admin is not None,
        login_name=user.account_id,
        previous_login_ms=user.previous_login_ms,
        session_id=generate_session_id(),
        provider=login._replace(has_stored_password="" in state.password_modseqs),
    )


def _get_client(context: WebContext) -> OpenIdClient:
    if context.options.sso is None:
        raise WebError(404, "Single sign-on is not set up on this server.")
    return context.options.sso


def _derive_secret(context: WebContext, purpose: str, salt: str) -> str:
    """Return a value that only a request with this browser's cookie can produce."""
    return context.services.key.derive("sso", purpose, salt, context.cookies.session).hex()


def _is_valid(context: WebContext, pending: _PendingLogin) -> bool:
    is_own = is_same_secret(pending.browser, _derive_secret(context, "state", pending.salt))
    return is_own and context.services.records.now_ms() < pending.expire_time_ms


def _record_attempt(
    context: WebContext,
    outcome: LoginOutcome,
    account_id: str = "",
    user: AuthenticatedUser | None = None,
) -> None:
    context.services.logins.record(
        LoginAttempt(
            PROTOCOL,
            account_id,
            context.peer,
            outcome,
            backend="oauth",
            mechanism="OIDC",
            user=user,
        )
    )


def _show_failure(context: WebContext, error: WebError, target: str) -> web.Response:
    """Show the login form, so that the user can try again or use a password."""
    problems = {"": error.detail}
    return context.render("login/password.html", error.status, next=target, errors=problems)
