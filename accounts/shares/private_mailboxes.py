"""Creates mailboxes that do not inherit the grants of their parent, for restores and imports.

The mail that such an operation brings may have been private, although its parent is shared.
"""

from __future__ import annotations

import secrets
from typing import Any

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.v1.account_pb2 import Account
from mailraft.v1.mailbox_pb2 import Mailbox


async def create_private_mailbox(
    client: AsyncClient, account_id: str, name: str, *, parent_id: str, **options: Any
) -> Mailbox:
    """Create a mailbox without grants of its own. The arguments are those of `create_mailbox`."""
    if not parent_id or not await _has_grants(client, account_id, parent_id):
        return await client.create_mailbox(account_id, name, parent_id=parent_id, **options)
    # A move inherits nothing. A crash before it leaves an empty mailbox, whereas a crash before a
    # revocation would leave a shared one for the next run to fill.
    temporary_name = f"unfinished-{secrets.token_hex(4)}"
    created = await write_once(client.create_mailbox, account_id, temporary_name, **options)
    try:
        return await write_once(
            client.update_mailbox, account_id, created.id, name=name, parent_id=parent_id
        )
    except errors.MailboxExistsError, errors.MailboxNotFoundError, errors.LimitReachedError:
        await write_once(client.delete_mailbox, account_id, created.id)
        raise


def describe_exposure(account: Account) -> list[str]:
    """Return a warning if mail that is added to the account's existing mailboxes may be shared."""
    warning = (
        f"{account.account_id} shares mailboxes, and their rights also apply to the added mail; "
        f"see: mailraft share list {account.account_id}"
    )
    return [warning] if account.grants else []


async def _has_grants(client: AsyncClient, account_id: str, mailbox_id: str) -> bool:
    if not (await client.get_account(account_id, consistency=Consistency.LEASE)).grants:
        return False
    grants = await client.list_rights(account_id, mailbox_id, consistency=Consistency.LEASE)
    return any(each.mailbox_id for each in grants)
