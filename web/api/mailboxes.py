"""The operations on the mailboxes of an account."""

from __future__ import annotations

from typing import Final

from mailraft.accounts.administration import (
    mailboxes,
)
from mailraft.accounts.expiry import MailboxExpiry
from mailraft.web.api import requests, resources
from mailraft.web.api.operations import ApiCall, ApiResult, OperationGroup
from mailraft.web.api.paging import select_page

OPERATIONS: Final = OperationGroup("Mailboxes")


@OPERATIONS.add("GET", "/accounts/{account}/mailboxes")
async def list_mailboxes(
    call: ApiCall, query: requests.PageQuery
) -> ApiResult[resources.MailboxPageResource]:
    """List the mailboxes of an account.

    A user's Trash and Junk are created at the first login.
    """
    found = await mailboxes.list_mailboxes(call.admin, call.path["account"])
    page, cursor = select_page(found, query, lambda each: each.mailbox.id)
    items = [*map(_describe, page)]
    return ApiResult(resources.MailboxPageResource(items=items, next_cursor=cursor))


@OPERATIONS.add("GET", "/accounts/{account}/mailboxes/{mailbox}")
async def get_mailbox(call: ApiCall) -> ApiResult[resources.MailboxResource]:
    """Get a mailbox."""
    found = await mailboxes.get_mailbox(call.admin, call.path["account"], call.path["mailbox"])
    return ApiResult(_describe(found))


@OPERATIONS.add("PATCH", "/accounts/{account}/mailboxes/{mailbox}")
async def update_mailbox(
    call: ApiCall, body: requests.MailboxAgeUpdate
) -> ApiResult[resources.MailboxResource]:
    """Set the age at which a mailbox expunges its messages.

    The age also applies to the messages that are already in the mailbox.
    """
    seconds = body.expunge_after_seconds
    after_ms = None if seconds is None else 1000 * seconds
    await mailboxes.set_age(call.admin, call.path["account"], call.path["mailbox"], after_ms)
    return await get_mailbox(call)


def _describe(found: MailboxExpiry) -> resources.MailboxResource:
    return resources.MailboxResource(
        id=found.mailbox.id,
        path=found.path,
        expunge_after_seconds=None if found.own_ms is None else found.own_ms // 1000,
        effective_expunge_after_seconds=found.effective_ms // 1000,
    )
