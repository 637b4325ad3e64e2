"""The RPCs that get messages by id or UID, and list the messages or UIDs of a mailbox.

A page reflects a single state of the account, and ends early if the response would be too large. A
page token records where the previous page ended, so it stays valid while messages are added and
removed.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import chain

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.queries import queries, search, search_scans, uid_gaps
from mailraft.node.mailstore.queries.text_conditions import Pause
from mailraft.node.mailstore.queries.threads import ThreadReader
from mailraft.node.replica import disk_reads
from mailraft.node.replica.shard import Replica
from mailraft.node.search_index.manager import SearchIndex
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import HandlerCall, ResponseBudget
from mailraft.node.services.reading import mailboxes
from mailraft.node.services.reading.headers import HEADER_MAX_BYTES, PAGE_MESSAGES_MAX, HeaderReader
from mailraft.node.services.reading.page_bodies import PageBodyReader, fits_in_page
from mailraft.node.services.reading.page_summaries import (
    IndexedMessage,
    IndexedRecord,
    PageSummaryReader,
)
from mailraft.node.services.reading.pages import PageCache
from mailraft.node.services.reading.search import compile_filter
from mailraft.node.services.reading.summaries import SummaryCache
from mailraft.node.services.time_slicing import PinnableView, ReadScheduler
from mailraft.v1 import message_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors, limits, tokens
from mailraft.wire.server.serialized import SerializedResponse

UID_PAIRS_MAX = 100_000
# The records of a larger page, such as that of an export, are first loaded on a reader thread.
INLINE_MESSAGES_MAX = 250
_CHUNK_IDS = 32  # A page can end early, so its records are not all read at once.
_UID = struct.Struct(">I")
_CURSOR = struct.Struct(">IIq")  # The UIDVALIDITY, the last UID and the last received time.

_ORDERS = {
    message_pb2.MESSAGE_ORDER_UNSPECIFIED: queries.ListingOrder.UID_ASCENDING,
    message_pb2.MESSAGE_ORDER_UID_ASC: queries.ListingOrder.UID_ASCENDING,
    message_pb2.MESSAGE_ORDER_UID_DESC: queries.ListingOrder.UID_DESCENDING,
    message_pb2.MESSAGE_ORDER_RECEIVED_ASC: queries.ListingOrder.RECEIVED_ASCENDING,
    message_pb2.MESSAGE_ORDER_RECEIVED_DESC: queries.ListingOrder.RECEIVED_DESCENDING,
}
_BY_UID = (queries.ListingOrder.UID_ASCENDING, queries.ListingOrder.UID_DESCENDING)
_DESCENDING = (queries.ListingOrder.UID_DESCENDING, queries.ListingOrder.RECEIVED_DESCENDING)


async def GetMessage(request: pb.GetMessageRequest, call: HandlerCall) -> pb.GetMessageResponse:
    validate.check_account_id(request.account_id)
    message_view = validate.resolve_view(request.view, with_bytes=True)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    number = validate.parse_message_id(request.message_id)
    record = queries.get_message(snapshot.view, request.account_id, number, snapshot.account)
    message = convert.MessageConverter(snapshot.view, request.account_id, message_view).to_proto(
        record
    )
    if message_view == convert.HEADER:
        await HeaderReader(snapshot.replica, request.account_id, call).add_to(message)
    return pb.GetMessageResponse(state=snapshot.state, served=snapshot.served, message=message)


class MessageBatchHandler:
    def __init__(self, search_index: SearchIndex | None = None) -> None:
        self._search_index = search_index

    async def BatchGetMessages(
        self, request: pb.BatchGetMessagesRequest, call: HandlerCall
    ) -> pb.BatchGetMessagesResponse:
        return await _get_messages(request, self._search_index, call)


async def _get_messages(
    request: pb.BatchGetMessagesRequest, search_index: SearchIndex | None, call: HandlerCall
) -> pb.BatchGetMessagesResponse:
    validate.check_account_id(request.account_id)
    message_view = validate.resolve_view(request.view, with_bytes=True)
    ids, ranges = request.messages.ids.ids, _parse_selector(request)
    # A page token is valid only with the same selector, so it is bound to the selector's bytes.
    token_scope = (request.account_id, request.messages.SerializeToString(deterministic=True).hex())
    start = _parse_page_token(request.page_token, ("BatchGetMessages", *token_scope), _UID)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    response = pb.BatchGetMessagesResponse(state=snapshot.state, served=snapshot.served)
    converter = convert.MessageConverter(snapshot.view, request.account_id, message_view)
    first, next_position = start[0] if start else 0, 0
    matches: Iterable[IndexedRecord]
    if ids:
        matches = enumerate(_find_by_ids(snapshot, request.account_id, ids[first:]), first)
    else:
        number = validate.parse_mailbox_id(request.messages.uid_set.mailbox_id)
        mailbox = queries.get_mailbox(snapshot.view, request.account_id, number)
        converter.add_mailbox(mailbox)
        response.highest_modseq = mailbox.highest_modseq
        matches, next_position = queries.get_messages_by_uid(
            snapshot.view,
            request.account_id,
            number,
            request.messages.uid_set.uid_validity,
            [(max(low, first), high) for low, high in ranges if high >= first],
            _get_page_size(request),
        )
    summaries = PageSummaryReader(search_index, snapshot, request, call)
    if request.include_imap_summaries:
        matches = summaries.track(matches)
    rows: Iterable[IndexedMessage]
    if request.body_page_bytes:
        rows, cut = await _add_bodies(matches, converter, snapshot, request, response, call)
        next_position = cut or next_position
    else:
        rows = ((index, record and converter.to_proto(record)) for index, record in matches)
    if message_view == convert.HEADER:
        rows, cut = await _add_headers(
            rows, HeaderReader(snapshot.replica, request.account_id, call)
        )
        next_position = cut or next_position
    if request.include_imap_summaries:
        rows = list(rows)  # The view is valid only until the first await.
        if (count := await summaries.add_to(rows)) < len(rows):
            rows, next_position = rows[:count], rows[count][0]
    if next_position := _add_messages(rows, request, response) or next_position:
        response.next_page_token = tokens.encode_page_token(
            ("BatchGetMessages", *token_scope), _UID.pack(next_position)
        )
    return response


def _add_messages(
    rows: Iterable[IndexedMessage],
    request: pb.BatchGetMessagesRequest,
    response: pb.BatchGetMessagesResponse,
) -> int:
    """Add as many messages as fit, and return the index or UID of the next one, or else 0."""
    budget, messages, cut = ResponseBudget(), list[message_pb2.Message](), 0
    if request.body_page_bytes:
        budget.take(limits.BODY_PAGE_MAX_BYTES)
    # The size of a page with bodies already includes everything except the summaries.
    is_measured = request.body_page_bytes and not request.include_imap_summaries
    for index, message in rows:
        if message is None:
            response.not_found_ids.append(request.messages.ids.ids[index])
        elif is_measured or budget.take(message.ByteSize()) or not messages:
            messages.append(message)
        else:
            cut = index
            break
    response.messages.extend(messages)
    del response.bodies[len(messages) :]
    return cut


def _parse_selector(request: pb.BatchGetMessagesRequest) -> list[tuple[int, int]]:
    """Validate the selector of a request, and return its UID ranges if it has any."""
    selector = request.messages.WhichOneof("selector")
    if selector not in ("ids", "uid_set"):
        raise validate.bad_field_error("messages", "either ids or uid_set must be set")
    if selector != "ids":
        return validate.parse_uid_set(request.messages.uid_set, "messages.uid_set")
    if not 1 <= len(request.messages.ids.ids) <= limits.PAGE_SIZE_MAX:
        raise validate.bad_field_error(
            "messages.ids", f"must contain 1 to {limits.PAGE_SIZE_MAX} ids"
        )
    validate.check_unique(request.messages.ids.ids, "messages.ids")
    return []


def _get_page_size(request: pb.BatchGetMessagesRequest) -> int:
    if request.body_page_bytes or request.include_imap_summaries:
        return limits.BODY_PAGE_MESSAGES_MAX
    return PAGE_MESSAGES_MAX if request.view == convert.HEADER else limits.PAGE_SIZE_MAX


async def _add_bodies(
    matches: Iterable[IndexedRecord],
    converter: convert.MessageConverter,
    snapshot: read_levels.AccountReadView,
    request: pb.BatchGetMessagesRequest,
    response: pb.BatchGetMessagesResponse,
    call: HandlerCall,
) -> tuple[list[IndexedMessage], int]:
    """Add the bodies of as many messages as one page may hold to the response.

    Returns those messages and the index or UID of the next message, which is 0 if all were
    processed.
    """
    rows: list[IndexedMessage] = []
    located: dict[int, queries.BodyRow] = {}
    left_bytes, cut = min(request.body_page_bytes, limits.BODY_PAGE_MAX_BYTES), 0
    header_max_bytes = HEADER_MAX_BYTES if converter.message_view == convert.HEADER else 0
    for index, record in matches:  # The view is valid only until the first await.
        message = None
        if record is not None:
            message, size_bytes = converter.to_proto(record), record.size_bytes
            left_bytes -= message.ByteSize() + min(size_bytes, header_max_bytes)
            left_bytes -= size_bytes if fits_in_page(size_bytes) else 0
            if located and (left_bytes < 0 or len(located) == limits.BODY_PAGE_MESSAGES_MAX):
                cut = index
                break
            located[index] = queries.locate_body(snapshot.view, record)
        rows.append((index, message))
    await PageBodyReader(snapshot.replica, request, call).add_to(response, list(located.values()))
    if len(response.bodies) < len(located):
        cut = list(located)[len(response.bodies)]
        rows = [each for each in rows if each[0] < cut]
    return rows, cut


async def _add_headers(
    rows: Iterable[IndexedMessage], headers: HeaderReader
) -> tuple[list[IndexedMessage], int]:
    """Add the header to as many messages as one page may read.

    Returns those messages and the index or UID of the next message, which is 0 if all were
    processed.
    """
    listed = list(rows)  # The view is valid only until the first await.
    for count, (index, message) in enumerate(listed):
        if headers.is_exhausted:
            return listed[:count], index
        if message is not None:
            await headers.add_to(message)
    return listed, 0


class ListingHandler:
    """The handlers of ListMessages and ListUids, with caches of pages and of single messages."""

    def __init__(self, scheduler: ReadScheduler, pages: PageCache) -> None:
        self._scheduler, self._pages, self._summaries = scheduler, pages, SummaryCache()

    async def ListMessages(
        self, request: pb.ListMessagesRequest, call: HandlerCall
    ) -> SerializedResponse:
        """Return a page of a mailbox's messages as a serialized ListMessagesResponse."""
        validate.check_account_id(request.account_id)
        message_view = validate.resolve_view(request.view)
        if request.order not in _ORDERS:
            raise validate.bad_field_error("order", f"{request.order} is not a valid message order")
        _check_start(request, _ORDERS[request.order])
        if request.HasField("filter"):
            await self._scheduler.wait_for_slice(call)
        snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
        record = mailboxes.find_requested_mailbox(snapshot.view, request)
        slot = self._pages.find_slot(request, snapshot, record)
        page = None if slot is None else self._pages.get(slot)
        if page is None:
            page = await self._read_page(request, snapshot, record, message_view, call)
            if slot is not None:
                self._pages.put(slot, page)
        header = pb.ListMessagesResponse()
        header.state = snapshot.state
        header.served.CopyFrom(snapshot.served)
        return SerializedResponse((header.SerializeToString(), page))

    async def _read_page(
        self,
        request: pb.ListMessagesRequest,
        snapshot: read_levels.AccountReadView,
        record: record_pb2.MailboxRecord,
        message_view: message_pb2.MessageView.ValueType,
        call: HandlerCall,
    ) -> bytes:
        """Read a page, and return it as a ListMessagesResponse without `state` and `served`."""
        order, filtered = _ORDERS[request.order], request.HasField("filter")
        token_scope: tuple[str | int, ...] = (
            "ListMessages",
            request.account_id,
            record.mailbox,
            int(order),
        )
        if filtered:
            token_scope += (request.filter.SerializeToString(deterministic=True).hex(),)
        cursor = _resolve_cursor(request, record, order, token_scope)
        count = validate.resolve_page_size(request.page_size)
        with closing(PinnableView(snapshot.replica.view)) as view:
            if filtered:
                work = _list_filtered(
                    view, request, record, order, cursor, count, self._scheduler.is_slice_expired
                )
                page = await self._scheduler.run(work, view, call)
            else:
                if min(count, record.total_messages) > INLINE_MESSAGES_MAX:
                    row_keys = queries.list_page_keys(
                        view, request.account_id, record.mailbox, order, count, cursor
                    )
                    await _prefetch_rows(snapshot.replica, view, row_keys)
                page = queries.list_messages(
                    view,
                    request.account_id,
                    record,
                    order,
                    count,
                    cursor,
                    snapshot.account,
                )
            converter = convert.MessageConverter(view, request.account_id, message_view)
            converter.add_mailbox(record)
            serialized_messages = await self._serialize_page(page, converter, view, call)
        response = pb.ListMessagesResponse()
        response.mailbox_id = tokens.format_mailbox_id(record.mailbox)
        response.uid_validity, response.total_messages = record.uid_validity, record.total_messages
        next_position = page.next_cursor
        if serialized_messages and len(serialized_messages) < len(page.stored):
            next_position = _make_cursor_after(page, len(serialized_messages) - 1, record, order)
        if next_position:
            position = _CURSOR.pack(
                record.uid_validity, next_position.last_uid, next_position.last_received_ms
            )
            response.next_page_token = tokens.encode_page_token(token_scope, position)
        return b"".join((response.SerializeToString(), *serialized_messages))

    async def _serialize_page(
        self,
        page: queries.MessagePage,
        converter: convert.MessageConverter,
        view: PinnableView,
        call: HandlerCall,
    ) -> list[bytes]:
        """Serialize as many messages of a page as fit in one response.

        A long page yields to the event loop between chunks.
        """
        serialized_messages: list[bytes] = []
        left_bytes = ResponseBudget().remaining_bytes
        for start in range(0, len(page.stored), limits.PAGE_SIZE_DEFAULT):
            if start:
                view.pin()
                await call.step.yield_if_expired()
            records = page.stored[start : start + limits.PAGE_SIZE_DEFAULT]
            serialized = self._summaries.serialize(records, converter, left_bytes)
            left_bytes -= sum(map(len, serialized))
            if left_bytes >= 0 or not start:
                serialized_messages += serialized
            if left_bytes < 0 or len(serialized) < len(records):
                break
        return serialized_messages

    async def ListUids(self, request: pb.ListUidsRequest, call: HandlerCall) -> pb.ListUidsResponse:
        """Return a page of the UIDs of a mailbox as ranges.

        A page scans at most queries.UIDS_MAX rows, so that it does not delay other calls.
        """
        validate.check_account_id(request.account_id)
        snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
        record = mailboxes.find_requested_mailbox(snapshot.view, request)
        token_scope = ("ListUids", request.account_id, record.mailbox, record.uid_validity)
        start = _parse_page_token(request.page_token, token_scope, _UID)
        ranges: list[tuple[int, int]] = []
        next_position = 0
        with closing(PinnableView(snapshot.replica.view)) as view:
            if not start:
                work = uid_gaps.compute_uid_ranges(
                    view, request.account_id, record, self._scheduler.is_slice_expired
                )
                ranges = await self._scheduler.run(work, view, call)
            if not ranges:
                ranges, next_position = queries.list_uid_ranges(
                    view, request.account_id, record.mailbox, start[0] if start else 0
                )
        pairs_max = validate.resolve_page_size(request.page_size, UID_PAIRS_MAX, UID_PAIRS_MAX)
        if len(ranges) > pairs_max:
            del ranges[pairs_max:]
            next_position = ranges[-1][1]
        token = (
            tokens.encode_page_token(token_scope, _UID.pack(next_position)) if next_position else ""
        )
        return pb.ListUidsResponse(
            state=snapshot.state,
            served=snapshot.served,
            ranges=chain.from_iterable(ranges),
            next_page_token=token,
            mailbox_id=tokens.format_mailbox_id(record.mailbox),
            uid_validity=record.uid_validity,
            uid_next=record.uid_next,
        )


async def _prefetch_rows(replica: Replica, view: PinnableView, row_keys: list[bytes]) -> None:
    """Load rows into the block cache, while `view` keeps showing the same state."""
    applied_index = replica.applied_index
    view.pin()
    await disk_reads.prefetch_rows(replica.view, row_keys)
    if replica.applied_index == applied_index:
        view.close()  # The live view is cheaper to read.


def _find_by_ids(
    snapshot: read_levels.AccountReadView, account_id: str, ids: Sequence[str]
) -> Iterator[record_pb2.MessageRecord | None]:
    """Yield the record of each ID, or None if the caller can read no such message."""
    delegate = snapshot.delegate
    for start in range(0, len(ids), _CHUNK_IDS):
        chunk = ids[start : start + _CHUNK_IDS]
        numbers = {}
        for message_id in chunk:
            with suppress(ValueError):
                numbers[message_id] = tokens.parse_message_id(message_id)
        records, _ = queries.get_messages(snapshot.view, account_id, list(numbers.values()))
        readable = {e.message: e for e in records if delegate is None or delegate.can_read(e)}
        for message_id in chunk:
            yield readable.get(numbers[message_id]) if message_id in numbers else None


def _list_filtered(
    view: View,
    request: pb.ListMessagesRequest,
    record: record_pb2.MailboxRecord,
    order: queries.ListingOrder,
    cursor: queries.PageCursor | None,
    count: int,
    should_yield: Callable[[], bool],
) -> Generator[Pause, None, queries.MessagePage]:
    """Return the messages after `cursor` that match the request's filter.

    The page can be short or even empty although more pages follow.
    """
    account_id = request.account_id
    threads = ThreadReader(view, account_id, should_yield)
    test = compile_filter(
        view, account_id, record.mailbox, request.filter, threads, record_only=True
    )
    sort_property = search.SortProperty.UID if order in _BY_UID else search.SortProperty.RECEIVED
    sort = [(sort_property, order in _DESCENDING)]
    query = search.SearchQuery(account_id, record.mailbox, test, sort, count, threads)
    position = b""
    if cursor is not None:
        queries.check_uid_validity(record, cursor.uid_validity)
        received_ms = 0 if order in _BY_UID else cursor.last_received_ms
        position = search_scans.make_mailbox_cursor(record.mailbox, cursor.last_uid, received_ms)
    matches = yield from search.search(view, query, position)
    next_position = None
    if matches.next_position:
        uid_and_time = search_scans.parse_mailbox_cursor(matches.next_position)
        next_position = queries.PageCursor(
            record.mailbox, record.uid_validity, order, *uid_and_time
        )
    uids = tuple(search_scans.parse_mailbox_cursor(each)[0] for each in matches.positions)
    stored = tuple(each.SerializeToString() for each in matches.messages)
    return queries.MessagePage(stored, uids, next_position)


def _make_cursor_after(
    page: queries.MessagePage,
    index: int,
    record: record_pb2.MailboxRecord,
    order: queries.ListingOrder,
) -> queries.PageCursor:
    """Return the cursor after the message at `index`, for a page that had to be cut there."""
    received_ms = record_pb2.MessageRecord.FromString(page.stored[index]).internal_time_ms
    return queries.PageCursor(
        record.mailbox, record.uid_validity, order, page.uids[index], received_ms
    )


def _check_start(request: pb.ListMessagesRequest, order: queries.ListingOrder) -> None:
    start = request.WhichOneof("start")
    if start is None:
        return
    if request.page_token:
        raise validate.bad_field_error(start, "cannot be combined with page_token")
    if (start == "start_uid") != (order in _BY_UID):
        raise validate.bad_field_error(
            start,
            "use start_uid with an order by UID, and start_time_ms with an order by received time",
        )
    if start == "start_time_ms":
        validate.check_internal_time(request.start_time_ms, start)


def _resolve_cursor(
    request: pb.ListMessagesRequest,
    record: record_pb2.MailboxRecord,
    order: queries.ListingOrder,
    token_scope: tuple[str | int, ...],
) -> queries.PageCursor | None:
    """Return the cursor after which a page starts, from the page token or the requested start."""
    token_fields = _parse_page_token(request.page_token, token_scope, _CURSOR)
    if token_fields:
        uid_validity, last_uid, received_ms = token_fields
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


def _parse_page_token(
    token: str, token_scope: tuple[str | int, ...], layout: struct.Struct
) -> tuple[int, ...] | None:
    if not token:
        return None
    position = tokens.decode_page_token(token, token_scope)
    if len(position) != layout.size:
        raise errors.BadPageTokenError
    return layout.unpack(position)
