"""Creates the accounts of the users of external login back ends."""

from __future__ import annotations

import logging

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient
from mailraft.gateway.auth.authenticator import BackendUnavailableError
from mailraft.gateway.auth.store import read_account
from mailraft.v1 import account_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)


async def provide_account(mail: AsyncClient, account_id: str) -> account_pb2.Account:
    """Return an account, and create it with the default quota if it does not exist.

    Raises MailraftError. A failure to create the account is always a temporary error, because the
    user exists and an administrator can remove the cause.
    """
    if account := await read_account(mail, account_id):
        return account
    try:
        return await write_once(mail.create_account, account_id)
    except errors.MailraftError as error:
        # Another gateway may have created it at the same time.
        if account := await read_account(mail, account_id):
            return account
        reason = f"the account of a user of a login back end cannot be created: {error.name}"
        log.warning("%s", reason)
        raise BackendUnavailableError(reason) from error
