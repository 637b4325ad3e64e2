"""The page for an out-of-office reply: the user's own, that of a team, or one that an admin sets.

The form for another account names its incarnation, so that an old page cannot change a later
account of that name.
"""

from __future__ import annotations

from typing import Final

from aiohttp import web

from mailraft.accounts.administration import out_of_office
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.domains.stages import is_served_here
from mailraft.accounts.shares.names import TEAM_ATTRIBUTE
from mailraft.client import errors
from mailraft.common.dates import list_time_zones
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.pages.formats import build_url
from mailraft.web.pages.forms import FormError, redisplay, render_form

ROUTES: Final = WebRoutes()
OWN_PATH: Final = "/account/out-of-office"
ADMIN_PATH: Final = "/admin/accounts/out-of-office"
_NAME_PARAMETERS: Final = {OWN_PATH: "team", ADMIN_PATH: "name"}


@ROUTES.get(OWN_PATH, RouteAccess.USER)
@ROUTES.get(ADMIN_PATH, RouteAccess.DOMAIN_ADMIN)
async def show_reply(context: WebContext, error: FormError | None = None) -> web.Response:
    admin, name = _select_account(context)
    status = await out_of_office.get_reply(admin, name)
    saved = {
        "subject": status.reply.subject,
        "text_body": status.reply.text_body,
        "first_day": str(status.reply.first_day or ""),
        "last_day": str(status.reply.last_day or ""),
        "time_zone": status.reply.time_zone,
    }
    path = context.request.path
    is_in_team_list = path == ADMIN_PATH and TEAM_ATTRIBUTE in status.account.attributes
    zones = dict.fromkeys((*list_time_zones(), status.reply.time_zone))
    return render_form(
        context,
        "account/out_of_office.html",
        error,
        saved,
        current=status,
        action=_build_page_url(context, status),
        path="/admin/teams" if is_in_team_list else path,
        is_own=_is_own(context),
        is_managed=path == ADMIN_PATH,
        is_served_here=is_served_here(admin.domain_table, status.account),
        teams=await _list_teams(admin) if _is_own(context) else [],
        time_zones=[(each, each.replace("_", " ")) for each in zones],
    )


@ROUTES.post(OWN_PATH, RouteAccess.USER)
@ROUTES.post(ADMIN_PATH, RouteAccess.DOMAIN_ADMIN)
@redisplay(show_reply)
async def change_reply(context: WebContext) -> web.Response:
    admin, name = _select_account(context)
    context.audit(name)
    change = out_of_office.ReplyChange(
        is_enabled="turn_off" not in context.form,
        subject=context.form.get("subject"),
        text_body=context.form.get("text_body"),
        first_day=context.form.get("first_day"),
        last_day=context.form.get("last_day"),
        time_zone=context.form.get("time_zone"),
    )
    status = await out_of_office.change_reply(admin, name, change)
    # The page shows the warnings, which a confirmation must not contradict.
    notice = "" if status.warnings else status.summary
    return context.redirect(_build_page_url(context, status), notice)


def _is_own(context: WebContext) -> bool:
    return context.request.path == OWN_PATH and "team" not in context.query


def _select_account(context: WebContext) -> tuple[AdminContext, str]:
    admin = context.administration
    if _is_own(context):
        return admin, context.caller.account_id
    name = context.query.get(_NAME_PARAMETERS[context.request.path], "")
    if incarnation := context.query.get("incarnation"):
        admin = admin.for_incarnation(name, incarnation)
    return admin, name


def _build_page_url(context: WebContext, status: out_of_office.ReplyStatus) -> str:
    if _is_own(context):
        return OWN_PATH
    query = {_NAME_PARAMETERS[context.request.path]: status.account.account_id}
    return build_url(context.request.path, **query, incarnation=status.account.incarnation)


async def _list_teams(admin: AdminContext) -> list[str] | None:
    """Return the user's teams, or None during an outage, which must not block the user's form."""
    try:
        return await out_of_office.list_delegating_accounts(admin)
    except errors.UnavailableError, errors.TimedOutError:
        return None
