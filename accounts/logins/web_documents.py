"""The names of the web process's documents, and what can be done with them without the web key."""

from __future__ import annotations

from typing import Final

from mailraft.client import AsyncClient, Consistency, errors
from mailraft.wire.documents import WEB_RECORDS, WEB_SESSIONS

PREFIX: Final = WEB_RECORDS.prefix
ADMIN_DOCUMENT: Final = f"{PREFIX}admin"
SESSIONS_PREFIX: Final = WEB_SESSIONS.prefix  # Nodes delete these when an account is disabled.


async def is_admin(client: AsyncClient, account_id: str) -> bool:
    """Return whether an account has an admin record, and must therefore be protected.

    The record is not authenticated, so the result must never grant anything.
    """
    try:
        found = await client.get_documents(
            account_id, [ADMIN_DOCUMENT], consistency=Consistency.LINEARIZABLE
        )
    except errors.AccountNotFoundError:
        return False
    return bool(found)
