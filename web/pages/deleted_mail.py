"""The pages on which users restore their deleted mail, and members and admins that of a team."""

from __future__ import annotations

import time
from typing import Final

from aiohttp import web

from mailraft.accounts.administration import deleted_mail
from mailraft.accounts.undelete.recent import SEARCHED_MESSAGES_MAX
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.pages.formats import build_url, format_notice, format_number
from mailraft.web.pages.forms import PAGE_ROWS, FormError, get_search, redisplay, render_form
from mailraft.web.pages.lookups import pin_account, read_optional

ROUTES: Final = WebRoutes()
PATH: Final = "/account/deleted"
ADMIN_PATH: Final = "/admin/teams/deleted"
# The plan of a restore is kept in memory, and the browser waits until it has been carried out.
RESTORED_MESSAGES_MAX: Final = 10_000
_PERIODS: Final = {
    "1": "The last hour",
    "24": "The last 24 hours",
    "168": "The last 7 days",
    "720": "The last 30 days",
}
_CHECKBOX_PREFIX: Final = "message-"


@ROUTES.get(PATH, RouteAccess.USER)
@ROUTES.get(ADMIN_PATH, RouteAccess.DOMAIN_ADMIN)
async def show_deleted_mail(context: WebContext, error: FormError | None = None) -> web.Response:
    mail = await _open(context)
    search = get_search(context)
    cursor = context.query.get("cursor", "")
    teams: list[str] | None = []
    if _get_path(context) == PATH:
        teams = await read_optional(deleted_mail.list_teams(context.administration))
    return render_form(
        context,
        "account/deleted.html",
        error,
        path=_get_path(context),
        mail=mail,
        team=mail.account.account_id if context.query.get("team") else "",
        teams=teams,
        deleted=await mail.list_recent(search, PAGE_ROWS, cursor),
        search=search,
        cursor=cursor,
        periods=_PERIODS,
        searched_max=SEARCHED_MESSAGES_MAX,
    )


@ROUTES.post(f"{PATH}/messages", RouteAccess.USER)
@ROUTES.post(f"{ADMIN_PATH}/messages", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_deleted_mail)
async def restore_messages(context: WebContext) -> web.Response:
    mail = await _open(context)
    ids = [
        each.removeprefix(_CHECKBOX_PREFIX)
        for each in context.form
        if each.startswith(_CHECKBOX_PREFIX)
    ]
    if not ids:
        raise FormError("", "Select the messages that you want to restore.")
    return _confirm(context, await mail.restore_messages(ids, context.query.get("cursor", "")))


@ROUTES.post(f"{PATH}/folder", RouteAccess.USER)
@ROUTES.post(f"{ADMIN_PATH}/folder", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_deleted_mail)
async def restore_mailbox(context: WebContext) -> web.Response:
    mail = await _open(context)
    restored = await mail.restore_mailbox(context.form.get("id", ""), RESTORED_MESSAGES_MAX)
    return _confirm(context, restored)


@ROUTES.post(f"{PATH}/period", RouteAccess.USER)
@ROUTES.post(f"{ADMIN_PATH}/period", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_deleted_mail)
async def restore_period(context: WebContext) -> web.Response:
    mail = await _open(context)
    if (hours := context.form.get("hours", "")) not in _PERIODS:
        raise FormError("", "Choose one of the periods.")
    since_ms = int(time.time() - int(hours) * 3600) * 1000
    return _confirm(context, await mail.restore_since(since_ms, RESTORED_MESSAGES_MAX))


def _get_path(context: WebContext) -> str:
    return ADMIN_PATH if context.request.path.startswith(ADMIN_PATH) else PATH


async def _open(context: WebContext) -> deleted_mail.DeletedMail:
    team = context.query.get("team", "")
    caller = pin_account(context, team) if team else context.administration
    if _get_path(context) == ADMIN_PATH:
        context.audit(team)  # The admin sees subjects without being a member, so reads count too.
        return await deleted_mail.open_as_admin(caller, team)
    if team and context.request.method == "POST":
        context.audit(team)
    return await deleted_mail.open_as_user(caller, team)


def _confirm(context: WebContext, restored: deleted_mail.RestoredMail) -> web.Response:
    amount = format_number(restored.messages, "message")
    if restored.mailboxes:
        amount += f" and {format_number(restored.mailboxes, 'folder')}"
    url = build_url(_get_path(context), team=context.query.get("team", ""))
    return context.redirect(url, format_notice(f"Restored {amount}.", restored.warnings))
