"""The data type Thread (RFC 8621 section 3)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.history import TypeHistory
from mailraft.gateway.jmap.core.reading import LoggedType
from mailraft.gateway.jmap.core.values import JsonObject, encode_json, split_batches
from mailraft.gateway.jmap.methods.email_ids import format_email_id
from mailraft.gateway.jmap.methods.email_queries import list_all
from mailraft.v1 import common_pb2, message_pb2, message_service_pb2, query_pb2, search_pb2
from mailraft.wire import errors

_THREAD_EMAILS_MAX: Final = 200_000
# These are the limits of BatchGetThreads.
_BATCH_THREADS: Final = 100
_LISTED_MESSAGES_MAX: Final = 1_000


class ThreadType(LoggedType):
    """The Threads of an account. A Thread that was merged into another no longer exists."""

    properties = ("id", "emailIds")

    async def open_history(self) -> TypeHistory:
        return TypeHistory(self.account, common_pb2.OBJECT_TYPE_THREAD)

    async def read(
        self, ids: Sequence[str] | None, properties: Sequence[str]
    ) -> tuple[str, list[JsonObject]]:
        state = ""
        if ids is None:
            query = query_pb2.MessageQuery(collapse_threads=True)
            state, email_ids = await list_all(self.account, query, limits.GET_OBJECTS_MAX)
            ids = [each.partition("-")[2] for each in email_ids]
        threads = []
        pending = list(split_batches(ids, _BATCH_THREADS))
        while pending:
            batch = pending.pop()
            try:
                request = message_service_pb2.BatchGetThreadsRequest(
                    thread_ids=batch, hide_deleted=True
                )
                page = await self.account.read(request)
            except errors.LimitReachedError:
                if len(batch) == 1:
                    raise
                pending += split_batches(batch, len(batch) // 2)
                continue
            state = state or page.state
            found = [await self._describe(each) for each in page.threads if not each.merged_into_id]
            self.call.count_output(len(encode_json(found)))
            threads += found
        return state or await self.account.read_token(), threads

    async def _describe(self, thread: message_pb2.Thread) -> JsonObject:
        await self.call.pacer.checkpoint()
        email_ids = [format_email_id(each, thread.id) for each in thread.message_ids]
        if len(email_ids) >= _LISTED_MESSAGES_MAX:
            query = query_pb2.MessageQuery(filter=search_pb2.MessageFilter(thread_id=thread.id))
            query.sort.add(property=search_pb2.SORT_PROPERTY_RECEIVED_TIME)
            _, email_ids = await list_all(self.account, query, _THREAD_EMAILS_MAX)
        return {"id": thread.id, "emailIds": email_ids}
