"""The BatchGetThreads RPC (Thread/get in RFC 8621 section 3.1)."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing
from functools import partial

from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries, thread_ids, threads
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.threads import group_live_members
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import thread_members
from mailraft.node.services.reading.query_runner import QueryRunner, QueryTurn
from mailraft.node.services.time_slicing import PinnableView, ReadScheduler
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors, tokens

THREADS_MAX = 100
# The maximum total number of messages in the threads of one call, each of which must be read.
MESSAGES_MAX = 10_000


class ThreadHandler:
    def __init__(self, scheduler: ReadScheduler, runner: QueryRunner) -> None:
        self._scheduler = scheduler
        self._runner = runner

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
        is_partial = snapshot.delegate is not None and not snapshot.delegate.reads_everything
        if is_partial or request.hide_deleted:
            read = partial(_read_from_index, request)
            return await self._runner.read_table(
                request.account_id, snapshot, read, call, hides_deleted=request.hide_deleted
            )
        response = pb.BatchGetThreadsResponse(state=snapshot.state, served=snapshot.served)
        with closing(PinnableView(snapshot.replica.view)) as view:
            await self._scheduler.run(self._read(request, view, response), view, call)
        return response

    def _read(
        self, request: pb.BatchGetThreadsRequest, view: View, response: pb.BatchGetThreadsResponse
    ) -> Generator[None]:
        prefix = account_key_prefix(request.account_id)
        account = queries.get_account(view, request.account_id)
        for thread_id in request.thread_ids:
            if self._scheduler.is_slice_expired():
                yield
            try:
                number = thread_ids.resolve(view, prefix, tokens.parse_thread_id(thread_id))
            except ValueError:
                number = 0
            members = (
                threads.list_members(view, request.account_id, number, account) if number else []
            )
            _add_thread(response, thread_id, number, [each.message for each in members])


def _read_from_index(
    request: pb.BatchGetThreadsRequest, turn: QueryTurn
) -> Steps[pb.BatchGetThreadsResponse]:
    """Return the threads from the caller's query index, which lacks the hidden messages."""
    table = turn.index.table
    response = pb.BatchGetThreadsResponse(state=turn.snapshot.state, served=turn.snapshot.served)
    numbers = []
    for thread_id in request.thread_ids:
        if turn.should_pause():
            yield None
        numbers.append(thread_members.resolve(turn, thread_id))
    members = yield from turn.index.compute(partial(group_live_members, table, numbers))
    for thread_id, number in zip(request.thread_ids, numbers, strict=True):
        if turn.should_pause():
            yield None
        rows = thread_members.sort_by_time(table, members[number][-threads.MESSAGES_MAX :])
        _add_thread(response, thread_id, number, table["number"][rows].tolist())
    return response


def _add_thread(
    response: pb.BatchGetThreadsResponse, requested_id: str, number: int, messages: list[int]
) -> None:
    if not messages:
        response.not_found_ids.append(requested_id)
        return
    if len(messages) + sum(len(each.message_ids) for each in response.threads) > MESSAGES_MAX:
        raise errors.LimitReachedError(
            f"the requested threads contain more than {MESSAGES_MAX} messages; "
            "request fewer threads",
            metadata={"limit": "messages_in_threads_per_call", "max": str(MESSAGES_MAX)},
        )
    thread = response.threads.add(id=requested_id)
    thread.message_ids.extend(map(tokens.format_message_id, messages))
    if (current_id := tokens.format_thread_id(number)) != requested_id:
        thread.merged_into_id = current_id
