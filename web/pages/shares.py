"""The pages on which users share their own folders, and admins those of an account."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from mailraft.accounts.administration import shares
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import NameInUseError
from mailraft.accounts.shares import reports
from mailraft.accounts.shares.grants import RIGHTS_BY_LEVEL
from mailraft.accounts.shares.names import TEAM_ATTRIBUTE
from mailraft.client import Consistency
from mailraft.client.paths import build_paths
from mailraft.v1.account_pb2 import Account
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.pages.formats import build_url, format_grantee, format_notice, format_rights
from mailraft.web.pages.forms import (
    PAGE_ROWS,
    FormError,
    read_address,
    read_checkbox,
    redisplay,
    render_form,
)
from mailraft.web.pages.lookups import pin_account, read_optional

ROUTES: Final = WebRoutes()
PATH: Final = "/account/shares"
ADMIN_PATH: Final = "/admin/accounts/shares"
LISTED_SHARES_MAX: Final = 500
# An empty value must not stand for the whole account, because a missing field is empty too.
_ALL_FOLDERS: Final = "*"
_LEVELS: Final = {each: format_rights(each) for each in RIGHTS_BY_LEVEL.values()}


@ROUTES.get(PATH, RouteAccess.USER)
@ROUTES.get(ADMIN_PATH, RouteAccess.DOMAIN_ADMIN)
async def list_shares(context: WebContext, error: FormError | None = None) -> web.Response:
    caller, owner = await _find_owner(context)
    client = caller.client
    paths = build_paths(
        await client.list_mailboxes(owner.account_id, consistency=Consistency.LEASE)
    )
    folders = sorted(paths.items(), key=lambda each: (each[1] != "INBOX", each[1].casefold()))
    given = await shares.list_shares(caller, owner.account_id)
    cursor = context.query.get("cursor", "")
    start = next((index for index, each in enumerate(given) if each.id == cursor), 0)
    end = start + PAGE_ROWS
    received = None
    if _is_own(context):
        received = await read_optional(reports.list_received(client, owner))
    return render_form(
        context,
        "account/shares.html",
        error,
        given=given[start:end],
        cursor=cursor,
        next_cursor=given[end].id if end < len(given) else "",
        received=received,
        limit=LISTED_SHARES_MAX,
        folders=[
            ("", "Choose a folder"),
            *folders,
            (_ALL_FOLDERS, "All folders, also future ones"),
        ],
        levels=_LEVELS,
        **_describe_place(context, owner),
    )


@ROUTES.post(PATH, RouteAccess.USER)
@ROUTES.post(ADMIN_PATH, RouteAccess.DOMAIN_ADMIN)
@redisplay(list_shares)
async def create_share(context: WebContext) -> web.Response:
    caller, owner = await _find_owner(context)
    mailbox = context.form.get("mailbox", "")
    if not mailbox:
        raise FormError("mailbox", "Choose a folder.")
    is_whole_account = mailbox == _ALL_FOLDERS
    try:
        share = await shares.grant(
            caller,
            owner.account_id,
            read_address(context, "grantee"),
            context.form.get("rights", ""),
            mailbox=None if is_whole_account else mailbox,
            subfolders=read_checkbox(context, "subfolders") and not is_whole_account,
        )
    except NameInUseError:
        message = "This user or group already has other access there. Change it in the list."
        raise FormError("grantee", message) from None
    place = share.mailbox or "all folders"
    return _confirm(context, owner, f"{format_grantee(share.grantee)} now has access to {place}.")


@ROUTES.get(f"{PATH}/edit", RouteAccess.USER)
@ROUTES.get(f"{ADMIN_PATH}/edit", RouteAccess.DOMAIN_ADMIN)
async def show_share(context: WebContext, error: FormError | None = None) -> web.Response:
    caller, owner = await _find_owner(context)
    share = await shares.get_share(caller, owner.account_id, context.query.get("id", ""))
    saved = {
        "rights": share.rights,
        "send_as": "on" if share.send_as else "",
        "revoke_subfolders": "on",
    }
    return render_form(
        context,
        "account/share.html",
        error,
        saved,
        share=share,
        levels=_LEVELS | {share.rights: format_rights(share.rights)},
        **_describe_place(context, owner),
    )


@ROUTES.post(f"{PATH}/edit", RouteAccess.USER)
@ROUTES.post(f"{ADMIN_PATH}/edit", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_share)
async def change_share(context: WebContext) -> web.Response:
    caller, owner = await _find_owner(context)
    await shares.update_share(
        caller,
        owner.account_id,
        context.query.get("id", ""),
        rights=context.form.get("rights"),
        send_as=read_checkbox(context, "send_as"),
        subfolders=read_checkbox(context, "subfolders"),
        etag=context.form.get("etag", ""),
    )
    return _confirm(context, owner, "The access has been changed.")


@ROUTES.post(f"{PATH}/revoke", RouteAccess.USER)
@ROUTES.post(f"{ADMIN_PATH}/revoke", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_share)
async def revoke_share(context: WebContext) -> web.Response:
    caller, owner = await _find_owner(context)
    share = await shares.get_share(caller, owner.account_id, context.query.get("id", ""))
    subfolders = read_checkbox(context, "revoke_subfolders")
    await shares.revoke(caller, owner.account_id, share.id, subfolders=subfolders)
    warnings = await read_optional(shares.describe_remaining(caller, owner.account_id, share))
    if warnings is None:
        warnings = ["it could not be checked whether other shares still give access"]
    return _confirm(context, owner, format_notice("The share has been removed.", warnings))


def _is_own(context: WebContext) -> bool:
    return context.request.path.startswith(PATH)


async def _find_owner(context: WebContext) -> tuple[AdminContext, Account]:
    is_own = _is_own(context)
    name = context.caller.account_id if is_own else context.query.get("name", "")
    if context.request.method == "POST":
        context.audit(name)
    caller = context.administration if is_own else pin_account(context, name)
    owner = await caller.find_changeable_account(name, allow_own=is_own)
    return caller.for_incarnation(owner.account_id, owner.incarnation), owner


def _describe_place(context: WebContext, owner: Account) -> dict[str, object]:
    """Return the values from which a template builds its links and marks the navigation."""
    if _is_own(context):
        return {"base": PATH, "owner": {}}
    return {
        "base": ADMIN_PATH,
        "owner": {"name": owner.account_id, "incarnation": owner.incarnation},
        "path": "/admin/teams" if TEAM_ATTRIBUTE in owner.attributes else ADMIN_PATH,
    }


def _confirm(context: WebContext, owner: Account, notice: str) -> web.Response:
    url = PATH if _is_own(context) else build_url(ADMIN_PATH, name=owner.account_id)
    return context.redirect(url, notice)
