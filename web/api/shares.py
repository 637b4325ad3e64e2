"""The operations on the rights that an account gives to others."""

from __future__ import annotations

from typing import Final

from mailraft.accounts.administration import (
    shares,
)
from mailraft.web.api import requests, resources
from mailraft.web.api.operations import ApiCall, ApiResult, OperationGroup, build_location
from mailraft.web.api.paging import select_page

OPERATIONS: Final = OperationGroup("Shares")


@OPERATIONS.add("GET", "/accounts/{account}/shares")
async def list_shares(
    call: ApiCall, query: requests.PageQuery
) -> ApiResult[resources.SharePageResource]:
    """List who has rights in an account."""
    found = await shares.list_shares(call.admin, call.path["account"])
    page, cursor = select_page(found, query, lambda each: each.id)
    return ApiResult(resources.SharePageResource(items=[*map(_describe, page)], next_cursor=cursor))


@OPERATIONS.add("POST", "/accounts/{account}/shares", has_etag=True)
async def create_share(
    call: ApiCall, body: requests.ShareCreate
) -> ApiResult[resources.ShareResource]:
    """Share a mailbox or a whole account.

    A member of a team mailbox has the rights `full` and `send_as`. If the same share exists, it is
    returned. If the grantee has other rights in that place, the status is 409.
    """
    owner_id = call.path["account"]
    share = await shares.grant(
        call.admin,
        owner_id,
        body.grantee,
        body.rights,
        mailbox=body.mailbox,
        send_as=body.send_as,
        subfolders=body.subfolders,
    )
    location = build_location("accounts", owner_id, "shares", share.id)
    return ApiResult(_describe(share), share.etag, location)


@OPERATIONS.add("GET", "/accounts/{account}/shares/{share}", has_etag=True)
async def get_share(call: ApiCall) -> ApiResult[resources.ShareResource]:
    """Get a share."""
    share = await shares.get_share(call.admin, call.path["account"], call.path["share"])
    return ApiResult(_describe(share), share.etag)


@OPERATIONS.add("PATCH", "/accounts/{account}/shares/{share}", has_etag=True)
async def update_share(
    call: ApiCall, body: requests.ShareUpdate
) -> ApiResult[resources.ShareResource]:
    """Change the rights of a share."""
    share = await shares.update_share(
        call.admin,
        call.path["account"],
        call.path["share"],
        rights=body.rights,
        send_as=body.send_as,
        subfolders=bool(body.subfolders),
        etag=call.match((await get_share(call)).etag),
    )
    return ApiResult(_describe(share), share.etag)


@OPERATIONS.add("DELETE", "/accounts/{account}/shares/{share}", has_etag=True)
async def delete_share(call: ApiCall, query: requests.ShareDeleteQuery) -> ApiResult[None]:
    """Revoke a share.

    Open connections lose the rights at once. The other shares of the grantee remain, except
    those that `subfolders` includes.
    """
    etag = call.match((await get_share(call)).etag)
    await shares.revoke(
        call.admin, call.path["account"], call.path["share"], subfolders=query.subfolders, etag=etag
    )
    return ApiResult(None)


def _describe(share: shares.AccountShare) -> resources.ShareResource:
    return resources.ShareResource(
        id=share.id,
        grantee=share.grantee,
        mailbox=share.mailbox or None,
        rights=share.rights,
        send_as=share.send_as,
    )
