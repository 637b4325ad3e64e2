"""The names of the web process's documents, and what can be done with them without the web key."""

from __future__ import annotations

from typing import Final

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, DeleteDocument, errors

PREFIX: Final = "web/"
ADMIN_DOCUMENT: Final = f"{PREFIX}admin"
SESSIONS_PREFIX: Final = f"{PREFIX}sessions/"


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


async def end_web_sessions(client: AsyncClient, account_id: str) -> int:
    """Log an account out of the web pages in all browsers, and return the number of sessions."""
    listing = client.list_documents(
        account_id, SESSIONS_PREFIX, consistency=Consistency.LINEARIZABLE
    )
    if changes := [DeleteDocument(each.name) async for each in listing]:
        await write_once(client.write_documents, account_id, changes)
    return len(changes)
