"""The SearchMessages RPC.

The work of each page is bounded (see mailstore/queries/search.py) and runs in short time slices
(see services/time_slicing.py). If a match depends on the text of a message that the search index
lacks, the message is read afterwards, in a batch, up to limits on messages, bytes and time. The
next page continues after the last message examined.

A page in an order that the store does not have, or one that meets too long a thread, is taken from
the query index. The page tokens are the same either way.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, MutableSequence, Sequence
from contextlib import closing
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore import uid_sets
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import filters, queries, search, search_scans, thread_ids
from mailraft.node.mailstore.queries.text_conditions import (
    TextFilter,
    TextIndex,
    TextVerdicts,
)
from mailraft.node.mailstore.queries.threads import ThreadReader
from mailraft.node.query_index import table_filter
from mailraft.node.query_index.cache import QueryCache
from mailraft.node.query_index.result_list import ListDefinition, ResultList
from mailraft.node.query_index.steps import Steps
from mailraft.node.replica.shard import Replica
from mailraft.node.search_index.manager import SearchIndex
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import HandlerCall, ResponseBudget
from mailraft.node.services.reading import snippets
from mailraft.node.services.reading.query_runner import ListIncompleteError, QueryRunner, QueryTurn
from mailraft.node.services.reading.search_box import SearchExpander
from mailraft.node.services.reading.text_matcher import TextMatcher
from mailraft.node.services.time_slicing import PAGE_SLICES, PinnableView, ReadScheduler
from mailraft.v1 import message_pb2
from mailraft.v1 import search_pb2 as pb
from mailraft.wire import errors, feature_levels, tokens

# The maximum number and total size of the messages whose text one page reads.
TEXTS_MAX = 100
TEXTS_MAX_BYTES = 4 * 1024 * 1024
# This much of a call's deadline is reserved for sending the response.
REPLY_RESERVE_S = 0.5
# A sorted page is empty until its list is complete, so it reserves at most this share of its time.
REPLY_RESERVE_SHARE = 0.25
# A `uids_only` search continues for at most this long and over at most this many messages.
UIDS_S, UIDS_MAX = 0.5, 100_000
# The maximum number of UID ranges that are scanned separately, because a search cannot yield
# between empty ranges.
RANGES_MAX = 500
# Each page of a scan reads its threads again, so the query index is faster for a longer thread.
THREAD_MEMBERS_MAX = 200

_MessageToProto = Callable[[record_pb2.MessageRecord], message_pb2.Message]
_NEWEST_FIRST: search.SortKey = (search.SortProperty.RECEIVED, True)


class _FilledPage(NamedTuple):
    response: pb.SearchMessagesResponse
    results: search.SearchPage
    next_position: bytes


class SearchHandler:
    def __init__(
        self,
        scheduler: ReadScheduler,
        index: SearchIndex | None = None,
        runner: QueryRunner | None = None,
    ) -> None:
        self._scheduler, self._index = scheduler, index
        self._runner = runner or QueryRunner(scheduler, QueryCache(), index)

    async def SearchMessages(
        self, request: pb.SearchMessagesRequest, call: HandlerCall
    ) -> pb.SearchMessagesResponse:
        if request.uids_only:
            return await self._search_uids(request, call)
        return await self._search_page(request, call)

    async def _search_uids(
        self, request: pb.SearchMessagesRequest, call: HandlerCall
    ) -> pb.SearchMessagesResponse:
        """Run a `uids_only` search, combining several pages into one response.

        Other calls can run between the pages.
        """
        if not request.mailbox_id or parse_sort(request.sort) != [(search.SortProperty.UID, False)]:
            raise validate.bad_field_error(
                "uids_only", "requires mailbox_id and a sort by ascending UID"
            )
        if request.include_snippets:
            raise validate.bad_field_error("include_snippets", "cannot be combined with uids_only")
        page_request, start_s = copy(request), call.node.now_s()
        until_s = start_s + min(UIDS_S, (call.deadline_s - start_s) / 4)
        ranges: list[int] = []
        examined = 0
        while True:
            page = await self._search_page(page_request, call)
            ranges += page.uid_ranges
            examined += page.examined_messages
            page_request.page_token = page.next_page_token
            if not page_request.page_token or examined >= UIDS_MAX or call.node.now_s() >= until_s:
                page.uid_ranges[:], page.examined_messages = ranges, examined
                return page
            await self._scheduler.wait_for_slice(call, is_first=False)

    async def _search_page(
        self, request: pb.SearchMessagesRequest, call: HandlerCall
    ) -> pb.SearchMessagesResponse:
        validate.check_account_id(request.account_id)
        validate.resolve_view(request.view)
        sort = parse_sort(request.sort)
        if any(each in search.KEYWORD_SORTS for each, _ in sort):
            # A message whose keywords change between two pages would be repeated or skipped.
            raise errors.FilterUnsupportedError("only QueryMessages can sort by a keyword")
        message_filter = request.filter if request.HasField("filter") else None
        token_scope = _make_token_scope(request)
        position = (
            tokens.decode_page_token(request.page_token, token_scope) if request.page_token else b""
        )
        await self._scheduler.wait_for_slice(call)
        snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
        if message_filter is not None:
            request = SearchExpander(request.account_id, snapshot, call).expand(request)
            message_filter = request.filter
        with closing(PinnableView(snapshot.replica.view)) as view:
            mailbox = validate.parse_mailbox_id(request.mailbox_id) if request.mailbox_id else 0
            if mailbox:
                queries.get_mailbox(view, request.account_id, mailbox)
            threads = ThreadReader(view, request.account_id, self._scheduler.is_slice_expired)
            verdicts = TextVerdicts()
            test = compile_filter(
                view, request.account_id, mailbox, message_filter, threads, verdicts=verdicts
            )
            page_size = validate.resolve_page_size(request.page_size)
            query = search.SearchQuery(
                account_id=request.account_id,
                mailbox=mailbox or find_required_mailbox(view, request.account_id, message_filter),
                test=test,
                sort=sort,
                count=page_size,
                threads=threads,
                texts=TEXTS_MAX,
                collapse=request.collapse_threads,
                by_number=call.node.cluster.feature_level >= feature_levels.SEARCH_CURSORS,
                uids=_find_required_uids(request),
                uids_only=request.uids_only,
            )
            search.check_sort(sort, query.mailbox)
            positions = search.get_position_format(query, position)
            if positions is not None and not table_filter.needs_records(request.filter):
                threads.members_max = THREAD_MEMBERS_MAX
            page = None
            if search.is_scanned(sort):
                index = await self._open_index(request, snapshot.replica, view, verdicts, call)
                query = replace(query, index=index)
                try:
                    page = await self._scan(request, snapshot, view, query, position, call)
                except filters.ScanLimitError:
                    if positions is None:
                        raise
        if page is None:
            assert positions is not None
            serialized = request.filter.SerializeToString(deterministic=True)
            definition = ListDefinition(
                query.mailbox, mailbox, serialized, tuple(sort), query.collapse
            )
            read = partial(_read_list_page, request, positions, position)
            remaining_s = call.deadline_s - call.node.now_s()
            until_s = call.deadline_s - min(REPLY_RESERVE_S, REPLY_RESERVE_SHARE * remaining_s)
            try:
                page = await self._runner.read_list(
                    request.account_id, snapshot, definition, read, call, until_s
                )
            except ListIncompleteError:
                # Callers continue after an empty page, but not after a missed deadline.
                token = tokens.encode_page_token(token_scope, position)
                return pb.SearchMessagesResponse(
                    state=snapshot.state, served=snapshot.served, next_page_token=token
                )
        return await _finish_page(request, page, token_scope, snapshot.replica, call)

    async def _scan(
        self,
        request: pb.SearchMessagesRequest,
        snapshot: read_levels.AccountReadView,
        view: PinnableView,
        query: search.SearchQuery,
        position: bytes,
        call: HandlerCall,
    ) -> _FilledPage:
        """Compute a page from the records of the store, or raise ScanLimitError."""
        first_slices = PAGE_SLICES if query.index is None else 1
        try:
            work = search.search(view, query, position)
            results = await self._scheduler.run(work, view, call, first_slices=first_slices)
        except ValueError:
            raise errors.BadPageTokenError from None
        results.examined += query.threads.messages_read
        if results.undecided or results.earlier_candidates:
            # Messages that are converted after the next await must be from the same state.
            view.pin()
            texts = _PageTextMatcher(
                snapshot.replica, query.account_id, request.filter, query.test, query.index, call
            )
            results = await _resolve_text_matches(texts, results, query.count, call)
        return _fill_page(request, snapshot, view, results)

    async def _open_index(
        self,
        request: pb.SearchMessagesRequest,
        replica: Replica,
        view: PinnableView,
        verdicts: TextVerdicts,
        call: HandlerCall,
    ) -> TextIndex | None:
        """Return the account's search index if it can decide any condition, and pin the view."""
        if self._index is None or not self._index.enabled or not request.HasField("filter"):
            return None
        uid_set = _find_required_uid_set(request) if request.uids_only else None
        is_scanned = uid_set is not None and len(uid_set.uid_set.ranges) <= 2 * RANGES_MAX
        text_filter = TextFilter(request.filter, verdicts, uid_set if is_scanned else None)
        if not text_filter.conditions:
            return None
        view.pin()
        within_s = (call.deadline_s - call.node.now_s()) / 4
        expects_scan = _find_required_uid_set(request) is None
        return await self._index.open_lookup(
            replica, view, request.account_id, text_filter, within_s, expects_scan=expects_scan
        )


def _make_token_scope(request: pb.SearchMessagesRequest) -> tuple[str, ...]:
    return (
        "SearchMessages",
        request.account_id,
        request.mailbox_id,
        b"".join(each.SerializeToString(deterministic=True) for each in request.sort).hex(),
        request.filter.SerializeToString(deterministic=True).hex(),
        *(("collapsed",) if request.collapse_threads else ()),
    )


async def _finish_page(
    request: pb.SearchMessagesRequest,
    page: _FilledPage,
    token_scope: Sequence[str],
    replica: Replica,
    call: HandlerCall,
) -> pb.SearchMessagesResponse:
    """Return the response for a page, with its snippets and the token of the next page."""
    response, results, next_position = page
    if request.include_snippets:
        records = results.messages
        count = await snippets.add_snippets(request, response, records, replica, call)
        if count < len(records):
            next_position = results.positions[count - 1]
    if next_position:
        response.next_page_token = tokens.encode_page_token(token_scope, next_position)
    return response


def _read_list_page(
    request: pb.SearchMessagesRequest,
    positions: search.PositionFormat,
    position: bytes,
    turn: QueryTurn,
    results: ResultList,
) -> Steps[_FilledPage]:
    """Return the page of a list in the query index that follows the position of a search."""

    def read_record(row: int) -> record_pb2.MessageRecord:
        return turn.read_records([int(results.table["number"][row])])[0]

    def read_key(row: int) -> Any:
        return positions.parse(positions.make(read_record(row)))

    start = bisect_right(results.order, positions.parse(position), key=read_key) if position else 0
    end, page = start + validate.resolve_page_size(request.page_size), search.SearchPage()
    for row in results.order[start:end].tolist():
        record = read_record(row)
        page.add(record, positions.make(record), [], is_decided=True)
        page.examined += 1
        if turn.should_pause():
            yield None
    if end < len(results.order):
        page.next_position = page.positions[-1]
    return _fill_page(request, turn.snapshot, turn.view, page)


def _fill_page(
    request: pb.SearchMessagesRequest,
    snapshot: read_levels.AccountReadView,
    view: View,
    results: search.SearchPage,
) -> _FilledPage:
    response = pb.SearchMessagesResponse(
        state=snapshot.state, served=snapshot.served, examined_messages=results.examined
    )
    if request.uids_only:
        return _FilledPage(response, results, _add_uids(results, response.uid_ranges))
    message_view = validate.resolve_view(request.view)
    creation_index = snapshot.account.creation_index
    to_proto = convert.MessageConverter(
        view, request.account_id, creation_index, message_view
    ).to_proto
    return _FilledPage(response, results, _add_messages(results, to_proto, response.messages))


async def _resolve_text_matches(
    texts: _PageTextMatcher, results: search.SearchPage, page_size: int, call: HandlerCall
) -> search.SearchPage:
    """Complete a page of search results by reading the messages whose match depends on text.

    The page ends early if the read budget or the deadline is reached. Raises BLOB_CORRUPT, or
    ScanLimitError if collapsing a single thread would require reading too much.
    """
    messages: list[record_pb2.MessageRecord] = []
    positions: list[bytes] = []
    last = b""
    until_s = call.deadline_s - REPLY_RESERVE_S

    def end_page() -> search.SearchPage:
        return replace(results, messages=messages, positions=positions, next_position=last)

    batch_end = 0
    for offset, record in enumerate(results.messages):
        position = results.positions[offset]
        earlier_candidates = results.earlier_candidates.get(record.message)
        # The next page would have to read the rest of a batch again.
        is_finished = offset < batch_end and not earlier_candidates
        late = not is_finished and (texts.is_exhausted or call.node.now_s() > until_s)
        if last and (late or len(messages) == page_size):
            return end_page()
        is_undecided = record.message in results.undecided
        if is_undecided and offset >= batch_end:
            batch = _choose_batch(results, offset, page_size - len(messages))
            batch_end = offset + await texts.decide_batch(batch, until_s - call.node.now_s())
        matches = not is_undecided or await texts.matches(record)
        if matches and earlier_candidates:
            if not last:
                # Otherwise a large message would leave no budget for the earlier messages of its
                # thread.
                texts.reset_budget()
            hidden = await texts.any_matches(earlier_candidates)
            if hidden is None and last:
                return end_page()
            if hidden is None:
                raise filters.ScanLimitError("collapsing a thread with so much text")
            matches = not hidden
        if matches:
            messages.append(record)
            positions.append(position)
        last = position
    return replace(results, messages=messages, positions=positions)


def _choose_batch(
    results: search.SearchPage, offset: int, free_rows: int
) -> list[record_pb2.MessageRecord]:
    """Return the messages from `offset` on that a page examines even if all of them match."""
    batch = []
    for record in results.messages[offset : offset + free_rows]:
        batch.append(record)
        if record.message in results.earlier_candidates:
            break  # The earlier messages of its thread may need the rest of the read budget.
    return batch


def compile_filter(
    view: View,
    account_id: str,
    mailbox: int,
    message_filter: pb.MessageFilter | None,
    threads: ThreadReader,
    *,
    record_only: bool = False,
    verdicts: TextVerdicts | None = None,
) -> filters.MessagePredicate:
    """Compile a search filter into a predicate. If there is no filter, every message matches."""
    if message_filter is None:
        return lambda _: True

    def check(number: int, uid_validity: int) -> None:
        queries.check_uid_validity(queries.get_mailbox(view, account_id, number), uid_validity)

    compiler = filters.FilterCompiler(
        mailbox,
        check,
        threads.get_keywords,
        record_only=record_only,
        verdicts=verdicts,
        resolve_thread=partial(thread_ids.resolve, view, account_key_prefix(account_id)),
    )
    return compiler.compile(message_filter)


def parse_sort(sort_keys: Sequence[pb.SortKey]) -> list[search.SortKey]:
    if len(sort_keys) > search.SORT_KEYS_MAX:
        raise validate.bad_field_error(
            "sort", f"must contain at most {search.SORT_KEYS_MAX} sort keys"
        )
    parsed: list[search.SortKey] = []
    for each in sort_keys:
        sort_property = each.property or pb.SORT_PROPERTY_RECEIVED_TIME
        if sort_property not in pb.SortProperty.values():
            raise validate.bad_field_error("sort", f"{sort_property} is not a valid sort property")
        parsed.append((search.SortProperty(sort_property), each.descending))
    return parsed or [_NEWEST_FIRST]


def find_required_mailbox(
    view: View, account_id: str, message_filter: pb.MessageFilter | None
) -> int:
    """Return the mailbox to which a top-level condition restricts the search, or 0 if none does."""
    if message_filter is None:
        return 0
    kind = message_filter.WhichOneof("condition")
    for each in message_filter.all_of.filters if kind == "all_of" else (message_filter,):
        if each.WhichOneof("condition") == "in_mailbox_id":
            number = validate.parse_mailbox_id(each.in_mailbox_id)
            queries.get_mailbox(view, account_id, number)
            return number
    return 0


def _find_required_uid_set(request: pb.SearchMessagesRequest) -> pb.MessageFilter | None:
    """Return the top-level condition that restricts the search to some UIDs, if there is one."""
    for each in (request.filter, *request.filter.all_of.filters):
        if each.uid_set.ranges and each.uid_set.mailbox_id == request.mailbox_id:
            return each
    return None


def _find_required_uids(request: pb.SearchMessagesRequest) -> list[tuple[int, int]]:
    """Return the UID ranges to which a top-level condition restricts the search, if any."""
    condition = _find_required_uid_set(request)
    if condition is None:
        return []
    numbers = condition.uid_set.ranges
    if len(numbers) > 2 * RANGES_MAX:
        return [(numbers[0], numbers[-1])]
    return list(zip(numbers[::2], numbers[1::2], strict=True))


def _add_uids(results: search.SearchPage, into: MutableSequence[int]) -> bytes:
    """Add the UIDs of a page of results to a range list, and return the next page's position."""
    uids = [search_scans.parse_mailbox_cursor(each)[0] for each in results.positions]
    if results.next_position:
        last, _ = search_scans.parse_mailbox_cursor(results.next_position)
        uids += [each for each in results.uids if each <= last]
    else:
        uids += results.uids
    into.extend(uid_sets.to_range_list(sorted(uids)))
    return results.next_position


def _add_messages(
    results: search.SearchPage,
    to_proto: _MessageToProto,
    into: MutableSequence[message_pb2.Message],
) -> bytes:
    """Add the messages of a page to a response, up to the response size limit.

    Returns the position at which the next page starts, or empty bytes after the last page.
    """
    budget, last = ResponseBudget(), b""
    for record, position in zip(results.messages, results.positions, strict=True):
        message = to_proto(record)
        if not budget.take(message.ByteSize()):
            return last
        into.append(message)
        last = position
    return results.next_position


class _PageTextMatcher(TextMatcher):
    """Reads message text within the budget of one search page."""

    def reset_budget(self) -> None:
        self.texts_read = self.bytes_read = 0

    @property
    def is_exhausted(self) -> bool:
        return self.texts_read >= TEXTS_MAX or self.bytes_read >= TEXTS_MAX_BYTES

    async def any_matches(self, records: Iterable[record_pb2.MessageRecord]) -> bool | None:
        """Return whether any of the messages matches, or None if the read budget runs out first."""
        for record in records:
            if self.is_exhausted and record.message not in self.results:
                return None
            if await self.matches(record):
                return True
        return False


assert {each.value for each in search.SortProperty} == {
    value for value in pb.SortProperty.values() if value
}
