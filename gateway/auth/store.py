"""The login back end that verifies the passwords that are kept in the store."""

from __future__ import annotations

from typing import Final

from mailraft.client import AsyncClient, Consistency, get_incarnation
from mailraft.gateway.auth.authenticator import (
    Accepted,
    AuthenticationRequest,
    Authenticator,
    Refusal,
)
from mailraft.v1 import account_pb2
from mailraft.wire import errors, limits, tokens
from mailraft.wire.addresses import fold

STORE: Final = "store"


class StoreAuthenticator(Authenticator):
    """Has a storage node verify the password. Raises MailraftError if the store fails."""

    name = STORE
    timeout_s = 30.0

    def __init__(self, mail: AsyncClient, accepts_device_passwords: bool = True) -> None:
        self._client, self._accepts_device_passwords = mail, accepts_device_passwords

    async def authenticate(self, request: AuthenticationRequest) -> Accepted | Refusal:
        """Verify the password against the hashes of the account that the login name identifies."""
        account = request.account
        # An unknown name is also checked, so that a client cannot tell it from an existing account.
        account_id = (
            account.account_id if account else fold(request.name[: limits.ACCOUNT_ID_MAX_BYTES + 1])
        )
        try:
            reply = await self._client.verify_login(account_id, request.secret)
        except (errors.LoginFailedError, errors.BadFieldError) as error:  # A field may be empty.
            if account and account.disabled and "disabled" in error.metadata:
                # The password is right. The login manager rejects the account.
                return Accepted(account_id, account.incarnation)
            return Refusal.REJECTED if account else Refusal.UNKNOWN_USER
        if account is None:  # The name is not a login name, even if an account has this id.
            return Refusal.UNKNOWN_USER
        if reply.name and not self._accepts_device_passwords:
            return Refusal.REJECTED
        modseq = account.highest_modseq
        if reply.state:
            modseq = tokens.decode_state(reply.state).modseq
            checked_incarnation = get_incarnation(reply.state)
        else:
            # Nodes before 0.5.0 return no state. Incarnations never recur, so if the incarnation is
            # the same before and after the check, it is the one that was checked.
            current = await read_account(self._client, account_id)
            checked_incarnation = current.incarnation if current else ""
        if checked_incarnation != account.incarnation:
            raise errors.UnavailableError("the account was deleted or recreated during the login")
        return Accepted(account_id, account.incarnation, modseq, reply.name)


async def read_account(mail: AsyncClient, account_id: str) -> account_pb2.Account | None:
    """Return the current state of an account, or None if it does not exist."""
    try:
        return await mail.get_account(account_id, consistency=Consistency.LINEARIZABLE)
    except errors.AccountNotFoundError:
        return None
