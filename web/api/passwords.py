"""The operations on the main password and the device passwords of an account."""

from __future__ import annotations

from typing import Final

from mailraft.accounts.administration import (
    passwords,
)
from mailraft.client import errors
from mailraft.web.api import requests, resources
from mailraft.web.api.operations import ApiCall, ApiResult, OperationGroup, build_location
from mailraft.web.api.paging import select_page

OPERATIONS: Final = OperationGroup("Passwords")


@OPERATIONS.add("PUT", "/accounts/{account}/password")
async def set_password(call: ApiCall, body: requests.PasswordUpdate) -> ApiResult[None]:
    """Set the main password.

    The connections and web sessions that used the old one end. Device passwords stay valid.
    """
    await passwords.set_password(call.admin, call.path["account"], body.password)
    return ApiResult(None)


@OPERATIONS.add("DELETE", "/accounts/{account}/password")
async def delete_password(call: ApiCall) -> ApiResult[None]:
    """Delete the main password.

    Device passwords and external login back ends still work. Disable the account to refuse those.
    """
    await passwords.delete_password(call.admin, call.path["account"], "")
    return ApiResult(None)


@OPERATIONS.add("GET", "/accounts/{account}/device-passwords")
async def list_device_passwords(
    call: ApiCall, query: requests.PageQuery
) -> ApiResult[resources.DevicePasswordPageResource]:
    """List the names of the device passwords."""
    items, cursor = select_page(await _list(call), query, lambda each: each.name)
    return ApiResult(resources.DevicePasswordPageResource(items=items, next_cursor=cursor))


@OPERATIONS.add("POST", "/accounts/{account}/device-passwords")
async def create_device_password(
    call: ApiCall, body: requests.DevicePasswordCreate
) -> ApiResult[resources.NewDevicePasswordResource]:
    """Generate a device password.

    It works in mail clients, but not on the web pages. An account can have 16 passwords in all.
    """
    account_id = call.path["account"]
    password = await passwords.create_device_password(call.admin, account_id, body.name)
    stored = await _find(call, body.name)
    return ApiResult(
        resources.NewDevicePasswordResource(**dict(stored), password=password),
        location=build_location("accounts", account_id, "device-passwords", body.name),
    )


@OPERATIONS.add("GET", "/accounts/{account}/device-passwords/{device}")
async def get_device_password(call: ApiCall) -> ApiResult[resources.DevicePasswordResource]:
    """Get the name and the creation time of a device password."""
    return ApiResult(await _find(call, call.path["device"]))


@OPERATIONS.add("DELETE", "/accounts/{account}/device-passwords/{device}")
async def delete_device_password(call: ApiCall) -> ApiResult[None]:
    """Revoke a device password.

    The connections that used it end.
    """
    await passwords.delete_password(call.admin, call.path["account"], call.path["device"])
    return ApiResult(None)


async def _list(call: ApiCall) -> list[resources.DevicePasswordResource]:
    return [
        resources.DevicePasswordResource(
            name=each.name, created_at=resources.convert_time(each.created_time_ms)
        )
        for each in await passwords.list_passwords(call.admin, call.path["account"])
        if each.name
    ]


async def _find(call: ApiCall, name: str) -> resources.DevicePasswordResource:
    for each in await _list(call):
        if each.name == name:
            return each
    raise errors.PasswordNotFoundError("the account has no password with this name")
