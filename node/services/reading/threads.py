"""The BatchGetThreads RPC (Thread/get in RFC 8621 section 3.1)."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing

from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.queries import threads
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import Call
from mailraft.node.services.steps import SteadyView, Steps
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors, tokens

THREADS_MAX = 100
# The maximum total number of messages in the threads of one call, each of which must be read.
MESSAGES_MAX = 10_000


class Threads:
    def __init__(self, steps: Steps) -> None:
        self._steps = steps

    async def BatchGetThreads(
        self, request: pb.BatchGetThreadsRequest, call: Call
    ) -> pb.BatchGetThreadsResponse:
        """Return the message ids of each requested thread.

        Raises LIMIT_REACHED if the threads contain too many messages in total.
        """
        validate.account_id(request.account_id)
        if not 1 <= len(request.thread_ids) <= THREADS_MAX:
            raise validate.bad("thread_ids", f"must contain 1 to {THREADS_MAX} ids")
        at = await read_levels.read(request.account_id, request.read_options, call)
        response = pb.BatchGetThreadsResponse(state=at.state, served=at.served)
        with closing(SteadyView(at.replica.view)) as view:
            await self._steps.run(self._read(request, view, response), view, call)
        return response

    def _read(
        self, request: pb.BatchGetThreadsRequest, view: View, response: pb.BatchGetThreadsResponse
    ) -> Generator[None, None, None]:
        left = MESSAGES_MAX
        for asked in request.thread_ids:
            if self._steps.over():
                yield
            try:
                number = tokens.parse_thread_id(asked)
            except ValueError:
                number = 0
            found = threads.members(view, request.account_id, number) if number else []
            if not found:
                response.not_found_ids.append(asked)
                continue
            left -= len(found)
            if left < 0:
                raise errors.LimitReachedError(
                    f"the requested threads contain more than {MESSAGES_MAX} messages; "
                    "request fewer threads",
                    metadata={"limit": "messages_in_threads_per_call", "max": str(MESSAGES_MAX)},
                )
            response.threads.add(
                id=asked, message_ids=[tokens.message_id(each.message) for each in found]
            )
