"""The methods of AsyncClient for changes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import Unpack

from mailraft.client import calls, noting
from mailraft.client.aio.base import Base
from mailraft.client.calls import Mailbox
from mailraft.client.options import (
    ObjectType,
    ReadArgs,
)
from mailraft.client.settings import STREAM_DEADLINE_S
from mailraft.client.watching import Watching, WatchingShard, WatchList
from mailraft.v1 import (
    change_pb2,
)
from mailraft.wire import errors


class ChangeCalls(Base):
    """The client methods for changes."""

    async def list_changes(
        self,
        account_id: str,
        since_state: str,
        *,
        types: Sequence[ObjectType] = (),
        page_size: int = 0,
        **args: Unpack[ReadArgs],
    ) -> change_pb2.ListChangesResponse:
        """Ids of what changed since a state, each once: one page. While `more`, go on from its
        new_state. types: none for all.

        Raises StateTooOldError: list everything anew. Never leaves a change out.
        """
        request = change_pb2.ListChangesRequest(
            account_id=account_id,
            since_state=since_state,
            types=calls.object_types(types),
            page_size=page_size,
        )
        reply: change_pb2.ListChangesResponse = await self._read(request, args)
        return reply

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
        """What one mailbox changed since a MODSEQ, and the UIDs that vanished: one page. While
        `more`, go on from its new_modseq.

        Costs what the mailbox changed. Raises StateTooOldError, UidValidityMismatchError,
        MailboxNotFoundError.
        """
        request = change_pb2.ListMailboxChangesRequest(
            account_id=account_id,
            mailbox_id=await self._mailbox_id(account_id, mailbox_id, args),
            uid_validity=uid_validity,
            since_modseq=since_modseq,
            known_ranges=known_ranges,
            page_size=page_size,
        )
        reply: change_pb2.ListMailboxChangesResponse = await self._read(request, args)
        return reply

    async def watch(
        self,
        accounts: Sequence[str] | Mapping[str, str] | WatchList,
        *,
        types: Sequence[ObjectType] = (),
    ) -> AsyncGenerator[change_pb2.WatchResponse, None]:
        """Events as accounts change, until it is closed: for each a `change` that says where it
        begins (subscribed), then one for each change or for several that followed fast.

        accounts: at most 10,000, with the states to go on from, "" or without: from now on. A
        broken stream is opened again and goes on where it was, so no change is left out. An `end`
        says that an account cannot be watched any more, and why; with STATE_TOO_OLD synchronise it
        anew. After an `end` that may pass the account is subscribed again, unseen by the caller.

        With a WatchList, accounts can be added and removed while it runs, and it goes on when there
        are none.
        """
        watching = Watching(accounts, calls.object_types(types))
        while True:
            try:
                stream = self._transport.watch(watching)
                async with aclosing(stream) as responses:
                    async for event in responses:
                        response = event if self._guard is None else self._guard.filter(event)
                        since = watching.accounts.get(response.account_id, "")
                        if watching.take(response):
                            noting.watched(self._session, since, response)
                            yield response
                        if watching.broken or watching.over:
                            break
                watching.ended()
            except errors.MailraftError as error:
                watching.failed(error)
            if watching.over:
                return
            await self._transport.pause(watching.pause_s())

    async def watch_shard(
        self, shard: int, cursor: str = ""
    ) -> AsyncGenerator[change_pb2.WatchShardResponse, None]:
        """Everything that changes in a shard, for indexers, until it is closed: in commit
        order within each account, each change at least once.

        cursor: of the last response that was dealt with, to go on behind it at any replica; "":
        from now on. A response without changes says how far it is, every 15 s at least. A
        broken stream is opened again and goes on where it was. Raises ShardNotFoundError,
        StateTooOldError: index the shard anew.
        """
        watching = WatchingShard(shard, cursor)
        while True:
            try:
                stream = self._transport.stream(watching.request(), STREAM_DEADLINE_S)
                async with aclosing(stream) as responses:
                    async for response in responses:
                        watching.take(response)
                        noting.followed(self._session, response)
                        yield response
                watching.ended()
            except errors.MailraftError as error:
                watching.failed(error)
            await self._transport.pause(watching.pause_s())
