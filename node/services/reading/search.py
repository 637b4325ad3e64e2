"""The SearchMessages RPC.

The work of each page is bounded (see mailstore/queries/search.py) and runs in short time slices
(see services/time_slicing.py). If a match depends on the text of a message, the message is read
afterwards, one at a time, up to limits on messages, bytes and time. The next page continues after
the last message examined.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, MutableSequence, Sequence
from contextlib import closing
from copy import copy

from mailraft.internal.v1 import record_pb2
from mailraft.mime import message_text
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore import uid_sets
from mailraft.node.mailstore.errors import Refused
from mailraft.node.mailstore.queries import filters, queries, search, search_walks
from mailraft.node.mailstore.queries.threads import Threads
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import Call, ReplyRoom
from mailraft.node.services.reading import blob_source, headers
from mailraft.node.services.steps import SteadyView, Steps
from mailraft.v1 import message_pb2
from mailraft.v1 import search_pb2 as pb
from mailraft.wire import errors, feature_levels, tokens

# The maximum number and total size of the messages whose text one page reads.
TEXTS_MAX = 100
TEXTS_MAX_BYTES = 4 * 1024 * 1024
# This much of a call's deadline is reserved for sending the response.
REPLY_S = 0.5
# Searching a header of up to this size is faster than dispatching it to a worker thread.
HEADER_INLINE_MAX_BYTES = 4 * 1024
# A `uids_only` search continues for at most this long and over at most this many messages.
UIDS_S, UIDS_MAX = 0.5, 100_000
# The maximum number of UID ranges that are scanned separately, because a search cannot yield
# between empty ranges.
RANGES_MAX = 500

_Show = Callable[[record_pb2.MessageRecord], message_pb2.Message]
_NEWEST_FIRST: search.SortKey = (search.Property.RECEIVED, True)


class Searches:
    def __init__(self, steps: Steps) -> None:
        self._steps = steps

    async def SearchMessages(
        self, request: pb.SearchMessagesRequest, call: Call
    ) -> pb.SearchMessagesResponse:
        if request.uids_only:
            return await self._uids(request, call)
        return await self._page(request, call)

    async def _uids(
        self, request: pb.SearchMessagesRequest, call: Call
    ) -> pb.SearchMessagesResponse:
        """Run a `uids_only` search, combining several pages into one response.

        Other calls can run between the pages.
        """
        if not request.mailbox_id or _sort(request.sort) != [(search.Property.UID, False)]:
            raise validate.bad("uids_only", "requires mailbox_id and a sort by ascending UID")
        asked, began_s = copy(request), call.node.now_s()
        until_s = began_s + min(UIDS_S, (call.deadline_s - began_s) / 4)
        ranges: list[int] = []
        examined = 0
        while True:
            page = await self._page(asked, call)
            ranges += page.uid_ranges
            examined += page.examined_messages
            asked.page_token = page.next_page_token
            if not asked.page_token or examined >= UIDS_MAX or call.node.now_s() >= until_s:
                page.uid_ranges[:], page.examined_messages = ranges, examined
                return page
            await asyncio.sleep(0)

    async def _page(
        self, request: pb.SearchMessagesRequest, call: Call
    ) -> pb.SearchMessagesResponse:
        validate.account_id(request.account_id)
        shown = validate.view(request.view)
        sort = _sort(request.sort)
        asked = request.filter if request.HasField("filter") else None
        bound = (
            "SearchMessages",
            request.account_id,
            request.mailbox_id,
            b"".join(each.SerializeToString(deterministic=True) for each in request.sort).hex(),
            asked.SerializeToString(deterministic=True).hex() if asked is not None else "",
            *(("collapsed",) if request.collapse_threads else ()),
        )
        position = tokens.open_page_token(request.page_token, bound) if request.page_token else b""
        await self._steps.turn(call)
        at = await read_levels.read(request.account_id, request.read_options, call)
        with closing(SteadyView(at.replica.view)) as view:
            mailbox = validate.mailbox_id(request.mailbox_id) if request.mailbox_id else 0
            if mailbox:
                queries.mailbox(view, request.account_id, mailbox)
            threads = Threads(view, request.account_id, self._steps.over)
            test = compiled(view, request.account_id, mailbox, asked, threads)
            page_size = validate.page_size(request.page_size)
            query = search.Query(
                account_id=request.account_id,
                mailbox=mailbox or _mailbox_of(view, request.account_id, asked),
                test=test,
                sort=sort,
                count=page_size,
                threads=threads,
                texts=TEXTS_MAX,
                collapse=request.collapse_threads,
                by_number=call.node.cluster.feature_level >= feature_levels.SEARCH_PLACES,
                uids=_uids_of(request),
            )
            try:
                work = search.search(view, query, position)
                found = await self._steps.run(work, view, call)
            except ValueError:
                raise errors.BadPageTokenError from None
            response = pb.SearchMessagesResponse(
                state=at.state, served=at.served, examined_messages=found.examined + threads.read
            )
            show = convert.Messages(view, request.account_id, shown).show
            if found.unsure or found.rivals:
                # Messages that are converted after the next await must be from the same state.
                view.pin()
                found = await _by_text(_Texts(at, query, asked, call), found, page_size, call)
            if request.uids_only:
                following = _show_uids(found, response.uid_ranges)
            else:
                following = _show(found, show, response.messages)
        if following:
            response.next_page_token = tokens.page_token(bound, following)
        return response


async def _by_text(texts: _Texts, found: search.Found, page_size: int, call: Call) -> search.Found:
    """Complete a page of search results by reading the messages whose match depends on text.

    The page ends early if the read budget or the deadline is reached. Raises BLOB_CORRUPT, or
    FILTER_UNSUPPORTED if collapsing a single thread would require reading too much.
    """
    messages: list[record_pb2.MessageRecord] = []
    positions: list[bytes] = []
    last = b""
    until_s = call.deadline_s - REPLY_S

    def until_last() -> search.Found:
        return search.Found(messages, positions, found.examined, last)

    for record, position in zip(found.messages, found.positions, strict=True):
        late = texts.spent or call.node.now_s() > until_s
        if last and (late or len(messages) == page_size):
            return until_last()
        matches = record.message not in found.unsure or await texts.matches(record)
        if matches and (rivals := found.rivals.get(record.message)):
            if not last:
                # Otherwise a large message would leave no budget for the earlier messages of its
                # thread.
                texts.renew()
            hidden = await texts.any_matches(rivals)
            if hidden is None and last:
                return until_last()
            if hidden is None:
                raise errors.FilterUnsupportedError(
                    "collapse_threads: the earlier messages of a thread are too large to search"
                )
            matches = not hidden
        if matches:
            messages.append(record)
            positions.append(position)
        last = position
    return search.Found(messages, positions, found.examined, found.following)


def compiled(
    view: View,
    account_id: str,
    mailbox: int,
    asked: pb.MessageFilter | None,
    threads: Threads,
    *,
    own_record: bool = False,
) -> filters.Test:
    """Compile a search filter into a predicate. If there is no filter, every message matches."""
    if asked is None:
        return lambda _: True

    def check(number: int, uid_validity: int) -> None:
        queries.check_uid_validity(queries.mailbox(view, account_id, number), uid_validity)

    compiler = filters.Compiler(mailbox, check, threads.keywords_of, own_record=own_record)
    return compiler.compile(asked)


def _sort(asked: Sequence[pb.SortKey]) -> list[search.SortKey]:
    if len(asked) > search.SORT_KEYS_MAX:
        raise validate.bad("sort", f"must contain at most {search.SORT_KEYS_MAX} sort keys")
    found: list[search.SortKey] = []
    for each in asked:
        wanted = each.property or pb.SORT_PROPERTY_RECEIVED_TIME
        if wanted not in pb.SortProperty.values():
            raise validate.bad("sort", f"{wanted} is not a valid sort property")
        found.append((search.Property(wanted), each.descending))
    return found or [_NEWEST_FIRST]


def _mailbox_of(view: View, account_id: str, asked: pb.MessageFilter | None) -> int:
    """Return the mailbox to which a top-level condition restricts the search, or 0 if none does."""
    if asked is None:
        return 0
    kind = asked.WhichOneof("condition")
    for each in asked.all_of.filters if kind == "all_of" else (asked,):
        if each.WhichOneof("condition") == "in_mailbox_id":
            number = validate.mailbox_id(each.in_mailbox_id)
            queries.mailbox(view, account_id, number)
            return number
    return 0


def _uids_of(request: pb.SearchMessagesRequest) -> list[tuple[int, int]]:
    """Return the UID ranges to which a top-level condition restricts the search, if any."""
    for each in (request.filter, *request.filter.all_of.filters):
        numbers = each.uid_set.ranges
        if numbers and each.uid_set.mailbox_id == request.mailbox_id:
            if len(numbers) > 2 * RANGES_MAX:
                return [(numbers[0], numbers[-1])]
            return list(zip(numbers[::2], numbers[1::2], strict=True))
    return []


def _looks_into_bodies(asked: pb.MessageFilter) -> bool:
    below = (*asked.all_of.filters, *asked.any_of.filters, *asked.none_of.filters)
    return asked.HasField("text") or any(map(_looks_into_bodies, below))


def _show_uids(found: search.Found, into: MutableSequence[int]) -> bytes:
    """Add the UIDs of a page of results to a range list, and return the next page's position."""
    uids = [search_walks.uid_and_time(each)[0] for each in found.positions]
    into.extend(uid_sets.to_range_list(uids))
    return found.following


def _show(
    found: search.Found,
    show: _Show,
    into: MutableSequence[message_pb2.Message],
) -> bytes:
    """Add the messages of a page to a response, up to the response size limit.

    Returns the position at which the next page starts, or empty bytes after the last page.
    """
    room, last = ReplyRoom(), b""
    for record, position in zip(found.messages, found.positions, strict=True):
        message = show(record)
        if not room.take(message.ByteSize()):
            return last
        into.append(message)
        last = position
    return found.following


class _Texts:
    """Reads message text for one search page, within a budget, to decide whether messages match."""

    def __init__(
        self,
        at: read_levels.Reading,
        query: search.Query,
        asked: pb.MessageFilter | None,
        call: Call,
    ) -> None:
        self._in_body = asked is not None and _looks_into_bodies(asked)
        self._call, self._replica, self._query = call, at.replica, query
        self._matches: dict[int, bool] = {}  # Cached results by message number.
        self.renew()

    def renew(self) -> None:
        """Reset the budget of messages and bytes that may be read."""
        self._left, self._left_bytes = TEXTS_MAX, TEXTS_MAX_BYTES

    @property
    def spent(self) -> bool:
        return self._left <= 0 or self._left_bytes <= 0

    async def matches(self, record: record_pb2.MessageRecord) -> bool:
        """Return whether a message matches, reading its text at most once. Raises BLOB_CORRUPT."""
        number = record.message
        if number not in self._matches:
            self._matches[number] = await self._tested(record)
        return self._matches[number]

    async def any_matches(self, records: Iterable[record_pb2.MessageRecord]) -> bool | None:
        """Return whether any of the messages matches, or None if the read budget runs out first."""
        for record in records:
            if self.spent and record.message not in self._matches:
                return None
            if await self.matches(record):
                return True
        return False

    async def _tested(self, record: record_pb2.MessageRecord) -> bool:
        test = self._query.test
        if (known := test(filters.Candidate(record))) is not None:
            return known
        try:
            row = queries.body_of_message(
                self._replica.view, self._query.account_id, record.message
            )
        except Refused:
            return False  # The message was expunged after the index scan.
        self._left -= 1
        self._left_bytes -= min(row.size_bytes, message_text.MESSAGE_MAX_BYTES)
        raw = await self._beginning(row)
        if not self._in_body:
            raw = headers.block_of(raw) or raw

        # This can be slow, because hundreds of conditions may each scan the entire text.
        def read() -> bool:
            return test(filters.Candidate(record, message_text.text_of(raw))) is not False

        if self._in_body or len(raw) > HEADER_INLINE_MAX_BYTES:
            return await asyncio.to_thread(read)
        await self._call.step.give_way()
        return read()

    async def _beginning(self, row: queries.BodyRow) -> bytes:
        """Return the first bytes of a message, up to the size limit of text search."""
        end = message_text.MESSAGE_MAX_BYTES
        return b"".join(
            [each async for each in blob_source.read(self._replica, row, 0, end, self._call)]
        )


assert {each.value for each in search.Property} == {
    value for value in pb.SortProperty.values() if value
}
