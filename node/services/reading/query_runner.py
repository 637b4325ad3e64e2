"""Brings the query index of an account up to date for a call, and then lets the call read it.

The work is divided into turns, each of which locks the account and reads one state of it. Progress
is kept between turns, so a long build neither blocks the account's other lists nor starts over.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.accounts.account_change import (
    account_key_prefix,
    account_not_found_error,
)
from mailraft.node.mailstore.queries import filters, queries
from mailraft.node.mailstore.queries.deleted_mailboxes import decode_visible_messages
from mailraft.node.mailstore.queries.text_conditions import TextFilter, TextVerdicts
from mailraft.node.mailstore.splits import ownership
from mailraft.node.query_index import table_filter, threads
from mailraft.node.query_index.account_index import AccountIndex, read_stored_records
from mailraft.node.query_index.arrays import Rows
from mailraft.node.query_index.cache import QueryCache
from mailraft.node.query_index.result_list import ListDefinition, ResultList
from mailraft.node.query_index.steps import Steps, wait_for
from mailraft.node.search_index.history import PinnedAccount
from mailraft.node.search_index.manager import SearchIndex
from mailraft.node.services import convert
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.read_levels import AccountReadView
from mailraft.node.services.reading.text_matcher import TextMatcher
from mailraft.node.services.rights.read_rules import MESSAGE_CONDITIONS
from mailraft.node.services.time_slicing import PinnableView, ReadScheduler
from mailraft.v1.search_pb2 import MessageFilter
from mailraft.wire import errors, feature_levels
from mailraft.wire.deadlines import RESUME_AT_KEY

# A turn decides at most this many rows from their records, and ends after this time.
TURN_ROWS, TURN_S = 16_384, 0.2
_CHUNK_ROWS = 128


class ListIncompleteError(Exception):
    """A list is still being built. The next call continues the work."""


@dataclass(frozen=True, slots=True)
class QueryTurn:
    """An account at one state, with its locked index. It stays valid while a generator pauses."""

    account_id: str
    snapshot: AccountReadView
    view: PinnableView
    account: PinnedAccount
    index: AccountIndex
    should_pause: Callable[[], bool]

    def read_records(self, numbers: Sequence[int]) -> list[record_pb2.MessageRecord]:
        """Return the records of messages that are in the index, given in ascending order."""
        prefix, cleared = queries.get_read_scope(self.view, self.account_id, self.account.record)
        stored = read_stored_records(self.view, prefix, numbers)
        records = decode_visible_messages(stored, cleared)
        assert len(records) == len(numbers), "the query index lists a missing message"
        self.index.restrict(records)
        return records


class QueryRunner:
    """Runs the calls of a node that need the query index."""

    def __init__(
        self, scheduler: ReadScheduler, cache: QueryCache, search_index: SearchIndex | None
    ) -> None:
        self._scheduler, self.cache, self._search_index = scheduler, cache, search_index

    async def read_list[Result](
        self,
        account_id: str,
        snapshot: AccountReadView,
        definition: ListDefinition,
        read: Callable[[QueryTurn, ResultList], Steps[Result]],
        call: HandlerCall,
        until_s: float = math.inf,
    ) -> Result:
        """Call `read` with a list that is at least as recent as `snapshot`.

        Raises ListIncompleteError if records remain to be read at the time `until_s`.
        """

        def refresh_and_read(turn: QueryTurn) -> Steps[Result | None]:
            results = yield from turn.index.open_list(turn.account, definition)
            if not results.is_current:
                undecided = yield from turn.index.compute(results.refresh, 1 + results.conditions)
                if len(undecided):
                    yield from self._decide(turn, results, undecided[:TURN_ROWS], call)
                    yield from turn.index.compute(results.refresh)
            return (yield from read(turn, results)) if results.is_current else None

        return await self.read_table(
            account_id,
            snapshot,
            refresh_and_read,
            call,
            definition,
            is_self_contained=snapshot.delegate is not None and _is_self_contained(definition),
            hides_deleted=definition.hides_deleted,
            until_s=until_s,
        )

    async def read_table[Result](
        self,
        account_id: str,
        snapshot: AccountReadView,
        read: Callable[[QueryTurn], Steps[Result | None]],
        call: HandlerCall,
        definition: ListDefinition | None = None,
        *,
        is_self_contained: bool = False,
        hides_deleted: bool = False,
        until_s: float = math.inf,
    ) -> Result:
        """Call `read` in each turn in which the table is up to date, until it returns a result.

        With `is_self_contained`, the result must depend only on mailboxes that the caller may read.
        """

        def update_and_read(turn: QueryTurn) -> Steps[Result | None]:
            is_current = yield from self.cache.update(turn.index, turn.account, turn.should_pause)
            return (yield from read(turn)) if is_current else None

        if hides_deleted:
            feature_levels.require(feature_levels.JMAP, call.node.cluster.feature_level)
        prefix, messages = account_key_prefix(account_id), snapshot.account.used_messages
        mailboxes = _list_readable(snapshot)
        if is_self_contained:
            mailboxes = None  # The account's own index is faster to load, because it has a file.
        has_progressed = False
        try:
            with self.cache.use(
                prefix, messages, definition, mailboxes, hides_deleted=hides_deleted
            ) as index:
                async with asyncio.timeout(call.deadline_s - call.node.now_s()):
                    while True:
                        async with self.cache.lock(index):
                            with closing(PinnableView(snapshot.replica.view)) as view:
                                turn = self._begin_turn(account_id, snapshot, view, index, call)
                                with closing(update_and_read(turn)) as work:
                                    result = await self._scheduler.run(work, view, call)
                        if result is not None:
                            return result
                        has_progressed = True
                        if call.node.now_s() >= until_s:
                            raise ListIncompleteError
                        await self._scheduler.wait_for_slice(call, is_first=False)
        except TimeoutError, errors.DeadlineExceededError:
            # A turn can outlast the reserve. Without progress, the caller would continue forever.
            if has_progressed and math.isfinite(until_s):
                raise ListIncompleteError from None
            raise errors.DeadlineExceededError(
                "the result is still being computed; repeat the call, which continues the work, "
                "or set a longer deadline",
                metadata={RESUME_AT_KEY: str(snapshot.replica.replica)},
            ) from None

    def _begin_turn(
        self,
        account_id: str,
        first: AccountReadView,
        view: PinnableView,
        index: AccountIndex,
        call: HandlerCall,
    ) -> QueryTurn:
        replica = first.replica
        if replica.stopped:
            raise replica.lagging_error("the replica is not running")
        # Calls on both sides of a split would otherwise reset the same index in turn.
        ownership.check_owned(view, account_id)
        account = self.cache.read_account(replica, view, account_key_prefix(account_id))
        # The call was admitted for one incarnation, and must not see the mail of its successor.
        if account is None or _get_incarnation(account.record) != _get_incarnation(first.account):
            raise account_not_found_error()
        served, state = copy(first.served), convert.to_state_token(account.record)
        served.index = replica.applied_index
        snapshot = first._replace(view=view, state=state, served=served, account=account.record)
        if call.authorize_read is not None:  # Rights may have been revoked since the last turn.
            snapshot = snapshot._replace(delegate=call.authorize_read(view))
            if _list_readable(snapshot) != _list_readable(first):
                raise errors.OverloadedError("the rights have changed during the call; retry")
        should_pause = self._scheduler.is_slice_expired
        return QueryTurn(account_id, snapshot, view, account, index, should_pause)

    def _decide(
        self, turn: QueryTurn, results: ResultList, rows: Rows, call: HandlerCall
    ) -> Steps[None]:
        """Decide as many of some rows as the turn has time for, from their records and text."""
        text_filter = TextFilter(results.filter, TextVerdicts())
        test = yield from _compile_filter(turn, results, rows, text_filter.verdicts)
        replica, lookup = turn.snapshot.replica, None
        if self._search_index is not None and text_filter.conditions:
            arguments = replica, turn.view, turn.account_id, text_filter, TURN_S
            lookup = yield from wait_for(partial(self._search_index.open_lookup, *arguments))
        texts = TextMatcher(replica, turn.account_id, results.filter, test, None, call)
        decided: list[int] = []
        matches: dict[int, Any] = {}
        until_s = time.monotonic() + TURN_S
        for start in range(0, len(rows), _CHUNK_ROWS):
            chunk = rows[start : start + _CHUNK_ROWS]
            numbers = results.table["number"][chunk].tolist()
            row_by_number = dict(zip(numbers, chunk.tolist(), strict=True))
            if lookup is not None:
                yield from lookup.decide(numbers)
                _, possible = text_filter.select(set(numbers))
                decided += [row_by_number.pop(each) for each in numbers if each not in possible]
            records = turn.read_records(list(row_by_number))
            batch_end = 0
            for offset, record in enumerate(records):
                candidate = filters.SearchCandidate(record)
                if (verdict := test(candidate)) is None:
                    if offset >= batch_end:
                        # A turn that has only waited for the search index still reads one batch.
                        if texts.results and time.monotonic() > until_s:
                            break
                        decide = partial(texts.decide_batch, records[offset:], TURN_S)
                        batch_end = offset + (yield from wait_for(decide))
                    verdict = yield from wait_for(partial(texts.matches, record))
                decided.append(row_by_number[record.message])
                if verdict:
                    matches[decided[-1]] = results.keys.extract(candidate)
                if turn.should_pause():
                    yield None
            if time.monotonic() > until_s:
                break
        yield from turn.index.compute(partial(results.decide, decided, matches))


def _compile_filter(
    turn: QueryTurn, results: ResultList, rows: Rows, verdicts: TextVerdicts
) -> Steps[filters.MessagePredicate]:
    """Return the predicate of a list, with the keywords of the threads of some rows."""
    if not results.definition.serialized_filter:
        return lambda _: True
    keywords: dict[int, threads.ThreadKeywords] = {}
    if results.depends_on_threads:
        collect = partial(threads.collect_keywords, results.table, results.table["thread"][rows])
        keywords = yield from turn.index.compute(collect)
    # The handler has already checked each UIDVALIDITY.
    compiler = filters.FilterCompiler(
        results.definition.named_mailbox, lambda *_: None, keywords.get, verdicts=verdicts
    )
    return compiler.compile(results.filter)


def _list_readable(snapshot: AccountReadView) -> frozenset[int] | None:
    """Return the mailboxes that the caller may read, or None if it may read all of them."""
    delegate = snapshot.delegate
    if delegate is None or delegate.reads_everything:
        return None
    return delegate.list_readable_mailboxes()


def _is_self_contained(definition: ListDefinition) -> bool:
    """Return whether a list depends on nothing but the messages of the mailbox that it names."""
    if definition.collapse or not definition.named_mailbox:
        return False
    if definition.sort_keywords:  # The keywords of a thread include those of its hidden messages.
        return False
    message_filter = MessageFilter.FromString(definition.serialized_filter)
    return MESSAGE_CONDITIONS.issuperset(table_filter.list_conditions(message_filter))


def _get_incarnation(record: record_pb2.AccountRecord) -> tuple[int, int]:
    return record.restore_epoch, record.creation_index
