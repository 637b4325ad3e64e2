"""The methods of AsyncClient for accounts."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Unpack

from mailraft.client import calls, noting
from mailraft.client.aio.base import Base
from mailraft.client.incarnations import with_incarnation
from mailraft.client.options import (
    ReadArgs,
    WriteArgs,
)
from mailraft.v1 import (
    account_pb2,
)


class AccountCalls(Base):
    """The client methods for accounts."""

    async def create_account(
        self,
        account_id: str,
        *,
        max_bytes: int = 0,
        max_messages: int = 0,
        attributes: Mapping[str, str] | None = None,
        undelete_window_ms: int = 0,
        **args: Unpack[WriteArgs],
    ) -> account_pb2.Account:
        """Creates an account with its INBOX.

        account_id: 1 to 255 bytes of UTF-8, taken as it is. max_bytes, max_messages: the quota,
        0 for none. attributes: stored, not interpreted. Raises AccountExistsError.
        """
        account = calls.account(max_bytes, max_messages, attributes, undelete_window_ms)
        request = account_pb2.CreateAccountRequest(account_id=account_id, account=account)
        reply: account_pb2.CreateAccountResponse = await self._write(request, args)
        return calls.met(reply.served, with_incarnation(reply.account))

    async def get_account(self, account_id: str, **args: Unpack[ReadArgs]) -> account_pb2.Account:
        """The account with its quota and what is used of it. Raises AccountNotFoundError."""
        request = account_pb2.GetAccountRequest(account_id=account_id)
        reply: account_pb2.GetAccountResponse = await self._read(request, args)
        return with_incarnation(reply.account)

    async def list_accounts(
        self, *, shards: Sequence[int] = (), page_size: int = 0, **args: Unpack[ReadArgs]
    ) -> AsyncGenerator[account_pb2.Account, None]:
        """All accounts (of these shards), each once, in no meaningful order, page by page.

        The default level is the cluster's: a session is of one account. A shard that cannot be
        read ends it with that error.
        """
        page_token = ""
        while True:
            request = account_pb2.ListAccountsRequest(
                shards=shards,
                read_options=self._read_options("", args),
                page_size=page_size,
                page_token=page_token,
            )
            reply: account_pb2.ListAccountsResponse = await self._send(
                request, self._deadline_s(args)
            )
            for account in reply.accounts:
                noting.listed(self._session, account)
                yield with_incarnation(account)
            page_token = reply.next_page_token
            if not page_token:
                return

    async def update_account(
        self,
        account_id: str,
        *,
        max_bytes: int | None = None,
        max_messages: int | None = None,
        attributes: Mapping[str, str] | None = None,
        undelete_window_ms: int | None = None,
        etag: str = "",
        **args: Unpack[WriteArgs],
    ) -> account_pb2.Account:
        """Changes what is given and leaves the rest; attributes are replaced as a whole.

        etag: do it only if the account still has this one, else EtagMismatchError.
        """
        values = (max_bytes, max_messages, attributes, undelete_window_ms)
        request = account_pb2.UpdateAccountRequest(
            account_id=account_id,
            account=calls.account(*values, etag=etag),
            update_mask=calls.account_mask(*values),
        )
        reply: account_pb2.UpdateAccountResponse = await self._write(request, args)
        return calls.met(reply.served, with_incarnation(reply.account))

    async def delete_account(
        self, account_id: str, *, force: bool = False, etag: str = "", **args: Unpack[WriteArgs]
    ) -> None:
        """Deletes an account; with `force` also all its mail. This cannot be undone.

        Raises AccountNotFoundError, AccountNotEmptyError, EtagMismatchError.
        """
        request = account_pb2.DeleteAccountRequest(account_id=account_id, force=force, etag=etag)
        reply: account_pb2.DeleteAccountResponse = await self._write(request, args)
        self._session.deleted(account_id, reply.state)
        calls.met(reply.served, None)
