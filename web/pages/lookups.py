"""Reads what several pages need: the account that a request names, and optional parts."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from typing import Final

from mailraft.accounts.administration.context import AdminContext
from mailraft.client import errors
from mailraft.web.core.context import WebContext

log = logging.getLogger(__name__)

OPTIONAL_PART_TIMEOUT_S: Final = 10.0


def pin_account(context: WebContext, account_id: str) -> AdminContext:
    """Return a caller who reaches only the incarnation that the query names, if it names one."""
    if incarnation := context.query.get("incarnation"):
        return context.administration.for_incarnation(account_id, incarnation)
    return context.administration


async def read_optional[Part](part: Awaitable[Part]) -> Part | None:
    """Return a part of a page, or None if it cannot be read, which the page must then say.

    The outage of another account's shard must not prevent an admin from disabling this account.
    """
    try:
        async with asyncio.timeout(OPTIONAL_PART_TIMEOUT_S):
            return await part
    except (errors.MailraftError, TimeoutError) as error:
        log.warning("a part of a page cannot be read: %s", type(error).__name__)
        return None
