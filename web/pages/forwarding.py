"""The page on which users forward their mail. The page of an account shows admins its form too."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from mailraft.accounts.administration import filters, forwarding
from mailraft.accounts.administration.context import AdminContext
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.pages.formats import (
    format_notice,
)
from mailraft.web.pages.forms import (
    FormError,
    read_checkbox,
    read_list,
    redisplay,
    render_form,
)
from mailraft.web.pages.lookups import read_optional
from mailraft.wire.addresses import display_name

ROUTES: Final = WebRoutes()
PATH: Final = "/account/forwarding"


@ROUTES.get(PATH, RouteAccess.USER)
async def show_forwarding(context: WebContext, error: FormError | None = None) -> web.Response:
    saved = await load_forwarding_form(context.administration, context.caller.account_id)
    summary = await read_optional(
        filters.summarize_filters(context.administration, context.caller.account_id)
    )
    return render_form(
        context,
        "account/forwarding.html",
        error,
        saved,
        filters=summary,
        is_on=bool(saved["targets"]),
    )


@ROUTES.post(PATH, RouteAccess.USER)
@redisplay(show_forwarding)
async def change_forwarding(context: WebContext) -> web.Response:
    notice = await save_forwarding_form(context, context.administration, context.caller.account_id)
    return context.redirect(PATH, notice)


async def load_forwarding_form(admin: AdminContext, account_id: str) -> dict[str, str]:
    """Return the values of the form's fields."""
    account = await admin.find_account(account_id, allow_own=True)
    targets, keep_copy = await forwarding.get_forwarding(admin, account_id)
    return {
        "etag": account.etag,
        "targets": "\n".join(map(display_name, targets)),
        "keep_copy": "on" if keep_copy or not targets else "",
    }


async def save_forwarding_form(context: WebContext, admin: AdminContext, account_id: str) -> str:
    """Apply the submitted form, and return its confirmation."""
    targets, keep_copy = read_list(context, "targets"), read_checkbox(context, "keep_copy")
    warnings = await forwarding.set_forwarding(
        admin, account_id, targets, keep_copy=keep_copy, etag=context.form.get("etag", "")
    )
    if not targets:
        return "No forwarding addresses are set. This does not change any filters."
    return format_notice(
        f"New mail is forwarded, and {'a' if keep_copy else 'no'} copy is kept.", warnings
    )
