"""The operations on groups and their members."""

from __future__ import annotations

from typing import Final

from mailraft.accounts.administration import deletion_effects, groups
from mailraft.accounts.administration.errors import AdministrationError
from mailraft.accounts.shares.groups import is_external
from mailraft.client import errors
from mailraft.v1.account_pb2 import Account
from mailraft.web.api import requests, resources
from mailraft.web.api.deletions import DeletionResource, describe_effects
from mailraft.web.api.operations import ApiCall, ApiResult, OperationGroup, build_location
from mailraft.web.api.paging import decode_cursor, encode_cursor, select_page

OPERATIONS: Final = OperationGroup("Groups")


@OPERATIONS.add("GET", "/groups")
async def list_groups(
    call: ApiCall, query: requests.NameQuery
) -> ApiResult[resources.GroupPageResource]:
    """List or search groups.

    A token with domains sees only the groups of those domains.
    """
    after = decode_cursor(query.cursor)
    page = await groups.list_groups(
        call.admin, query.search, domain=query.domain, after=after, limit=query.limit
    )
    items = [*map(_describe, page.items)]
    cursor = encode_cursor(page.next_after)
    return ApiResult(resources.GroupPageResource(items=items, next_cursor=cursor))


@OPERATIONS.add("POST", "/groups")
async def create_group(
    call: ApiCall, body: requests.GroupCreate
) -> ApiResult[resources.GroupResource]:
    """Create a group.

    A group has no address and no login. It gets rights as the grantee `group:NAME` of a share.
    """
    group, _ = await groups.create_group(
        call.admin, body.name, body.members, external=body.external, creation_id=call.request_id
    )
    return ApiResult(_describe(group), location=build_location("groups", groups.get_name(group)))


@OPERATIONS.add("GET", "/groups/{group}")
async def get_group(call: ApiCall) -> ApiResult[resources.GroupResource]:
    """Get a group."""
    return ApiResult(_describe(await groups.get_group(call.admin, call.path["group"])))


@OPERATIONS.add("DELETE", "/groups/{group}")
async def delete_group(
    call: ApiCall, query: requests.DeletionQuery
) -> ApiResult[DeletionResource | None]:
    """Delete a group.

    Its rights end at once. A later group with the same name has neither its rights nor its members.
    """
    report = None
    if query.report:
        group = await groups.get_group(call.admin, call.path["group"])
        report = describe_effects(await deletion_effects.describe_account(call.admin, group))
    await groups.delete_group(call.admin, call.path["group"])
    return ApiResult(report)


@OPERATIONS.add("GET", "/groups/{group}/members")
async def list_group_members(
    call: ApiCall, query: requests.PageQuery
) -> ApiResult[resources.GroupMemberPageResource]:
    """List the members of a group.

    A token with domains sees only the members in those domains.
    """
    page, cursor = select_page(await _list_members(call), query, str)
    items = [resources.GroupMemberResource(id=each) for each in page]
    return ApiResult(resources.GroupMemberPageResource(items=items, next_cursor=cursor))


@OPERATIONS.add("POST", "/groups/{group}/members")
async def add_group_member(
    call: ApiCall, body: requests.GroupMemberCreate
) -> ApiResult[resources.GroupMemberResource]:
    """Add a user to a group.

    Adding a member again changes nothing. The status is 403 if the group has rights in an account
    that the token cannot change.
    """
    try:
        group, (member,) = await groups.add_members(call.admin, call.path["group"], [body.id])
    except AdministrationError as error:
        error.field = error.field and "id"
        raise
    location = build_location("groups", groups.get_name(group), "members", member)
    return ApiResult(resources.GroupMemberResource(id=member), location=location)


@OPERATIONS.add("GET", "/groups/{group}/members/{member}")
async def get_group_member(call: ApiCall) -> ApiResult[resources.GroupMemberResource]:
    """Check that a user is in a group."""
    members = await _list_members(call)
    user = await call.admin.find_account(call.path["member"])
    if user.account_id not in members:
        raise errors.NotFoundError("the group has no such member")
    return ApiResult(resources.GroupMemberResource(id=user.account_id))


@OPERATIONS.add("DELETE", "/groups/{group}/members/{member}")
async def remove_group_member(call: ApiCall) -> ApiResult[None]:
    """Remove a user from a group.

    Open connections lose the rights of the group at once.
    """
    member = (await get_group_member(call)).body
    await groups.remove_members(call.admin, call.path["group"], [member.id])
    return ApiResult(None)


async def _list_members(call: ApiCall) -> list[str]:
    group = await groups.get_group(call.admin, call.path["group"])
    return (await groups.list_members(call.admin, group)).visible


def _describe(group: Account) -> resources.GroupResource:
    return resources.GroupResource(
        name=groups.get_name(group),
        external=is_external(group),
        created_at=resources.convert_time(group.created_time_ms),
    )
