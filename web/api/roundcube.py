"""The endpoint for the `httpapi` driver of Roundcube's password plugin."""

from aiohttp import web

from mailraft.accounts.administration import passwords
from mailraft.common.errors import ClusterError
from mailraft.gateway.auth.logins import AuthenticationError
from mailraft.web.core.caller import WebCaller
from mailraft.web.core.context import WebContext
from mailraft.web.core.errors import WebError, convert_error
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.wire.errors import MailraftError

ROUTES = WebRoutes()
_FIELDS = ("user", "curpass", "newpass")


@ROUTES.post("/roundcube/password", RouteAccess.PUBLIC)
async def change_password(context: WebContext) -> web.Response:
    """Replaces the primary password of a user who presents the current one."""
    try:
        await _change_password(context)
    except (WebError, AuthenticationError, ClusterError, MailraftError) as cause:
        # Roundcube logs only the start of the body, which in a page would not show the reason.
        error = convert_error(cause)
        return web.Response(status=error.status, text=error.detail, headers=error.headers)
    return web.Response(text="ok")


async def _change_password(context: WebContext) -> None:
    # Any site could otherwise make its visitors fail logins until their address is banned.
    if "Origin" in context.request.headers:
        raise WebError(403, "This endpoint does not accept requests from a browser.")
    name, current, new = (context.form.get(field, "") for field in _FIELDS)
    if not (name and current and new):
        raise WebError(400, f"The body must be a form with the fields {', '.join(_FIELDS)}.")
    user = await context.verify_password(name, current)
    context.caller = WebCaller(user.account_id, user.account_id, user.incarnation)
    context.audit(user.account_id)
    if await context.services.admins.read(user.account_id, user.incarnation) is not None:
        raise WebError(403, "Admins change their password on the web pages, with a second factor.")
    # A stored password would outlive the user's removal from the directory.
    if user.password_name is None:
        raise WebError(409, "This password is managed by another service. Change it there.")
    await passwords.set_password(context.administration, user.account_id, new)
