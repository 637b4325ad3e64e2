"""The pages on which users see their usage and the settings for a mail client."""

from __future__ import annotations

import heapq
from typing import Final

from aiohttp import web

from mailraft.client import Consistency
from mailraft.client.paths import build_paths
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.endpoints import MailProtocol

ROUTES: Final = WebRoutes()
LISTED_MAILBOXES_MAX: Final = 5
_PROTOCOLS: Final = (
    MailProtocol.IMAP,
    MailProtocol.SUBMISSION,
    MailProtocol.POP3,
    MailProtocol.MANAGESIEVE,
)


@ROUTES.get("/", RouteAccess.SESSION)
async def open_start_page(context: WebContext) -> web.Response:
    if context.caller.authority.is_global and context.options.status:
        return context.redirect("/admin/status")
    return context.redirect("/admin/accounts" if context.caller.is_admin else "/account/overview")


@ROUTES.get("/account/overview", RouteAccess.USER)
async def show_overview(context: WebContext) -> web.Response:
    account = await context.client.get_account(
        context.caller.account_id, consistency=Consistency.LEASE
    )
    assert context.session is not None
    # The store's time is usually that of this very session, which tells the user nothing.
    account.last_login_time_ms = context.session.login.previous_login_ms
    mailboxes = await context.client.list_mailboxes(account.account_id)
    paths = build_paths(mailboxes)
    largest = heapq.nlargest(LISTED_MAILBOXES_MAX, mailboxes, key=lambda each: each.size_bytes)
    folders = [(paths[each.id], each) for each in largest if each.total_messages]
    return context.render("account/overview.html", account=account, folders=folders)


@ROUTES.get("/account/client", RouteAccess.USER)
async def show_client_settings(context: WebContext) -> web.Response:
    address, choose = context.caller.account_id, context.options.endpoints.choose
    if "@" not in address and context.options.domains:
        address += f"@{context.options.domains[0]}"
    return context.render(
        "account/client.html",
        address=address,
        jmap_url=context.options.endpoints.jmap_session_url,
        endpoints=list(filter(None, map(choose, _PROTOCOLS))),
        has_profile="@" in address and (choose(MailProtocol.IMAP) or choose(MailProtocol.POP3)),
    )
