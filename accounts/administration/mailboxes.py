"""Lists the mailboxes of the caller's own or a managed account, and sets when they are emptied."""

from __future__ import annotations

from mailraft.accounts import expiry
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import InvalidValueError
from mailraft.client import errors


async def list_mailboxes(context: AdminContext, account_id: str) -> list[expiry.MailboxExpiry]:
    """Return the mailboxes of an account with their ages."""
    account = await context.find_account(account_id, allow_own=True)
    return await expiry.list_expiry(context.bind_client(account), account.account_id)


async def get_mailbox(
    context: AdminContext, account_id: str, mailbox_id: str
) -> expiry.MailboxExpiry:
    """Return one mailbox with its ages. Raises NotFoundError."""
    for each in await list_mailboxes(context, account_id):
        if each.mailbox.id == mailbox_id:
            return each
    raise errors.MailboxNotFoundError("the account has no mailbox with this id")


async def set_age(
    context: AdminContext,
    account_id: str,
    mailbox_id: str,
    after_ms: int | None,
    *,
    field: str = "age",
    dry_run: bool = False,
) -> None:
    """Set the age of a mailbox: None follows the cluster's setting, and 0 means never."""
    account = await context.find_changeable_account(account_id, allow_own=True)
    await get_mailbox(context, account_id, mailbox_id)
    client = context.bind_client(account)
    try:
        await expiry.set_expiry(client, account.account_id, mailbox_id, after_ms, dry_run=dry_run)
    except errors.BadFieldError as error:
        if context.is_operator:
            raise
        raise InvalidValueError(error.message, field) from None
