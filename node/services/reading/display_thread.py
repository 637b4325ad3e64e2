"""The GetDisplayThread RPC, which returns a page of a thread's messages with their bodies."""

from __future__ import annotations

import struct
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from mailraft.node.mailstore.queries import queries
from mailraft.node.query_index.arrays import Rows
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.table import QueryTable
from mailraft.node.query_index.threads import find_trash
from mailraft.node.services import convert, read_levels, stale_routes, validate
from mailraft.node.services.base import HandlerCall, ResponseBudget, to_error
from mailraft.node.services.reading import display_headers, thread_members
from mailraft.node.services.reading.display import DisplayHandler
from mailraft.node.services.reading.query_runner import QueryRunner, QueryTurn
from mailraft.v1 import display_pb2 as pb
from mailraft.v1 import error_pb2, message_pb2
from mailraft.wire import errors, tokens

PAGE_SIZE_DEFAULT = 50
PAGE_SIZE_MAX = 100
# Once cold storage has failed, each further message of the page waits only this long for it.
COLD_RETRY_S = 0.1

_POSITION = struct.Struct(">qq")  # The received time and the number of a page's last message.


class _Member(NamedTuple):
    number: int
    message: message_pb2.Message
    body: queries.BodyRow


class _ThreadPage(NamedTuple):
    """The messages that a page may hold, and its response without them."""

    snapshot: read_levels.AccountReadView
    response: pb.GetDisplayThreadResponse
    members: list[_Member]
    remaining: int  # The number of messages in this page and all later ones.


class DisplayThreadHandler:
    def __init__(self, runner: QueryRunner, display: DisplayHandler) -> None:
        self._runner = runner
        self._display = display

    async def GetDisplayThread(
        self, request: pb.GetDisplayThreadRequest, call: HandlerCall
    ) -> pb.GetDisplayThreadResponse:
        validate.check_account_id(request.account_id)
        thread_members.check_selection(request.thread_id, request.trash)
        display_headers.check_names(request.header_names)
        read = partial(_read_page, request, _decode_position(request))
        snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
        page = await self._runner.read_table(request.account_id, snapshot, read, call)
        await self._add_messages(request, page, call)
        count = len(page.response.messages)
        if count < page.remaining:
            last = page.members[count - 1]
            position = _POSITION.pack(last.message.internal_time_ms, last.number)
            page.response.next_page_token = tokens.encode_page_token(_get_scope(request), position)
        return page.response

    async def _add_messages(
        self, request: pb.GetDisplayThreadRequest, page: _ThreadPage, call: HandlerCall
    ) -> None:
        """Add messages to the response until it is full, or half of the call's time has passed."""
        budget = ResponseBudget()
        available_s = call.deadline_s - call.node.now_s()
        until_s = call.deadline_s - available_s / 2
        # A bucket that does not respond must leave time for the other messages.
        wait_s = available_s / 4
        for member in page.members:
            stale_routes.check_owner(page.snapshot.replica, request.account_id, call)
            brief = replace(call, deadline_s=call.node.now_s() + wait_s)
            entry = await self._decode(request, page.snapshot, member, brief)
            if not budget.take(entry.ByteSize()):
                return
            page.response.messages.append(entry)
            if entry.error_reason == error_pb2.ERROR_REASON_COLD_STORAGE_UNAVAILABLE:
                wait_s = min(wait_s, COLD_RETRY_S)
            if call.node.now_s() >= until_s:
                return

    async def _decode(
        self,
        request: pb.GetDisplayThreadRequest,
        snapshot: read_levels.AccountReadView,
        member: _Member,
        call: HandlerCall,
    ) -> pb.ThreadMessage:
        options = pb.GetDisplayMessageRequest(
            account_id=request.account_id,
            max_text_bytes=request.max_text_bytes,
            header_names=request.header_names,
            convert_html=request.convert_html,
        )
        try:
            shown = await self._display.display(snapshot, member.number, member.body, options, call)
        except Exception as failure:  # noqa: BLE001 - to_error logs unexpected exceptions
            error = to_error(failure, "GetDisplayThread")
            return pb.ThreadMessage(
                message=member.message, error=error.to_status().message, error_reason=error.reason
            )
        return pb.ThreadMessage(
            message=member.message,
            text_body=shown.text_body,
            html_body=shown.html_body,
            attachments=shown.attachments,
            truncated=shown.truncated,
            headers=shown.headers,
        )


def _get_scope(request: pb.GetDisplayThreadRequest) -> tuple[str | int, ...]:
    order = int(request.newest_first)
    return "GetDisplayThread", request.account_id, request.thread_id, request.trash, order


def _decode_position(request: pb.GetDisplayThreadRequest) -> tuple[int, int] | None:
    if not request.page_token:
        return None
    position = tokens.decode_page_token(request.page_token, _get_scope(request))
    if len(position) != _POSITION.size:
        raise errors.BadPageTokenError
    time_ms, number = _POSITION.unpack(position)
    return time_ms, number


def _read_page(
    request: pb.GetDisplayThreadRequest, position: tuple[int, int] | None, turn: QueryTurn
) -> Steps[_ThreadPage]:
    table = turn.index.table
    thread = thread_members.resolve(turn, request.thread_id)
    rows = yield from thread_members.find(turn, thread)
    if not len(rows):
        raise errors.MessageNotFoundError("no message has this thread_id")
    selected = thread_members.filter_trash(table, rows, find_trash(turn.account), request.trash)
    response = pb.GetDisplayThreadResponse(
        state=turn.snapshot.state,
        served=turn.snapshot.served,
        thread_id=tokens.format_thread_id(thread),
        total_messages=len(selected),
        omitted_messages=len(rows) - len(selected),
    )
    ordered = yield from turn.index.compute(
        lambda: _list_following(table, selected, position, newest_first=request.newest_first)
    )
    page_size = min(request.page_size or PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)
    converter = convert.MessageConverter(
        turn.view, turn.account_id, turn.account.record.creation_index, convert.FULL
    )
    members = []
    for number in table["number"][ordered[:page_size]].tolist():
        [record] = turn.read_records([number])
        body = queries.get_message_body(turn.view, turn.account_id, number, turn.account.record)
        members.append(_Member(number, converter.to_proto(record), body))
        if turn.should_pause():
            yield None
    return _ThreadPage(turn.snapshot, response, members, len(ordered))


def _list_following(
    table: QueryTable, rows: Rows, position: tuple[int, int] | None, *, newest_first: bool
) -> Rows:
    """Return the rows that follow the position of a page token, in the requested order."""
    rows = thread_members.sort_by_time(table, rows)
    if newest_first:
        rows = rows[::-1]
    if position is None:
        return rows
    time_ms, number = position
    times = table["received"][rows]
    numbers = table["number"][rows]
    if newest_first:
        follows = (times < time_ms) | (times == time_ms) & (numbers < number)
    else:
        follows = (times > time_ms) | (times == time_ms) & (numbers > number)
    following: Rows = rows[follows]
    return following
