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
from mailraft.node.services.time_slicing import PAGE_SLICES, PinnableView, ReadScheduler
from mailraft.v1 import message_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors, limits, tokens
from mailraft.wire.server.serialized import SerializedResponse

UID_PAIRS_MAX = 100_000
# The records of a larger page, such as that of an export, are first loaded on a reader thread.
INLINE_MESSAGES_MAX = 250
# A page can pause or end early, so its records are not all read at once.
_CHUNK_MESSAGES = 16
_CHUNK_UIDS = 64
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
    converter = convert.MessageConverter(
        snapshot.view, request.account_id, snapshot.account.creation_index, message_view
    )
    message = converter.to_proto(record)
    if message_view == convert.HEADER:
        await HeaderReader(snapshot.replica, request.account_id, call).add_to(message)
    return pb.GetMessageResponse(state=snapshot.state, served=snapshot.served, message=message)


class MessageBatchHandler:
    def __init__(self, search_index: SearchIndex | None = None) -> None:
        self._search_index = search_index

    async def BatchGetMessages(
        self, request: pb.BatchGetMessagesRequest, call: HandlerCall
    ) -> pb.BatchGetMessagesResponse:
        validate.check_account_id(request.account_id)
        message_view = validate.resolve_view(request.view, with_bytes=True)
        ranges = _parse_selector(request)
        # A page token is valid only with the same selector, so it is bound to the selector's bytes.
        selector = request.messages.SerializeToString(deterministic=True).hex()
        token_scope = ("BatchGetMessages", request.account_id, selector)
        start = _parse_page_token(request.page_token, token_scope, _UID)
        snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
        with closing(PinnableView(snapshot.replica.view)) as view:
            page = _MessagePageReader(request, message_view, snapshot, view, call)
            await page.read(ranges, start[0] if start else 0, self._search_index)
        if page.next_position:
            position = _UID.pack(page.next_position)
            page.response.next_page_token = tokens.encode_page_token(token_scope, position)
        return page.response


class _MessagePageReader:
    """Fills one response of BatchGetMessages from one state, in time slices.

    Each step can end the page earlier. `next_position` is the index or UID of the first message
    that it lacks, or else 0.
    """

    def __init__(
        self,
        request: pb.BatchGetMessagesRequest,
        message_view: message_pb2.MessageView.ValueType,
        snapshot: read_levels.AccountReadView,
        view: PinnableView,
        call: HandlerCall,
    ) -> None:
        self._request = request
        self._snapshot = snapshot
        self._view = view
        self._call = call
        self._converter = convert.MessageConverter(
            view, request.account_id, snapshot.account.creation_index, message_view
        )
        self.response = pb.BatchGetMessagesResponse(state=snapshot.state, served=snapshot.served)
        self.next_position = 0

    async def read(
        self, ranges: Sequence[tuple[int, int]], first: int, search_index: SearchIndex | None
    ) -> None:
        """Read the page that begins with an index of the IDs, or with a UID of the ranges."""
        request = self._request
        matches: Iterable[IndexedRecord]
        if request.messages.HasField("uid_set"):
            matches = await self._find_by_uids(ranges, first)
        else:
            matches = enumerate(self._find_by_ids(request.messages.ids.ids[first:]), first)
        summaries = PageSummaryReader(search_index, self._snapshot, request, self._call)
        if request.include_imap_summaries:
            matches = summaries.track(matches)
        rows: Iterable[IndexedMessage]
        if request.body_page_bytes:
            rows = await self._add_bodies(matches)
        else:
            to_proto = self._converter.to_proto
            rows = ((index, record and to_proto(record)) for index, record in matches)
        if self._converter.message_view == convert.HEADER:
            rows = await self._add_headers(await self._collect(rows))
        if request.include_imap_summaries:
            rows = await self._collect(rows)
            count = await summaries.add_to(rows)
            if count < len(rows):
                self.next_position = rows[count][0]
                del rows[count:]
        await self._add_messages(rows)

    async def _yield_to_others(self) -> None:
        """Pause between two chunks. After any other await, the view must no longer be read."""
        if self._call.step.is_expired():
            self._view.pin()
            await self._call.step.wait_for_turn()

    async def _collect(self, rows: Iterable[IndexedMessage]) -> list[IndexedMessage]:
        collected = []
        for row in rows:
            collected.append(row)
            if not len(collected) % _CHUNK_MESSAGES:
                await self._yield_to_others()
        return collected

    def _find_by_ids(self, ids: Sequence[str]) -> Iterator[record_pb2.MessageRecord | None]:
        """Yield the record of each ID, or None if the caller can read no such message."""
        account_id = self._request.account_id
        delegate = self._snapshot.delegate
        for start in range(0, len(ids), _CHUNK_MESSAGES):
            chunk = ids[start : start + _CHUNK_MESSAGES]
            numbers = {}
            for message_id in chunk:
                with suppress(ValueError):
                    numbers[message_id] = tokens.parse_message_id(message_id)
            records, _ = queries.get_messages(self._view, account_id, list(numbers.values()))
            readable = {e.message: e for e in records if delegate is None or delegate.can_read(e)}
            for message_id in chunk:
                yield readable.get(numbers[message_id]) if message_id in numbers else None

    async def _find_by_uids(
        self, ranges: Sequence[tuple[int, int]], first: int
    ) -> list[IndexedRecord]:
        account_id = self._request.account_id
        uid_set = self._request.messages.uid_set
        number = validate.parse_mailbox_id(uid_set.mailbox_id)
        mailbox = queries.get_mailbox(self._view, account_id, number)
        self._converter.add_mailbox(mailbox)
        self.response.highest_modseq = mailbox.highest_modseq
        page_size = _get_page_size(self._request)
        matches: list[IndexedRecord] = []
        while True:
            remaining = ((max(low, first), high) for low, high in ranges if high >= first)
            count = min(page_size - len(matches), _CHUNK_UIDS)
            found, self.next_position = queries.get_messages_by_uid(
                self._view, account_id, number, uid_set.uid_validity, remaining, count
            )
            matches += found
            if not self.next_position or len(matches) == page_size:
                return matches
            first = self.next_position
            await self._yield_to_others()

    async def _add_bodies(self, matches: Iterable[IndexedRecord]) -> list[IndexedMessage]:
        """Add the bodies of as many messages as one page may hold, and return those messages."""
        rows: list[IndexedMessage] = []
        located: dict[int, queries.BodyRow] = {}
        left_bytes = min(self._request.body_page_bytes, limits.BODY_PAGE_MAX_BYTES)
        header_max_bytes = HEADER_MAX_BYTES if self._converter.message_view == convert.HEADER else 0
        for index, record in matches:
            message = None
            if record is not None:
                message = self._converter.to_proto(record)
                size_bytes = record.size_bytes
                left_bytes -= message.ByteSize() + min(size_bytes, header_max_bytes)
                left_bytes -= size_bytes if fits_in_page(size_bytes) else 0
                if located and (left_bytes < 0 or len(located) == limits.BODY_PAGE_MESSAGES_MAX):
                    self.next_position = index
                    break
                located[index] = queries.locate_body(
                    self._view, record, self._snapshot.account.creation_index
                )
            rows.append((index, message))
            if not len(rows) % _CHUNK_MESSAGES:
                await self._yield_to_others()
        bodies = PageBodyReader(self._snapshot.replica, self._request, self._call)
        await bodies.add_to(self.response, list(located.values()))
        if len(self.response.bodies) == len(located):
            return rows
        self.next_position = list(located)[len(self.response.bodies)]
        return [each for each in rows if each[0] < self.next_position]

    async def _add_headers(self, rows: list[IndexedMessage]) -> list[IndexedMessage]:
        """Add the header to as many messages as one page may read, and return those messages."""
        headers = HeaderReader(self._snapshot.replica, self._request.account_id, self._call)
        for count, (index, message) in enumerate(rows):
            if headers.is_exhausted:
                self.next_position = index
                return rows[:count]
            if message is not None:
                await headers.add_to(message)
        return rows

    async def _add_messages(self, rows: Iterable[IndexedMessage]) -> None:
        """Add as many messages to the response as fit."""
        request = self._request
        budget = ResponseBudget()
        messages = self.response.messages
        if request.body_page_bytes:
            budget.take(limits.BODY_PAGE_MAX_BYTES)
        # The size of a page with bodies already includes everything except the summaries.
        is_measured = request.body_page_bytes and not request.include_imap_summaries
        for count, (index, message) in enumerate(rows, 1):
            if message is None:
                self.response.not_found_ids.append(request.messages.ids.ids[index])
            elif is_measured or budget.take(message.ByteSize()) or not messages:
                messages.append(message)
            else:
                self.next_position = index
                break
            if not count % _CHUNK_MESSAGES:
                await self._yield_to_others()
        del self.response.bodies[len(messages) :]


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
                page = await self._scheduler.run(work, view, call, first_slices=PAGE_SLICES)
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
            converter = convert.MessageConverter(
                view, request.account_id, snapshot.account.creation_index, message_view
            )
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
                await call.step.checkpoint()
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
