"""The BatchGetThreads RPC (Thread/get in RFC 8621 section 3.1)."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing

from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.queries import threads
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.time_slicing import PinnableView, ReadScheduler
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors, tokens

THREADS_MAX = 100
# The maximum total number of messages in the threads of one call, each of which must be read.
MESSAGES_MAX = 10_000


class ThreadHandler:
    def __init__(self, scheduler: ReadScheduler) -> None:
        self._scheduler = scheduler

    async def BatchGetThreads(
        self, request: pb.BatchGetThreadsRequest, call: HandlerCall
    ) -> pb.BatchGetThreadsResponse:
        """Return the message ids of each requested thread.

        Raises LIMIT_REACHED if the threads contain too many messages in total.
        """
        validate.check_account_id(request.account_id)
        if not 1 <= len(request.thread_ids) <= THREADS_MAX:
            raise validate.bad_field_error("thread_ids", f"must contain 1 to {THREADS_MAX} ids")
        snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
        response = pb.BatchGetThreadsResponse(state=snapshot.state, served=snapshot.served)
        with closing(PinnableView(snapshot.replica.view)) as view:
            await self._scheduler.run(self._read(request, view, response), view, call)
        return response

    def _read(
        self, request: pb.BatchGetThreadsRequest, view: View, response: pb.BatchGetThreadsResponse
    ) -> Generator[None, None, None]:
        remaining = MESSAGES_MAX
        for thread_id in request.thread_ids:
            if self._scheduler.is_slice_expired():
                yield
            try:
                number = tokens.parse_thread_id(thread_id)
            except ValueError:
                number = 0
            members = threads.list_members(view, request.account_id, number) if number else []
            if not members:
                response.not_found_ids.append(thread_id)
                continue
            remaining -= len(members)
            if remaining < 0:
                raise errors.LimitReachedError(
                    f"the requested threads contain more than {MESSAGES_MAX} messages; "
                    "request fewer threads",
                    metadata={"limit": "messages_in_threads_per_call", "max": str(MESSAGES_MAX)},
                )
            response.threads.add(
                id=thread_id,
                message_ids=[tokens.format_message_id(each.message) for each in members],
            )
