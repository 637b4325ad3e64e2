"""The RPCs that get messages by id or UID, and list the messages or UIDs of a mailbox.

A page reflects a single state of the account, and ends early if the response would be too large. A
page token records where the previous page ended, so it stays valid while messages are added and
removed.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator, Iterable
from contextlib import closing
from itertools import chain

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.queries import queries, search, search_walks, uid_gaps
from mailraft.node.mailstore.queries.threads import Threads
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.accounts import mailboxes
from mailraft.node.services.base import Call, ReplyRoom
from mailraft.node.services.reading.headers import PAGE_MESSAGES_MAX, Headers
from mailraft.node.services.reading.search import compiled
from mailraft.node.services.reading.summaries import Summaries
from mailraft.node.services.steps import SteadyView, Steps
from mailraft.v1 import message_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors, limits, tokens
from mailraft.wire.server.ready import Ready

UID_PAIRS_MAX = 100_000
_UID = struct.Struct(">I")
_CURSOR = struct.Struct(">IIq")  # The UIDVALIDITY, the last UID and the last received time.

# A message with its index among the requested ids, or with its UID.
_Shown = tuple[int, message_pb2.Message | None]

_ORDERS = {
    message_pb2.MESSAGE_ORDER_UNSPECIFIED: queries.Order.UID_ASCENDING,
    message_pb2.MESSAGE_ORDER_UID_ASC: queries.Order.UID_ASCENDING,
    message_pb2.MESSAGE_ORDER_UID_DESC: queries.Order.UID_DESCENDING,
    message_pb2.MESSAGE_ORDER_RECEIVED_ASC: queries.Order.RECEIVED_ASCENDING,
    message_pb2.MESSAGE_ORDER_RECEIVED_DESC: queries.Order.RECEIVED_DESCENDING,
}
_BY_UID = (queries.Order.UID_ASCENDING, queries.Order.UID_DESCENDING)
_DESCENDING = (queries.Order.UID_DESCENDING, queries.Order.RECEIVED_DESCENDING)


async def GetMessage(request: pb.GetMessageRequest, call: Call) -> pb.GetMessageResponse:
    validate.account_id(request.account_id)
    shown = validate.view(request.view, with_bytes=True)
    at = await read_levels.read(request.account_id, request.read_options, call)
    number = validate.message_id(request.message_id)
    record = queries.message(at.view, request.account_id, number)
    message = convert.Messages(at.view, request.account_id, shown).show(record)
    if shown == convert.HEADER:
        await Headers(at.replica, request.account_id, call).add_to(message)
    return pb.GetMessageResponse(state=at.state, served=at.served, message=message)


async def BatchGetMessages(
    request: pb.BatchGetMessagesRequest, call: Call
) -> pb.BatchGetMessagesResponse:
    validate.account_id(request.account_id)
    shown = validate.view(request.view, with_bytes=True)
    selector = request.messages.WhichOneof("selector")
    if selector is None:
        raise validate.bad("messages", "either ids or uid_set must be set")
    # A page token is valid only with the same selector, so it is bound to the selector's bytes.
    bound = (request.account_id, request.messages.SerializeToString(deterministic=True).hex())
    start = _opened(request.page_token, ("BatchGetMessages", *bound), _UID)
    ids = request.messages.ids.ids
    ranges: list[tuple[int, int]] = []
    if selector == "ids":
        if not 1 <= len(ids) <= limits.PAGE_SIZE_MAX:
            raise validate.bad("messages.ids", f"must contain 1 to {limits.PAGE_SIZE_MAX} ids")
        validate.unique(ids, "messages.ids")
    else:
        ranges = validate.uid_set(request.messages.uid_set, "messages.uid_set")
    at = await read_levels.read(request.account_id, request.read_options, call)
    response = pb.BatchGetMessagesResponse(state=at.state, served=at.served)
    show = convert.Messages(at.view, request.account_id, shown)
    first, following = start[0] if start else 0, 0
    found: Iterable[tuple[int, record_pb2.MessageRecord | None]]
    if selector == "ids":
        places = range(first, len(ids))
        found = ((place, _by_id(at.view, request.account_id, ids[place])) for place in places)
    else:
        found, following = queries.messages_by_uid(
            at.view,
            request.account_id,
            validate.mailbox_id(request.messages.uid_set.mailbox_id),
            request.messages.uid_set.uid_validity,
            [(max(low, first), high) for low, high in ranges if high >= first],
            PAGE_MESSAGES_MAX if shown == convert.HEADER else limits.PAGE_SIZE_MAX,
        )
    rows: Iterable[_Shown] = ((place, record and show.show(record)) for place, record in found)
    if shown == convert.HEADER:
        rows, cut = await _with_headers(rows, Headers(at.replica, request.account_id, call))
        following = cut or following
    room = ReplyRoom()
    for place, message in rows:
        if message is None:
            response.not_found_ids.append(ids[place])
            continue
        if not room.take(message.ByteSize()):
            following = place
            break
        response.messages.append(message)
    if following:
        response.next_page_token = tokens.page_token(
            ("BatchGetMessages", *bound), _UID.pack(following)
        )
    return response


async def _with_headers(rows: Iterable[_Shown], headers: Headers) -> tuple[list[_Shown], int]:
    """Add the header to as many messages as one page may read.

    Returns those messages and the index or UID of the next message, which is 0 if all were
    processed.
    """
    listed = list(rows)  # The view is valid only until the first await.
    for done, (place, message) in enumerate(listed):
        if headers.spent:
            return listed[:done], place
        if message is not None:
            await headers.add_to(message)
    return listed, 0


class Lists:
    """The handlers of ListMessages and ListUids, with a cache of serialized messages."""

    def __init__(self, steps: Steps) -> None:
        self._steps, self._summaries = steps, Summaries()

    async def ListMessages(self, request: pb.ListMessagesRequest, call: Call) -> Ready:
        """Return a page of a mailbox's messages as a serialized ListMessagesResponse."""
        validate.account_id(request.account_id)
        shown = validate.view(request.view)
        if request.order not in _ORDERS:
            raise validate.bad("order", f"{request.order} is not a valid message order")
        order = _ORDERS[request.order]
        _check_start(request, order)
        filtered = request.HasField("filter")
        if filtered:
            await self._steps.turn(call)
        at = await read_levels.read(request.account_id, request.read_options, call)
        record = mailboxes.named(at.view, request)
        bound: tuple[str | int, ...] = (
            "ListMessages",
            request.account_id,
            record.mailbox,
            int(order),
        )
        if filtered:
            bound += (request.filter.SerializeToString(deterministic=True).hex(),)
        cursor = _cursor(request, record, order, bound)
        count = validate.page_size(request.page_size)
        with closing(SteadyView(at.replica.view)) as view:
            if filtered:
                work = _filtered(view, request, record, order, cursor, count, self._steps.over)
                page = await self._steps.run(work, view, call)
            else:
                page = queries.page(at.view, request.account_id, record, order, count, cursor)
            show = convert.Messages(view, request.account_id, shown)
            fitting = await self._fitting(page, show, view, call)
        response = pb.ListMessagesResponse(
            state=at.state,
            served=at.served,
            mailbox_id=tokens.mailbox_id(record.mailbox),
            uid_validity=record.uid_validity,
            total_messages=record.total_messages,
        )
        following = page.following
        if fitting and len(fitting) < len(page.stored):
            following = _cut_at(page, len(fitting) - 1, record, order)
        if following:
            position = _CURSOR.pack(
                record.uid_validity, following.last_uid, following.last_received_ms
            )
            response.next_page_token = tokens.page_token(bound, position)
        return Ready((response.SerializeToString(), *fitting))

    async def _fitting(
        self, page: queries.MessagePage, show: convert.Messages, view: SteadyView, call: Call
    ) -> list[bytes]:
        """Serialize as many messages of a page as fit in one response.

        A long page yields to the event loop between chunks.
        """
        fitting: list[bytes] = []
        left_bytes = ReplyRoom().left_bytes
        for start in range(0, len(page.stored), limits.PAGE_SIZE_DEFAULT):
            if start:
                view.pin()
                await call.step.give_way()
            records = page.stored[start : start + limits.PAGE_SIZE_DEFAULT]
            shown = self._summaries.of(records, show, left_bytes)
            left_bytes -= sum(map(len, shown))
            if left_bytes >= 0 or not start:
                fitting += shown
            if left_bytes < 0 or len(shown) < len(records):
                break
        return fitting

    async def ListUids(self, request: pb.ListUidsRequest, call: Call) -> pb.ListUidsResponse:
        """Return a page of the UIDs of a mailbox as ranges.

        A page scans at most queries.UIDS_MAX rows, so that it does not delay other calls.
        """
        validate.account_id(request.account_id)
        at = await read_levels.read(request.account_id, request.read_options, call)
        record = mailboxes.named(at.view, request)
        bound = ("ListUids", request.account_id, record.mailbox, record.uid_validity)
        start = _opened(request.page_token, bound, _UID)
        ranges: list[tuple[int, int]] = []
        following = 0
        with closing(SteadyView(at.replica.view)) as view:
            if not start:
                work = uid_gaps.all_uids(view, request.account_id, record, self._steps.over)
                ranges = await self._steps.run(work, view, call)
            if not ranges:
                ranges, following = queries.uid_ranges(
                    view, request.account_id, record.mailbox, start[0] if start else 0
                )
        pairs_max = validate.page_size(request.page_size, UID_PAIRS_MAX, UID_PAIRS_MAX)
        if len(ranges) > pairs_max:
            del ranges[pairs_max:]
            following = ranges[-1][1]
        token = tokens.page_token(bound, _UID.pack(following)) if following else ""
        return pb.ListUidsResponse(
            state=at.state,
            served=at.served,
            ranges=chain.from_iterable(ranges),
            next_page_token=token,
            mailbox_id=tokens.mailbox_id(record.mailbox),
            uid_validity=record.uid_validity,
            uid_next=record.uid_next,
        )


def _by_id(view: View, account_id: str, asked: str) -> record_pb2.MessageRecord | None:
    try:
        found, _ = queries.messages(view, account_id, [tokens.parse_message_id(asked)])
    except ValueError:
        return None
    return found[0] if found else None


def _filtered(
    view: View,
    request: pb.ListMessagesRequest,
    record: record_pb2.MailboxRecord,
    order: queries.Order,
    cursor: queries.PageCursor | None,
    count: int,
    over: Callable[[], bool],
) -> Generator[None, None, queries.MessagePage]:
    """Return the messages after `cursor` that match the request's filter.

    The page can be short or even empty although more pages follow.
    """
    account_id = request.account_id
    threads = Threads(view, account_id, over)
    test = compiled(view, account_id, record.mailbox, request.filter, threads, own_record=True)
    by = search.Property.UID if order in _BY_UID else search.Property.RECEIVED
    sort = [(by, order in _DESCENDING)]
    query = search.Query(account_id, record.mailbox, test, sort, count, threads)
    position = b""
    if cursor is not None:
        queries.check_uid_validity(record, cursor.uid_validity)
        received_ms = 0 if order in _BY_UID else cursor.last_received_ms
        position = search_walks.place_in_mailbox(record.mailbox, cursor.last_uid, received_ms)
    found = yield from search.search(view, query, position)
    following = None
    if found.following:
        place = search_walks.uid_and_time(found.following)
        following = queries.PageCursor(record.mailbox, record.uid_validity, order, *place)
    uids = tuple(search_walks.uid_and_time(each)[0] for each in found.positions)
    stored = tuple(each.SerializeToString() for each in found.messages)
    return queries.MessagePage(stored, uids, following)


def _cut_at(
    page: queries.MessagePage,
    place: int,
    record: record_pb2.MailboxRecord,
    order: queries.Order,
) -> queries.PageCursor:
    """Return the cursor after the message at `index`, for a page that had to be cut there."""
    received_ms = record_pb2.MessageRecord.FromString(page.stored[place]).internal_time_ms
    return queries.PageCursor(
        record.mailbox, record.uid_validity, order, page.uids[place], received_ms
    )


def _check_start(request: pb.ListMessagesRequest, order: queries.Order) -> None:
    start = request.WhichOneof("start")
    if start is None:
        return
    if request.page_token:
        raise validate.bad(start, "cannot be combined with page_token")
    if (start == "start_uid") != (order in _BY_UID):
        raise validate.bad(
            start,
            "use start_uid with an order by UID, and start_time_ms with an order by received time",
        )
    if start == "start_time_ms":
        validate.internal_time(request.start_time_ms, start)


def _cursor(
    request: pb.ListMessagesRequest,
    record: record_pb2.MailboxRecord,
    order: queries.Order,
    bound: tuple[str | int, ...],
) -> queries.PageCursor | None:
    """Return the cursor after which a page starts, from the page token or the requested start."""
    opened = _opened(request.page_token, bound, _CURSOR)
    if opened:
        uid_validity, last_uid, received_ms = opened
        return queries.PageCursor(record.mailbox, uid_validity, order, last_uid, received_ms)
    descending = order in _DESCENDING
    uid, time_ms = 0, 0
    match request.WhichOneof("start"):
        case "start_uid":
            uid = request.start_uid + 1 if descending else request.start_uid - 1
            if not 0 < uid <= validate.UINT32_MAX:
                return None
        case "start_time_ms":
            time_ms = request.start_time_ms + 1 if descending else request.start_time_ms
        case _:
            return None
    return queries.PageCursor(record.mailbox, record.uid_validity, order, uid, time_ms)


def _opened(
    token: str, bound: tuple[str | int, ...], layout: struct.Struct
) -> tuple[int, ...] | None:
    if not token:
        return None
    position = tokens.open_page_token(token, bound)
    if len(position) != layout.size:
        raise errors.BadPageTokenError
    return layout.unpack(position)
