"""Logs in with a password or a one-time link, and logs out."""

from __future__ import annotations

from contextlib import suppress
from typing import Final
from urllib.parse import urlencode

from aiohttp import web

from mailraft.gateway.auth.logins import AuthenticationError
from mailraft.web.core.authentication import LINK_CALLER
from mailraft.web.core.context import WebContext
from mailraft.web.core.dispatch import LOGIN_PATH, SECOND_FACTOR_PATH
from mailraft.web.core.errors import WebError, convert_error
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.records.links import LINK_PATH, redeem_login_link
from mailraft.web.records.sessions import SessionLogin
from mailraft.wire import errors
from mailraft.wire.name_search import WEB_ACCOUNT

ROUTES: Final = WebRoutes()


@ROUTES.get(LOGIN_PATH, RouteAccess.LOGIN)
async def show_login(context: WebContext) -> web.Response:
    """Show the login form."""
    expired = {"": "Your session has ended, so nothing was changed. Log in and try again."}
    return context.render(
        "login/password.html",
        next=context.query.get("next", "/"),
        errors=expired if "expired" in context.query else {},
    )


@ROUTES.post(LOGIN_PATH, RouteAccess.LOGIN)
async def log_in(context: WebContext) -> web.Response:
    """Verify the password and start a session, in which an admin must then enter a code."""
    name, password = context.form.get("name", "").strip(), context.form.get("password", "")
    target = context.form.get("next", "/")
    try:
        user = await context.verify_password(name, password)
    except (AuthenticationError, errors.MailraftError) as cause:
        error = convert_error(cause)
        response = context.render(
            "login/password.html",
            error.status,
            next=target,
            values={"name": name},
            errors={"": error.detail},
        )
        response.headers.update(error.headers)
        return response
    context.audit(user.account_id, actor=user.account_id)
    admin = await context.services.admins.read(user.account_id, user.incarnation)
    is_external = user.password_name is None
    login = SessionLogin(
        user.account_id,
        user.incarnation,
        user.modseq,
        factor_id=admin.factor.id if admin else "",
        awaits_second_factor=admin is not None,
        login_name=name,
        external_password=password if is_external else "",
        previous_login_ms=user.previous_login_ms,
        session_id=user.session_id,
    )
    await context.start_session(login)
    if is_external:  # The store records only the logins that it has verified itself.
        with suppress(errors.MailraftError):
            await context.services.client.record_login(user.account_id)
    if admin is not None:
        target = f"{SECOND_FACTOR_PATH}?{urlencode({'next': target})}"
    return context.redirect(target)


@ROUTES.add("GET", LINK_PATH + "/{secret}", RouteAccess.LOGIN, read_only=False)
async def open_link(context: WebContext) -> web.Response:
    """Start an admin's session with a one-time link."""
    # A browser may load a pasted address speculatively. After an error, it sends the request again.
    if "Sec-Purpose" in context.request.headers:
        raise WebError(403, "A one-time link cannot be loaded in advance.")
    if await redeem_login_link(context.services.records, context.request.match_info["secret"]):
        context.audit(WEB_ACCOUNT, actor=LINK_CALLER.name)
        await context.start_session(SessionLogin(WEB_ACCOUNT, is_link=True))
    elif context.caller != LINK_CALLER:
        return context.render("login/used_link.html", 410)
    return context.redirect("/")


@ROUTES.post("/logout", RouteAccess.LOGIN)
async def log_out(context: WebContext) -> web.Response:
    """End the session in the store, so that a copy of its cookie is useless too."""
    if context.session is not None:
        context.audit(context.session.login.account_id)
        await context.services.sessions.end(context.session)
    context.cookies.session = ""
    return context.redirect(LOGIN_PATH, "You have logged out.")
