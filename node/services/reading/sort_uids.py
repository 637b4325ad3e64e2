"""The SortUids RPC, with which a gateway serves IMAP SORT (RFC 5256) from the query index."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import NamedTuple

import numpy as np

from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries
from mailraft.node.query_index.account_index import AccountIndex
from mailraft.node.query_index.arrays import Column
from mailraft.node.query_index.sort_keys import RowKeys, SortField
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.table import QueryTable
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading.query_runner import QueryRunner, QueryTurn
from mailraft.node.services.time_slicing import PinnableView, ReadScheduler
from mailraft.v1 import query_pb2 as pb
from mailraft.wire import imap_sort

# The account's table is used if that takes at most this many records for each sorted message.
# Otherwise a small mailbox would have to wait for all others, and so it gets a table of its own.
RECORDS_PER_MESSAGE_MAX = 4
_CRITERIA = frozenset({"ARRIVAL", "DATE", "SIZE", *imap_sort.TEXT_KEYS})
_CHUNK_ROWS = 512


class _SortInput(NamedTuple):
    """The messages to sort. Each array has one item for each, in the order of their UIDs."""

    mailbox: int
    fields: list[SortField]
    uids: Column
    numbers: Column
    sizes: Column


class UidSortHandler:
    def __init__(self, scheduler: ReadScheduler, runner: QueryRunner) -> None:
        self._scheduler = scheduler
        self._runner = runner

    async def SortUids(self, request: pb.SortUidsRequest, call: HandlerCall) -> pb.SortUidsResponse:
        account_id = request.account_id
        validate.check_account_id(account_id)
        scheduler = self._scheduler
        await scheduler.wait_for_slice(call)
        snapshot = await read_levels.read_account(account_id, request.read_options, call)
        prefix = account_key_prefix(account_id)
        with closing(PinnableView(snapshot.replica.view)) as view:
            select = _select(view, request, scheduler.is_slice_expired)
            selection = await scheduler.run(select, view, call)
            backlog = self._runner.cache.estimate_backlog(snapshot.replica, view, prefix)
            if backlog > RECORDS_PER_MESSAGE_MAX * len(selection.uids):
                work = _sort_separately(view, prefix, selection, scheduler.is_slice_expired)
                uids = await scheduler.run(work, view, call)
                return pb.SortUidsResponse(state=snapshot.state, served=snapshot.served, uids=uids)
        read = partial(_sort_in_index, selection)
        return await self._runner.read_table(
            account_id, snapshot, read, call, is_self_contained=True
        )


def _parse_criteria(request: pb.SortUidsRequest) -> list[SortField]:
    if not 1 <= len(request.criteria) <= len(_CRITERIA):
        raise validate.bad_field_error("criteria", f"must contain 1 to {len(_CRITERIA)} criteria")
    if any(each.key not in _CRITERIA for each in request.criteria):
        names = ", ".join(sorted(_CRITERIA))
        raise validate.bad_field_error("criteria", f"each key must be one of {names}")
    return [SortField(each.key, each.reverse) for each in request.criteria]


def _select(
    view: PinnableView, request: pb.SortUidsRequest, should_pause: Callable[[], bool]
) -> Steps[_SortInput]:
    """Validate a request, and look up those of its UIDs that exist."""
    fields = _parse_criteria(request)
    if len(request.uids) > imap_sort.UIDS_MAX:
        raise validate.bad_field_error("uids", f"must contain at most {imap_sort.UIDS_MAX} UIDs")
    uids = np.array(request.uids[:], np.uint32)
    if np.any(uids[1:] <= uids[:-1]):
        raise validate.bad_field_error("uids", "must be in ascending order, without duplicates")
    sizes = np.zeros(len(uids), np.uint64)
    if any(each.name == "SIZE" for each in fields):
        if len(request.sizes_bytes) != len(uids):
            raise validate.bad_field_error("sizes_bytes", "must contain a size for each UID")
        sizes[:] = request.sizes_bytes[:]
    mailbox = validate.parse_mailbox_id(request.mailbox_id)
    record = queries.get_mailbox(view, request.account_id, mailbox)
    queries.check_uid_validity(record, request.uid_validity)
    prefix = account_key_prefix(request.account_id)
    numbers = np.zeros(len(uids), np.int64)
    for start in range(0, len(uids), _CHUNK_ROWS):
        chunk = slice(start, start + _CHUNK_ROWS)
        stored = view.get_many([keys.uid(prefix, mailbox, each) for each in request.uids[chunk]])
        numbers[chunk] = [int.from_bytes(each or b"") for each in stored]
        if should_pause():
            yield None
    exists = numbers != 0
    return _SortInput(mailbox, fields, uids[exists], numbers[exists], sizes[exists])


def _sort_in_index(selection: _SortInput, turn: QueryTurn) -> Steps[pb.SortUidsResponse | None]:
    index = turn.index
    rows = yield from index.compute(partial(index.table.find_rows, selection.numbers))
    if not (
        yield from index.complete_keys(turn.account, selection.fields, rows, turn.should_pause)
    ):
        return None
    uids = yield from index.compute(partial(_sort, index.table, selection))
    return pb.SortUidsResponse(state=turn.snapshot.state, served=turn.snapshot.served, uids=uids)


def _sort_separately(
    view: PinnableView, prefix: bytes, selection: _SortInput, should_pause: Callable[[], bool]
) -> Steps[list[int]]:
    index = AccountIndex()
    numbers = np.unique(selection.numbers)
    yield from index.add_messages(view, prefix, numbers, selection.fields, should_pause)
    return (yield from index.compute(partial(_sort, index.table, selection)))


def _sort(table: QueryTable, selection: _SortInput) -> list[int]:
    """Return the sorted UIDs, without the messages that have left the mailbox in the meantime."""
    rows, is_found = table.locate(selection.numbers)
    kept = np.flatnonzero(is_found)
    kept = kept[table.is_in_mailbox(rows[kept], selection.mailbox)]
    order = RowKeys(table, selection.fields).argsort(rows[kept], {"SIZE": selection.sizes[kept]})
    uids: list[int] = selection.uids[kept[order]].tolist()
    return uids
