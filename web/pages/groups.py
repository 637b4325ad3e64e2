"""The pages on which admins manage groups."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from mailraft.accounts.administration import deletion_effects, groups
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.shares.groups import is_external
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.pages.deletions import format_effects, report_deletion
from mailraft.web.pages.formats import build_url, format_number
from mailraft.web.pages.forms import (
    PAGE_ROWS,
    FormError,
    get_search,
    read_address,
    read_checkbox,
    read_list,
    redisplay,
    render_form,
)
from mailraft.web.pages.lookups import pin_account, read_optional

ROUTES: Final = WebRoutes()
PATH: Final = "/admin/groups"


@ROUTES.get(PATH, RouteAccess.DOMAIN_ADMIN)
async def list_groups(context: WebContext) -> web.Response:
    text = get_search(context)
    cursor = context.query.get("cursor", "")
    page = await groups.list_groups(context.administration, text, after=cursor, limit=PAGE_ROWS)
    rows = [(groups.get_name(each), is_external(each), each.created_time_ms) for each in page.items]
    return context.render("admin/groups.html", page=page, rows=rows, search=text, cursor=cursor)


@ROUTES.get(f"{PATH}/new", RouteAccess.DOMAIN_ADMIN)
async def show_creation_form(context: WebContext, error: FormError | None = None) -> web.Response:
    return render_form(context, "admin/new_group.html", error)


@ROUTES.post(f"{PATH}/new", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_creation_form)
async def create_group(context: WebContext) -> web.Response:
    name = read_address(context, "name")
    context.audit(groups.build_account_id(name))
    created = await groups.create_group(
        context.administration,
        name,
        read_list(context, "members"),
        external=read_checkbox(context, "is_external"),
    )
    return _confirm(context, created, "The group has been created.")


@ROUTES.get(f"{PATH}/edit", RouteAccess.DOMAIN_ADMIN)
async def show_group(context: WebContext, error: FormError | None = None) -> web.Response:
    name = context.query.get("name", "")
    admin = pin_account(context, groups.build_account_id(name))
    group = await groups.get_group(admin, name)
    return render_form(
        context,
        "admin/group.html",
        error,
        group=group,
        name=groups.get_name(group),
        is_external=is_external(group),
        members=await groups.list_members(admin, group),
        effects=format_effects(await deletion_effects.describe_account(admin, group)),
        rights=await read_optional(groups.list_rights(admin, group)),
    )


@ROUTES.post(f"{PATH}/add-members", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_group)
async def add_members(context: WebContext) -> web.Response:
    admin, name = _begin_change(context)
    members = read_list(context, "members")
    if not members:
        raise FormError("members", "Enter at least one account.")
    change = await groups.add_members(admin, name, members)
    return _confirm(context, change, f"Added {format_number(len(set(change.members)), 'member')}.")


@ROUTES.post(f"{PATH}/remove-member", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_group)
async def remove_member(context: WebContext) -> web.Response:
    admin, name = _begin_change(context)
    member = context.query.get("member", "")
    change = await groups.remove_members(admin, name, [member])
    return _confirm(context, change, f"{member} is no longer a member.")


@ROUTES.post(f"{PATH}/delete", RouteAccess.DOMAIN_ADMIN)
@redisplay(show_group)
async def delete_group(context: WebContext) -> web.Response:
    admin, name = _begin_change(context)
    effects = await deletion_effects.describe_account(admin, await groups.get_group(admin, name))
    await groups.delete_group(admin, name)
    return report_deletion(context, PATH, f"The group {name} has been deleted.", effects)


def _begin_change(context: WebContext) -> tuple[AdminContext, str]:
    name = context.query.get("name", "")
    account_id = groups.build_account_id(name)
    context.audit(account_id)
    return pin_account(context, account_id), name


def _confirm(context: WebContext, change: groups.GroupChange, notice: str) -> web.Response:
    return context.redirect(build_url(f"{PATH}/edit", name=groups.get_name(change.group)), notice)
