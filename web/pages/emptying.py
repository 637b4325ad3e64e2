"""The page on which users choose when their Trash and Junk empty themselves."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from mailraft.accounts import expiry
from mailraft.accounts.administration.mailboxes import set_age
from mailraft.v1 import common_pb2
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.pages.formats import (
    format_period,
)
from mailraft.web.pages.forms import (
    FormError,
    attribute_to,
    read_count,
    redisplay,
    render_form,
)

ROUTES: Final = WebRoutes()
PATH: Final = "/account/emptying"
_FIELDS: Final = {common_pb2.MAILBOX_ROLE_TRASH: "trash", common_pb2.MAILBOX_ROLE_JUNK: "junk"}
_AGES_MS: Final = tuple(days * 86_400_000 for days in (0, 1, 7, 14, 30, 90, 365))


@ROUTES.get(PATH, RouteAccess.USER)
async def show_ages(context: WebContext, error: FormError | None = None) -> web.Response:
    found = await _find_mailboxes(context)
    saved = {field: str(each.own_ms) for field, each in found.items() if each.own_ms is not None}
    folders = [
        (field, each.path, list_age_options(each.default_ms, each.own_ms))
        for field, each in found.items()
    ]
    return render_form(context, "account/emptying.html", error, saved, folders=folders)


@ROUTES.post(PATH, RouteAccess.USER)
@redisplay(show_ages)
async def change_ages(context: WebContext) -> web.Response:
    for field, each in (await _find_mailboxes(context)).items():
        if field in context.form and (age_ms := read_count(context, field)) != each.own_ms:
            with attribute_to(field):
                await set_age(
                    context.administration,
                    context.caller.account_id,
                    each.mailbox.id,
                    age_ms,
                    field=field,
                )
    return context.redirect(PATH, "Your choices have been saved.")


async def _find_mailboxes(context: WebContext) -> dict[str, expiry.MailboxExpiry]:
    mailboxes = await expiry.list_expiry(context.client, context.caller.account_id)
    by_role = {each.mailbox.role: each for each in mailboxes}
    return {field: by_role[role] for role, field in _FIELDS.items() if role in by_role}


def list_age_options(default_ms: int, own_ms: int | None = None) -> list[tuple[str, str]]:
    """Return the values and labels of the ages that a form offers for one mailbox."""

    def describe(age_ms: int) -> str:
        return f"After {format_period(age_ms)}" if age_ms else "Never"

    ages_ms = sorted({*_AGES_MS, own_ms or 0})  # An admin may have set another age.
    default = ("", f"{describe(default_ms)} (server default)")
    return [default, *((str(each), describe(each)) for each in ages_ms)]
