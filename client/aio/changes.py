"""The methods of AsyncClient that list and watch changes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import Unpack

from mailraft.client import calls, session_updates
from mailraft.client.aio.base import ClientBase
from mailraft.client.calls import Mailbox
from mailraft.client.feed import ChangeCause, ChangeKind
from mailraft.client.options import ObjectType, ReadArgs
from mailraft.client.settings import STREAM_DEADLINE_S
from mailraft.client.watching import (
    AccountWatchProgress,
    FeedProgress,
    ShardWatchProgress,
    WatchList,
)
from mailraft.v1 import change_pb2, common_pb2, feed_pb2
from mailraft.wire import errors, feature_levels

# The feed is reopened after this time, which is also how often a lasting outage is reported.
_FEED_DEADLINE_S = 30.0


class ChangeCalls(ClientBase):
    """The part of the client API that keeps a caller synchronized with accounts and shards."""

    async def list_changes(
        self,
        account_id: str,
        since_state: str,
        *,
        types: Sequence[ObjectType] = (),
        page_size: int = 0,
        **args: Unpack[ReadArgs],
    ) -> change_pb2.ListChangesResponse:
        """Return one page of the ids of the objects that have changed since an account state.

        Each id appears once, and no change is omitted. While the response has `more` set, call
        again with its `new_state`. `types` restricts the object types; empty means all.

        Raises StateTooOldError if the changes are no longer available. The caller must then list
        the whole account again.
        """
        request = change_pb2.ListChangesRequest(
            account_id=account_id,
            since_state=since_state,
            types=calls.to_object_types(types),
            page_size=page_size,
        )
        response: change_pb2.ListChangesResponse = await self._read(request, args)
        return response

    async def list_mailbox_changes(
        self,
        account_id: str,
        mailbox_id: Mailbox,
        uid_validity: int,
        since_modseq: int,
        *,
        known_ranges: Sequence[int] = (),
        page_size: int = 0,
        **args: Unpack[ReadArgs],
    ) -> change_pb2.ListMailboxChangesResponse:
        """Return one page of a mailbox's changes since a MODSEQ, including the expunged UIDs.

        While the response has `more` set, call again with its `new_modseq`. The cost is
        proportional to the number of changes in the mailbox.

        Raises StateTooOldError, UidValidityMismatchError or MailboxNotFoundError.
        """
        request = change_pb2.ListMailboxChangesRequest(
            account_id=account_id,
            mailbox_id=await self._resolve_mailbox_id(account_id, mailbox_id, args),
            uid_validity=uid_validity,
            since_modseq=since_modseq,
            known_ranges=known_ranges,
            page_size=page_size,
        )
        response: change_pb2.ListMailboxChangesResponse = await self._read(request, args)
        return response

    async def watch(
        self,
        accounts: Sequence[str] | Mapping[str, str] | WatchList,
        *,
        types: Sequence[ObjectType] = (),
    ) -> AsyncGenerator[change_pb2.WatchResponse]:
        """Yield events about changes to accounts until the generator is closed.

        For each account, the first event is a `change` with `subscribed` set, which gives the
        starting state. After that, there is one event per change or per burst of changes.

        `accounts` names at most 10,000 accounts. A mapping gives the state to resume from for each
        account; without a state, the watch starts at the current one. With a WatchList, accounts
        can be added and removed while the watch runs, and the watch continues even when the list is
        empty.

        A broken stream is reopened where it stopped, so no change is missed, and temporary errors
        are retried invisibly. An `end` event means that an account can no longer be watched and
        gives the reason. After STATE_TOO_OLD, the caller must resynchronize that account from
        scratch.
        """
        progress = AccountWatchProgress(accounts, calls.to_object_types(types), self._principal)
        while True:
            try:
                if self._principal is not None:
                    await self._require_feature_level(feature_levels.SHARING, {})
                stream = self._transport.watch(progress)
                async with aclosing(stream) as responses:
                    async for event in responses:
                        response = event if self._guard is None else self._guard.filter(event)
                        since = progress.accounts.get(response.account_id, "")
                        if progress.process(response):
                            session_updates.record_watch_event(self._session, since, response)
                            yield response
                        if progress.broken or progress.is_finished:
                            break
                progress.record_end()
            except errors.MailraftError as error:
                progress.record_failure(error)
            if progress.is_finished:
                return
            await self._transport.pause(progress.compute_pause_s())

    async def watch_feed(
        self,
        cursor: str = "",
        *,
        causes: Sequence[ChangeCause] = (),
        kinds: Sequence[ChangeKind] = (),
        types: Sequence[ObjectType] = (),
        account_ids: Sequence[str] = (),
        domains: Sequence[str] = (),
        mailbox_roles: Sequence[int] = (),
        partition: int = 0,
        partition_count: int = 1,
    ) -> AsyncGenerator[feed_pb2.WatchFeedResponse]:
        """Yield the changes to all accounts of the cluster until the generator is closed.

        `cursor` is that of the last response that the caller has processed; "" starts at the
        present. The first response has only a cursor. Each later event is yielded once, in commit
        order within its account. A broken stream is reopened where it stopped, and responses have
        `delayed` set while the cluster or a part of it cannot be read.

        An event must match every list that is not empty, where `account_ids` and `domains` count as
        one list. `partition_count` consumers, numbered by `partition`, share the accounts.
        What became of sent mail is reported only if `types` has SUBMISSION, or `causes` one of the
        SUBMISSION_ causes. That requires feature level 7. Only these events follow a renamed
        account. The deletion of the old account is in `events`, or else in `account_deletions`.

        Raises StateTooOldError if the caller must resynchronize, and BadFieldError for a damaged
        cursor or for that of another filter or partition. Requires feature level 6.
        """
        self._refuse_principal("watch_feed")
        if isinstance(account_ids, str) or isinstance(domains, str):
            raise TypeError("`account_ids` and `domains` must be lists, not single strings")
        event_filter = feed_pb2.FeedFilter(
            causes=map(change_pb2.ChangeCause.ValueType, causes),
            kinds=map(change_pb2.ChangeKind.ValueType, kinds),
            types=map(common_pb2.ObjectType.ValueType, types),
            account_ids=account_ids,
            domains=domains,
            mailbox_roles=map(common_pb2.MailboxRole.ValueType, mailbox_roles),
        )
        request = feed_pb2.WatchFeedRequest(
            cursor=cursor, filter=event_filter, partition=partition, partition_count=partition_count
        )
        progress = FeedProgress(request)
        while True:
            try:
                await self._require_feature_level(feature_levels.FEED, {})
                stream = self._transport.stream(
                    progress.request, _FEED_DEADLINE_S, progress.start_timeout_s
                )
                async with aclosing(stream) as responses:
                    async for response in responses:
                        progress.process(response)
                        for event in response.events:
                            self._session.observe(event.account_id, event.state)
                        yield response
                progress.record_end()
            except errors.MailraftError as error:
                progress.record_failure(error)
            if progress.has_failed_to_resume:
                yield feed_pb2.WatchFeedResponse(cursor=progress.request.cursor, delayed=True)
            await self._transport.pause(progress.compute_pause_s())

    async def watch_shard(
        self, shard: int, cursor: str = "", *, include_documents: bool = False
    ) -> AsyncGenerator[change_pb2.WatchShardResponse]:
        """Yield all changes in a shard until the generator is closed.

        Most consumers should use watch_feed, which covers all shards.

        Each change is delivered at least once, in commit order within its account. `cursor` is that
        of the last response that the caller has processed, and is valid at any replica; "" starts
        at the current position. An idle shard sends a response with only a cursor at least every 15
        seconds. A broken stream is reopened where it stopped. Changes to documents are reported
        only with `include_documents`.

        Raises ShardNotFoundError, or StateTooOldError if the shard must be indexed from scratch.
        After a split, that error has the metadata `cursor`, `child_shard` and `child_cursor`, with
        which both shards can be watched instead, without missing a change.
        """
        self._refuse_principal("watch_shard")
        progress = ShardWatchProgress(shard, cursor, include_documents=include_documents)
        while True:
            try:
                stream = self._transport.stream(progress.build_request(), STREAM_DEADLINE_S)
                async with aclosing(stream) as responses:
                    async for response in responses:
                        progress.process(response)
                        session_updates.record_shard_changes(self._session, response)
                        yield response
                progress.record_end()
            except errors.MailraftError as error:
                progress.record_failure(error)
            await self._transport.pause(progress.compute_pause_s())
