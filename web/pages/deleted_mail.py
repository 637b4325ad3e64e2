"""The page on which users restore their own deleted messages and mailboxes."""

from __future__ import annotations

import time
from typing import Final

from aiohttp import web

from mailraft.accounts.undelete.plan import plan_undelete
from mailraft.accounts.undelete.recent import SEARCHED_MESSAGES_MAX, list_recent_deletions
from mailraft.accounts.undelete.restore import run_undelete
from mailraft.common.progress import show_progress
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.pages.formats import format_notice, format_number
from mailraft.web.pages.forms import PAGE_ROWS, FormError, get_search, redisplay, render_form

ROUTES: Final = WebRoutes()
PATH: Final = "/account/deleted"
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
async def show_deleted_mail(context: WebContext, error: FormError | None = None) -> web.Response:
    search, cursor = get_search(context), context.query.get("cursor", "")
    deleted = await list_recent_deletions(
        context.client, context.caller.account_id, search, PAGE_ROWS, cursor
    )
    return render_form(
        context,
        "account/deleted.html",
        error,
        deleted=deleted,
        search=search,
        cursor=cursor,
        periods=_PERIODS,
        searched_max=SEARCHED_MESSAGES_MAX,
    )


@ROUTES.post(f"{PATH}/messages", RouteAccess.USER)
@redisplay(show_deleted_mail)
async def restore_messages(context: WebContext) -> web.Response:
    ids = [
        each.removeprefix(_CHECKBOX_PREFIX)
        for each in context.form
        if each.startswith(_CHECKBOX_PREFIX)
    ]
    if not ids:
        raise FormError("", "Select the messages that you want to restore.")
    reply = await context.client.undelete_messages(context.caller.account_id, ids)
    notice = f"Restored {format_number(len(reply.messages), 'message')}."
    if reply.not_found_ids:
        notice += " The others were already restored or have expired."
    return context.redirect(PATH, notice)


@ROUTES.post(f"{PATH}/folder", RouteAccess.USER)
@redisplay(show_deleted_mail)
async def restore_mailbox(context: WebContext) -> web.Response:
    return await _restore(context, context.form.get("id", ""), None)


@ROUTES.post(f"{PATH}/period", RouteAccess.USER)
@redisplay(show_deleted_mail)
async def restore_period(context: WebContext) -> web.Response:
    if (hours := context.form.get("hours", "")) not in _PERIODS:
        raise FormError("", "Choose one of the periods.")
    return await _restore(context, "", int(time.time() - int(hours) * 3600) * 1000)


async def _restore(context: WebContext, mailbox: str, since_ms: int | None) -> web.Response:
    plan = await plan_undelete(
        context.client,
        context.caller.account_id,
        mailbox=mailbox,
        since_ms=since_ms,
        max_messages=RESTORED_MESSAGES_MAX,
    )
    with show_progress("", 0, visible=False) as bar:
        restored = format_number(len(await run_undelete(context.client, plan, bar)), "message")
    if plan.missing:
        restored += f" and {format_number(len(plan.missing), 'folder')}"
    return context.redirect(PATH, format_notice(f"Restored {restored}.", plan.warnings))
