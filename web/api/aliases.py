"""The operations on aliases."""

from __future__ import annotations

from typing import Final

from mailraft.accounts.administration import (
    aliases,
    deletion_effects,
)
from mailraft.accounts.administration.errors import NameInUseError
from mailraft.client import errors
from mailraft.v1.login_pb2 import Alias
from mailraft.web.api import requests, resources
from mailraft.web.api.deletions import DeletionResource, describe_effects
from mailraft.web.api.operations import ApiCall, ApiResult, OperationGroup, build_location
from mailraft.web.api.paging import decode_cursor, encode_cursor
from mailraft.wire.addresses import fold

OPERATIONS: Final = OperationGroup("Aliases")


@OPERATIONS.add("GET", "/aliases")
async def list_aliases(
    call: ApiCall, query: requests.AliasQuery
) -> ApiResult[resources.AliasPageResource]:
    """List or search aliases.

    A token with domains sees only the aliases of those domains.
    """
    after = decode_cursor(query.cursor)
    page = await aliases.list_aliases(
        call.admin,
        query.search,
        domain=query.domain,
        target=query.target or "",
        after=after,
        limit=query.limit,
    )
    items, cursor = [*map(_describe, page.items)], encode_cursor(page.next_after)
    return ApiResult(resources.AliasPageResource(items=items, next_cursor=cursor))


@OPERATIONS.add("POST", "/aliases", has_etag=True)
async def create_alias(
    call: ApiCall, body: requests.AliasCreate
) -> ApiResult[resources.SavedAliasResource]:
    """Create an alias.

    Loops are refused, and so are targets in the domain of the alias that do not exist.
    """
    existing = await _find(call, body.name) if call.is_resumed else None
    if existing and {*map(fold, existing.targets)} == {*map(fold, body.targets)}:
        return _build_result(aliases.SavedAlias(existing, []), is_new=True)
    saved = await aliases.create_alias(call.admin, body.name, body.targets)
    return _build_result(saved, is_new=True)


@OPERATIONS.add("GET", "/aliases/{alias}", has_etag=True)
async def get_alias(call: ApiCall) -> ApiResult[resources.AliasResource]:
    """Get an alias."""
    alias = await aliases.get_alias(call.admin, call.path["alias"])
    return ApiResult(_describe(alias), aliases.compute_etag(alias))


@OPERATIONS.add("PUT", "/aliases/{alias}", has_etag=True, may_create=True)
async def set_alias(
    call: ApiCall, body: requests.AliasUpdate
) -> ApiResult[resources.SavedAliasResource]:
    """Create an alias or replace its targets.

    With If-Match, the alias must exist.
    """
    name = call.path["alias"]
    if await _find(call, name) is None:
        if call.if_match is not None:
            raise errors.EtagMismatchError("the alias does not exist")
        try:
            saved = await aliases.create_alias(call.admin, name, body.targets)
            return _build_result(saved, is_new=True)
        except NameInUseError:
            if await _find(call, name) is None:  # Otherwise a concurrent request has created it.
                raise
    return await update_alias(call, body)


@OPERATIONS.add("PATCH", "/aliases/{alias}", has_etag=True)
async def update_alias(
    call: ApiCall, body: requests.AliasUpdate
) -> ApiResult[resources.SavedAliasResource]:
    """Replace the targets of an existing alias."""
    etag = call.match((await get_alias(call)).etag)
    saved = await aliases.update_alias(call.admin, call.path["alias"], body.targets, etag=etag)
    return _build_result(saved, is_new=False)


@OPERATIONS.add("DELETE", "/aliases/{alias}", has_etag=True)
async def delete_alias(
    call: ApiCall, query: requests.DeletionQuery
) -> ApiResult[DeletionResource | None]:
    """Delete an alias.

    Accounts and their mail are not affected.
    """
    etag = call.match((await get_alias(call)).etag)
    alias = await aliases.delete_alias(call.admin, call.path["alias"], etag=etag)
    if not query.report:
        return ApiResult(None)
    return ApiResult(describe_effects(await deletion_effects.describe_alias(call.admin, alias)))


async def _find(call: ApiCall, name: str) -> Alias | None:
    try:
        return await aliases.get_alias(call.admin, name)
    except errors.AliasNotFoundError:
        return None


def _describe(alias: Alias) -> resources.AliasResource:
    updated_at = resources.convert_time(alias.created_time_ms)
    return resources.AliasResource(
        name=alias.name, targets=list(alias.targets), updated_at=updated_at
    )


def _build_result(
    saved: aliases.SavedAlias, *, is_new: bool
) -> ApiResult[resources.SavedAliasResource]:
    return ApiResult(
        resources.SavedAliasResource(**dict(_describe(saved.alias)), warnings=saved.warnings),
        aliases.compute_etag(saved.alias),
        build_location("aliases", saved.alias.name) if is_new else "",
    )
