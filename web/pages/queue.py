"""The page on which admins see the envelopes of outgoing mail, and retry or delete it."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from mailraft.accounts.administration import queue
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.pages.forms import (
    FormError,
    redisplay,
    render_form,
)

ROUTES: Final = WebRoutes()
PATH: Final = "/admin/queue"


@ROUTES.get(PATH, RouteAccess.DOMAIN_ADMIN)
async def show_queue(context: WebContext, error: FormError | None = None) -> web.Response:
    listing = await queue.list_queue(context.administration)
    return render_form(context, "admin/queue.html", error, listing=listing)


@ROUTES.post(f"{PATH}/retry", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_queue)
async def retry_mail(context: WebContext) -> web.Response:
    context.audit(name := context.query.get("name", ""))
    await queue.flush_mail(context.administration, name, context.query.get("id", ""))
    return context.redirect(PATH, "The next attempt starts within about 20 seconds.")


@ROUTES.post(f"{PATH}/delete", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_queue)
async def delete_mail(context: WebContext) -> web.Response:
    context.audit(name := context.query.get("name", ""))
    force = bool(context.query.get("only_copy"))
    await queue.delete_mail(context.administration, name, context.query.get("id", ""), force=force)
    return context.redirect(PATH, "The message has been deleted and will not be sent.")
