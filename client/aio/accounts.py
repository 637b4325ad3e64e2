"""The methods of AsyncClient that create, read, update and delete accounts."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from typing import Unpack

from mailraft.client import calls, session_updates
from mailraft.client.aio.base import ClientBase
from mailraft.client.incarnations import with_incarnation
from mailraft.client.options import ReadArgs, WriteArgs
from mailraft.v1 import account_pb2


class AccountCalls(ClientBase):
    """The part of the client API that manages accounts."""

    async def create_account(
        self,
        account_id: str,
        *,
        max_bytes: int | None = None,
        max_messages: int | None = None,
        attributes: Mapping[str, str] | None = None,
        undelete_window_ms: int = 0,
        replaced_alias_targets: Sequence[str] = (),
        new_owner: bool = False,
        quota_domain: str = "",
        source_counters: account_pb2.IdCounters | None = None,
        **args: Unpack[WriteArgs],
    ) -> account_pb2.Account:
        """Create an account with its INBOX, and return the account.

        `account_id` is 1 to 255 bytes of UTF-8 and is not normalized. `max_bytes` and
        `max_messages` set the quota; 0 means unlimited. If neither is given, the account gets the
        cluster's default quota. `attributes` hold the application's values. If the name is an
        alias whose targets equal `replaced_alias_targets`, the account replaces it atomically
        (feature level 5). With `new_owner`, other aliases that name it do not deliver to the
        account (feature level 6). `quota_domain` names the account's stored domain, whose default
        quota then replaces that of the cluster (feature level 6). If the account is to hold a copy
        of another one, `source_counters` from `get_id_counters` keep it from reusing the IDs of
        that source (feature level 10).

        Raises AccountExistsError.
        """
        account = calls.build_account(max_bytes, max_messages, attributes, undelete_window_ms)
        request = account_pb2.CreateAccountRequest(
            account_id=account_id,
            account=account,
            replaced_alias_targets=replaced_alias_targets,
            new_owner=new_owner,
            quota_domain=quota_domain,
            source_counters=source_counters,
        )
        response: account_pb2.CreateAccountResponse = await self._write(request, args)
        return calls.require_level_met(response.served, with_incarnation(response.account))

    async def get_account(self, account_id: str, **args: Unpack[ReadArgs]) -> account_pb2.Account:
        """Return an account with its quota and usage. Raises AccountNotFoundError."""
        request = account_pb2.GetAccountRequest(account_id=account_id)
        response: account_pb2.GetAccountResponse = await self._read(request, args)
        return with_incarnation(response.account)

    async def get_id_counters(
        self, account_id: str, **args: Unpack[ReadArgs]
    ) -> account_pb2.IdCounters:
        """Return the counters of an account's IDs, which `create_account` takes for a copy.

        Raises AccountNotFoundError.
        """
        request = account_pb2.GetAccountRequest(account_id=account_id)
        response: account_pb2.GetAccountResponse = await self._read(request, args)
        return response.id_counters

    async def list_accounts(
        self,
        *,
        shards: Sequence[int] = (),
        page_size: int = 0,
        exclude_internal: bool = False,
        **args: Unpack[ReadArgs],
    ) -> AsyncGenerator[account_pb2.Account]:
        """Yield every account exactly once, in no particular order.

        `shards` restricts the listing. `exclude_internal` omits `$web` and the accounts of groups.

        The default read consistency level is the cluster's, because session consistency applies
        only to single accounts. If a shard cannot be read, the iteration raises that shard's error.
        """
        page_token = ""
        while True:
            request = account_pb2.ListAccountsRequest(
                shards=shards,
                read_options=self._build_read_options("", args),
                page_size=page_size,
                page_token=page_token,
                exclude_internal=exclude_internal,
            )
            response: account_pb2.ListAccountsResponse = await self._send(
                request, self._get_deadline_s(args)
            )
            for account in response.accounts:
                session_updates.record_listed_account(self._session, account)
                yield with_incarnation(account)
            page_token = response.next_page_token
            if not page_token:
                return

    async def search_names(
        self,
        shard: int,
        kinds: Collection[account_pb2.NameKind.ValueType],
        *,
        text: str = "",
        domains: Collection[str] = (),
        after: str = "",
        limit: int = 0,
        target_user: str | None = None,
        target_domains: Collection[str] = (),
        usage: account_pb2.UsageQuery | None = None,
        **args: Unpack[ReadArgs],
    ) -> account_pb2.SearchNamesResponse:
        """Return the names of one shard's accounts or aliases that contain a text, in order.

        The functions in mailraft.accounts.search cover all shards. Raises UnimplementedError if a
        server is older than 0.6.0.
        """
        request = account_pb2.SearchNamesRequest(
            shard=shard,
            read_options=self._build_read_options("", args),
            kinds=kinds,
            text=text,
            domains=domains,
            after=after,
            limit=limit,
            target_user=target_user,
            target_domains=target_domains,
            usage=usage,
        )
        response: account_pb2.SearchNamesResponse = await self._send(
            request, self._get_deadline_s(args)
        )
        return response

    async def update_account(
        self,
        account_id: str,
        *,
        max_bytes: int | None = None,
        max_messages: int | None = None,
        attributes: Mapping[str, str] | None = None,
        undelete_window_ms: int | None = None,
        etag: str = "",
        freeze_ms: int | None = None,
        keep_reserved_attributes: bool | None = None,
        **args: Unpack[WriteArgs],
    ) -> account_pb2.Account:
        """Update the account fields whose arguments are not None, and return the account.

        If `etag` is given and the account has a different etag, EtagMismatchError is raised and
        nothing changes.

        `attributes` replaces the attributes of applications. From feature level 8 on, the reserved
        attributes that it omits are kept, unless `keep_reserved_attributes` is False. True makes
        the call fail below that level.

        `freeze_ms` makes other writes to the account fail with OverloadedError for up to a minute,
        and 0 ends such a freeze (feature level 5).
        """
        if attributes is not None:
            keep_reserved_attributes = await self._choose_attribute_protection(
                args, etag, requested=keep_reserved_attributes
            )
        values = (max_bytes, max_messages, attributes, undelete_window_ms)
        request = account_pb2.UpdateAccountRequest(
            account_id=account_id,
            account=calls.build_account(*values, etag=etag),
            update_mask=calls.build_account_mask(*values),
            freeze_ms=freeze_ms,
            keep_reserved_attributes=keep_reserved_attributes,
        )
        response: account_pb2.UpdateAccountResponse = await self._write(request, args)
        return calls.require_level_met(response.served, with_incarnation(response.account))

    async def delete_account(
        self,
        account_id: str,
        *,
        force: bool = False,
        etag: str = "",
        alias_target: str = "",
        **args: Unpack[WriteArgs],
    ) -> None:
        """Delete an account permanently.

        An account that contains messages requires `force`. With `alias_target`, its name
        atomically becomes an alias of that target (feature level 5).

        Raises AccountNotFoundError, AccountNotEmptyError or EtagMismatchError.
        """
        request = account_pb2.DeleteAccountRequest(
            account_id=account_id, force=force, etag=etag, alias_target=alias_target
        )
        response: account_pb2.DeleteAccountResponse = await self._write(request, args)
        self._session.deleted(account_id, response.state)
        calls.require_level_met(response.served, None)
