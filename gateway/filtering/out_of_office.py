"""Adds the out-of-office reply of an account to the actions of its scripts.

The reply becomes a `vacation` action after all scripts have ended. Neither `stop` nor an error can
therefore skip it, and it follows the same rules and is part of the same write as a script's reply.

A generated script that includes the user's script would be deactivated or overwritten by
ManageSieve clients, and would fail together with that script.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Final, NamedTuple

from cachetools import LRUCache

from mailraft.accounts.scripts.out_of_office import COLLECTION, DOCUMENT, OutOfOfficeReply
from mailraft.client import AsyncClient, Consistency
from mailraft.gateway.filtering.mailboxes import AccountMailboxes
from mailraft.sieve import Redirect, Reject, Result, Settings, Store, Vacation
from mailraft.sieve.actions import PERSONAL_INDEX
from mailraft.v1.account_pb2 import Account
from mailraft.wire.memory import process_budget

log = logging.getLogger(__name__)

# This name stands for the reply in the error log, and begins the handle of its action.
REPLY_NAME: Final = "(out of office)"
_CACHE_BYTES: Final = 8 * 1024 * 1024
_ENTRY_OVERHEAD_BYTES: Final = 512


class _CachedReply(NamedTuple):
    etag: str
    reply: OutOfOfficeReply
    size_bytes: int


def has_reply(account: Account) -> bool:
    """Return whether an account has an out-of-office reply, whether or not it is active."""
    return COLLECTION in account.document_collections


class OutOfOfficeCache:
    """The replies of recent recipients. Each is valid while its collection has the same etag."""

    def __init__(self) -> None:
        self._entries: LRUCache[tuple[str, str], _CachedReply] = LRUCache(
            _CACHE_BYTES, lambda entry: _ENTRY_OVERHEAD_BYTES + entry.size_bytes
        )
        process_budget.register(
            "out_of_office_cache", self, lambda self: self._entries.currsize, _CACHE_BYTES
        )

    async def load_active(
        self, client: AsyncClient, account: Account, time_s: float
    ) -> OutOfOfficeReply | None:
        """Return the reply of an account if it is active at this time."""
        if not has_reply(account):
            return None
        key = (account.account_id, account.incarnation)
        etag = account.document_collections[COLLECTION].etag
        entry = self._entries.get(key)
        if entry is None or entry.etag != etag:
            reply = await _read(client, account.account_id)
            entry = _CachedReply(etag, reply, len(reply.encode()))
            self._entries[key] = entry
        return entry.reply if entry.reply.get_state(int(time_s * 1000)) == "active" else None


async def _read(client: AsyncClient, account_id: str) -> OutOfOfficeReply:
    documents = await client.get_documents(account_id, [DOCUMENT], consistency=Consistency.LEASE)
    try:
        if DOCUMENT in documents:
            return OutOfOfficeReply.decode(documents[DOCUMENT].content)
    except ValueError as error:
        log.warning("a damaged out-of-office reply is ignored: %s", error)
    return OutOfOfficeReply()


async def add_reply(
    result: Result, reply: OutOfOfficeReply, mailboxes: AccountMailboxes, settings: Settings
) -> Result:
    """Return the actions with the reply, unless the scripts have disposed of the message.

    The reply replaces that of a script, which could otherwise hide it from every sender.
    """
    if not await _is_wanted(result, mailboxes):
        return result
    scripted = [each for each in result.actions if isinstance(each, Vacation)]
    others = [each for each in result.actions if not isinstance(each, Vacation)]
    interval_s = max(settings.vacation_default_period_s, settings.vacation_min_period_s)
    action = Vacation(
        reason=reply.format_reason(),
        handle=REPLY_NAME + reply.derive_handle(),
        interval_s=min(interval_s, settings.vacation_max_period_s),
        subject=reply.subject or None,
        # Mail that the script would have answered must not go unanswered.
        addresses=scripted[0].addresses if scripted else (),
        is_mime=bool(reply.html_body),
        script_index=PERSONAL_INDEX,
    )
    return replace(result, actions=(*others, action))


async def _is_wanted(result: Result, mailboxes: AccountMailboxes) -> bool:
    if any(isinstance(each, Reject) for each in result.actions):
        return False
    stores = [each for each in result.actions if isinstance(each, Store)]
    # An archive may get a redirected copy of every message, so a stored copy decides first.
    if not stores:
        return any(isinstance(each, Redirect) for each in result.actions)
    for each in stores:
        if not await mailboxes.is_junk_or_trash(each):
            return True
    return False
