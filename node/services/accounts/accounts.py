"""The handlers of AccountService, which creates, reads, updates, deletes and lists accounts."""

from __future__ import annotations

import asyncio

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import ClusterView
from mailraft.node.mailstore.accounts.accounts import INBOX
from mailraft.node.mailstore.errors import Refused
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.accounts.usage import Usage
from mailraft.node.services.base import Call, ReplyRoom
from mailraft.node.services.writing import mutations
from mailraft.v1 import account_pb2 as pb
from mailraft.v1 import error_pb2
from mailraft.wire import errors, tokens

_MASK = ("quota", "quota.max_bytes", "quota.max_messages", "attributes", "undelete_window_ms")


class Accounts:
    def __init__(self) -> None:
        self._usage = Usage()

    async def CreateAccount(
        self, request: pb.CreateAccountRequest, call: Call
    ) -> pb.CreateAccountResponse:
        mutations.check(request)
        account = request.account
        if request.write_options.if_in_state:
            raise validate.bad(
                "write_options.if_in_state", "must be empty because a new account has no state yet"
            )
        if account.account_id and account.account_id != request.account_id:
            raise validate.bad("account.account_id", "must be empty or equal account_id")
        validate.attributes(account.attributes, "account.attributes")
        action = command_pb2.CreateAccount(
            account_id=request.account_id,
            quota_bytes=account.quota.max_bytes,
            quota_messages=account.quota.max_messages,
            attributes=convert.attributes(account.attributes.items()),
            undelete_window_ms=account.undelete_window_ms,
        )
        serialized = action.SerializeToString(deterministic=True)
        fingerprint = mutations.fingerprint("create_account", serialized)
        done = await mutations.change(
            request, call, "create_account", action, request_fingerprint=fingerprint
        )
        if done.is_pending:
            return pb.CreateAccountResponse(served=done.served)
        return pb.CreateAccountResponse(
            state=done.state,
            served=done.served,
            account=convert.account(request.account_id, done.reply.account),
            inbox_id=tokens.mailbox_id(INBOX),
        )

    async def GetAccount(self, request: pb.GetAccountRequest, call: Call) -> pb.GetAccountResponse:
        validate.account_id(request.account_id)
        at = await read_levels.read(request.account_id, request.read_options, call)
        record = await self._usage.account(at.replica, request.account_id, call)
        # Counting the usage may have let the replica apply more entries.
        at.served.index = at.replica.applied_index
        deleted_ms = queries.deletion_time_ms(at.replica.view, request.account_id)
        account = convert.account(request.account_id, record)
        account.predecessor_deleted_time_ms = deleted_ms
        return pb.GetAccountResponse(
            state=convert.state_token(record), served=at.served, account=account
        )

    async def UpdateAccount(
        self, request: pb.UpdateAccountRequest, call: Call
    ) -> pb.UpdateAccountResponse:
        mutations.check(request)
        action = _update(request)
        done = await mutations.change(
            request, call, "update_account", action, if_object=request.account.etag
        )
        if done.is_pending:
            return pb.UpdateAccountResponse(served=done.served)
        record = done.reply.account
        if record.doomed_mailboxes:
            replica = call.node.replica_for_account(request.account_id)
            now = await self._usage.account(replica, request.account_id, call)
            record.used_messages, record.used_bytes = now.used_messages, now.used_bytes
        return pb.UpdateAccountResponse(
            state=done.state,
            served=done.served,
            account=convert.account(request.account_id, record),
        )

    async def DeleteAccount(
        self, request: pb.DeleteAccountRequest, call: Call
    ) -> pb.DeleteAccountResponse:
        mutations.check(request)
        action = command_pb2.DeleteAccount(account_id=request.account_id, force=request.force)
        done = await mutations.change(
            request, call, "delete_account", action, if_object=request.etag
        )
        # An alias that the caller sets next must get a later millisecond than the deletion.
        await asyncio.sleep(0.001)
        return pb.DeleteAccountResponse(state=done.state, served=done.served)

    async def ListAccounts(
        self, request: pb.ListAccountsRequest, call: Call
    ) -> pb.ListAccountsResponse:
        """Return a page of the accounts in this node's shards.

        If `shards` is empty, the shards that this node leads are listed, so querying every node
        returns each account once. A requested shard that has no replica on this node is reported as
        unreachable, and the router then queries another node.
        """
        options = request.read_options
        level = read_levels.level_of(options, call)
        if options.min_state or options.require_replica:
            raise validate.bad(
                "read_options",
                "min_state and require_replica apply only to requests for a single account",
            )
        here = {replica.group: replica for replica in call.node.replicas()}
        shards = sorted(set(request.shards)) or sorted(
            group for group, replica in here.items() if replica.leadership.leading
        )
        bound: tuple[str | int, ...] = ("ListAccounts", *sorted(set(request.shards)))
        first_shard, after = _opened(request.page_token, bound)
        page = _Page(self._usage, bound, validate.page_size(request.page_size))
        for shard in (shard for shard in shards if shard >= first_shard):
            resume = after if shard == first_shard else ""
            replica = here.get(shard)
            try:
                if replica is None:
                    raise _not_here(shard, call.node.cluster)
                full = await page.add(replica, resume, level, call)
            except errors.UnavailableError:
                if not request.return_partial_success:
                    raise
                page.response.unreachable.append(shard)
                continue
            if full:
                break
        return page.response


class _Page:
    """Builds one page of a ListAccounts response, shard by shard."""

    def __init__(self, usage: Usage, bound: tuple[str | int, ...], count: int) -> None:
        self.response = pb.ListAccountsResponse()
        self._usage, self._bound, self._left = usage, bound, count
        self._room = ReplyRoom()

    async def add(
        self, replica: Replica, after: str, level: read_levels.ReadLevel, call: Call
    ) -> bool:
        """Add the accounts of one shard that follow `after`, and return whether the page is
        full.
        """
        if not self._left:
            return self._end(replica, after)
        point = await read_levels.at(replica, level, call)
        self.response.served.append(read_levels.served_read(replica, point, call))
        found, following = queries.accounts(point.view, after, self._left)
        for account_id, stored in found:
            record = stored
            if record.doomed_mailboxes:
                try:
                    record = await self._usage.account(replica, account_id, call)
                except Refused:  # The account was deleted while its usage was being counted.
                    after = account_id
                    continue
            shown = convert.account(account_id, record)
            shown.predecessor_deleted_time_ms = queries.deletion_time_ms(replica.view, account_id)
            if not self._room.take(shown.ByteSize()):
                return self._end(replica, after)
            self._left -= 1
            self.response.accounts.append(shown)
            after = account_id
        return bool(following) and self._end(replica, following)

    def _end(self, replica: Replica, after: str) -> bool:
        position = replica.group.to_bytes(4) + after.encode()
        self.response.next_page_token = tokens.page_token(self._bound, position)
        return True


def _opened(token: str, bound: tuple[str | int, ...]) -> tuple[int, str]:
    if not token:
        return 0, ""
    position = tokens.open_page_token(token, bound)
    try:
        return int.from_bytes(position[:4]), position[4:].decode()
    except UnicodeDecodeError:
        raise errors.BadPageTokenError from None


def _update(request: pb.UpdateAccountRequest) -> command_pb2.UpdateAccount:
    paths = set(request.update_mask.paths)
    if not paths or not paths <= set(_MASK):
        raise validate.bad("update_mask", f"must contain one or more of: {', '.join(_MASK)}")
    account = request.account
    action = command_pb2.UpdateAccount(account_id=request.account_id)
    if paths & {"quota", "quota.max_bytes"}:
        action.quota_bytes = account.quota.max_bytes
    if paths & {"quota", "quota.max_messages"}:
        action.quota_messages = account.quota.max_messages
    if "undelete_window_ms" in paths:
        action.undelete_window_ms = account.undelete_window_ms
    if "attributes" in paths:
        validate.attributes(account.attributes, "account.attributes")
        action.set_attributes = True
        action.attributes.extend(convert.attributes(account.attributes.items()))
    return action


def _not_here(shard: int, cluster: ClusterView) -> errors.StaleRouteError:
    return errors.StaleRouteError(
        f"shard {shard} has no replica on this node",
        detail=error_pb2.StaleRoute(
            epoch=cluster.epoch, shard=shard, cluster_id=cluster.cluster_id
        ),
    )
