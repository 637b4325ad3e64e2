"""Reads small values of many messages, such as flags and sizes, as tables.

The values come from the mailbox index, and those that are not cached come from the store.

Flags are loaded with ListFlags, and subjects and addresses with ListDerived. A node keeps and
revalidates the flags that it has listed for large mailboxes, so that the next gateway gets them
quickly.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from itertools import accumulate, islice, repeat
from typing import Final, NamedTuple

from mailraft.client import AsyncClient, Consistency, MessageView
from mailraft.common.pacing import Pacer, iterate_paced
from mailraft.gateway.imap.mailbox.indexes import MUTABLE_COLUMNS
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.imap.message import values
from mailraft.gateway.mailboxes import flags, uids
from mailraft.gateway.mailboxes.content import CONCURRENT_READS, MessageContent, read_each
from mailraft.v1 import message_pb2
from mailraft.wire import limits

ROWS_MAX: Final = 1_000
# These tables are smaller, because the sender of a message controls the size of their values.
ROWS_OF_CONTENT_MAX: Final = limits.BODY_PAGE_MESSAGES_MAX
# Such a table also ends once its cached values, or those that are read for it, have this size.
TABLE_BYTES: Final = 1024 * 1024
UNMEASURED_ROWS_MAX: Final = 64  # Measuring the cached values would slow a client's usual page.


class MessageTable(NamedTuple):
    """Values of several messages: ascending UIDs, and one column per value name in that order."""

    uids: list[int]
    columns: dict[str, list[bytes]]


async def read(
    mail: AsyncClient, selected: SelectedMailbox, ranges: uids.Ranges, names: Collection[str]
) -> AsyncIterator[MessageTable]:
    """Yield tables with the named values of the messages in the UID ranges that still exist.

    The values are at least as recent as the last changes that the session has read.
    """
    await selected.index.catch_up(mail, selected.modseq)
    has_large_values = any(
        each in values.CONTENT_FORMATTERS and each != values.SIZE for each in names
    )
    rows_max = ROWS_OF_CONTENT_MAX if has_large_values else ROWS_MAX
    flags_only = bool(names) and MUTABLE_COLUMNS.keys() >= set(names)
    batch_max = limits.FLAGS_PAGE_SIZE_MAX if flags_only else rows_max
    remaining_uids = uids.iter_numbers(uids.subtract(ranges, selected.pending_expunges))
    batch: list[int] = []
    while batch := batch + list(islice(remaining_uids, batch_max - len(batch))):
        count = len(batch)
        if has_large_values and count > UNMEASURED_ROWS_MAX:
            count = _count_within_size(batch, selected, names)
        batch, later = batch[:count], batch[count:]
        try:
            table, batch = _build_table(batch, _get_columns(selected, names)), []
        except KeyError:
            if flags_only:
                table, batch = await _read_missing_flags(mail, selected, batch, names)
            else:
                table, batch = await _read_missing_values(mail, selected, batch, names)
        batch += later
        if MUTABLE_COLUMNS.keys() & names:
            selected.record_exposed_modseq(selected.index.newest_modseq)
        for offset in range(0, len(table.uids), rows_max):
            rows = slice(offset, offset + rows_max)
            columns = {name: column[rows] for name, column in table.columns.items()}
            yield MessageTable(table.uids[rows], columns)
            if rows.stop <= len(table.uids):
                await Pacer().wait_for_turn()  # Only a long command has a full table.


async def read_sizes(
    mail: AsyncClient, selected: SelectedMailbox, ranges: uids.Ranges
) -> dict[int, int]:
    """Return the RFC822.SIZE of each existing message in the UID ranges, by UID."""
    values_by_name: dict[int, int] = {}
    async for table in read(mail, selected, ranges, [values.SIZE]):
        values_by_name.update(zip(table.uids, map(int, table.columns[values.SIZE]), strict=True))
    return values_by_name


def _get_columns(
    selected: SelectedMailbox, names: Collection[str]
) -> dict[str, Mapping[int, bytes]]:
    return {name: selected.index.get_column(name) for name in names}


def _count_within_size(batch: list[int], selected: SelectedMailbox, names: Collection[str]) -> int:
    """Return the number of the first UIDs with which the cached values reach TABLE_BYTES."""
    columns = _get_columns(selected, names).values()
    sizes = zip(*(map(len, map(each.get, batch, repeat(b""))) for each in columns), strict=True)
    return bisect_left(list(accumulate(map(sum, sizes))), TABLE_BYTES) + 1


def _build_table(batch: list[int], columns: Mapping[str, Mapping[int, bytes]]) -> MessageTable:
    """Return the table of the given UIDs. Raises KeyError if a column lacks one of them."""
    return MessageTable(
        batch, {name: [column[uid] for uid in batch] for name, column in columns.items()}
    )


async def _read_missing_flags(
    mail: AsyncClient, selected: SelectedMailbox, batch: list[int], names: Collection[str]
) -> tuple[MessageTable, list[int]]:
    """Return the flags or MODSEQs of the first UIDs of a batch, and the UIDs that are left.

    This makes at most one request to the store.
    """
    index, modseq = selected.index, selected.index.modseq
    cached = index.get_column("FLAGS")  # The column MODSEQ always has the same UIDs.
    missing = [uid for uid in batch if uid not in cached] if cached else batch
    if count := bisect_left(batch, missing[0]):
        return _build_table(batch[:count], _get_columns(selected, names)), batch[count:]
    ranges = _cover_with_ranges(selected.uid_map, batch[: bisect_right(batch, missing[-1])])
    [uid_set] = selected.to_uid_sets(ranges)
    # The client session may no longer track this account, and stale flags would stay in the cache.
    page = await mail.list_flags(selected.account, uid_set, consistency=Consistency.LEASE)
    pacer, listed, modseqs = Pacer(), page.uids[:], page.modseqs[:]
    flag_lists = [
        flags.format_list(each.keywords, each.deleted)
        async for each in iterate_paced(page.flag_sets)
    ]
    lists = {
        "FLAGS": list(map(flag_lists.__getitem__, page.flag_set_indexes[:])),
        # One format operation for all rows is twice as fast as one for each row.
        "MODSEQ": (b"(%d) " * len(modseqs) % tuple(modseqs)).split(),
    }
    await pacer.checkpoint()
    columns = {name: dict(zip(listed, each, strict=True)) for name, each in lists.items()}
    await pacer.checkpoint()
    index.record_read_modseq(max(modseqs, default=0))
    index.store_columns(columns, modseq)
    await pacer.checkpoint()
    count = bisect_left(batch, page.next_uid or ranges[-1][1] + 1)
    covered, left = batch[:count], batch[count:]
    if listed == covered:
        return MessageTable(covered, {name: lists[name] for name in names}), left
    # Some messages were just expunged, or the page includes messages that are not wanted.
    existing = [uid for uid in covered if uid in columns["FLAGS"]]
    return _build_table(existing, {name: columns[name] for name in names}), left


def _cover_with_ranges(known: uids.UidMap, wanted: list[int]) -> uids.Ranges:
    """Return the UID ranges for one request, which cover the first or all of the wanted UIDs."""
    first, last = wanted[0], wanted[-1]
    # Each range costs the store a seek. One range that spans the expunged UIDs, and a few messages
    # that are not wanted, is much cheaper than a range between any two gaps.
    if known.to_sequence_number(last) - known.to_sequence_number(first) < 2 * len(wanted):
        return [(first, last)]
    return uids.group_consecutive(wanted[:ROWS_MAX])


async def _read_missing_values(
    mail: AsyncClient, selected: SelectedMailbox, batch: list[int], names: Collection[str]
) -> tuple[MessageTable, list[int]]:
    """Return the values of the first UIDs of a batch, and the UIDs that are left."""
    index, modseq = selected.index, selected.index.modseq
    known = {
        name: {uid: column[uid] for uid in batch if uid in column}
        for name, column in _get_columns(selected, names).items()
    }
    incomplete_names = [name for name in names if len(known[name]) < len(batch)]
    # Flags and their MODSEQ must come from the same read.
    if MUTABLE_COLUMNS.keys() & incomplete_names:
        incomplete_names = list({*incomplete_names, *MUTABLE_COLUMNS})
    missing = {uid for column in known.values() for uid in batch if uid not in column}
    if all(each in values.SEARCHED_FIELDS for each in incomplete_names):
        values_by_name = await _read_searched_fields(mail, selected, missing, incomplete_names)
        last_uid = 0
    else:
        values_by_name, last_uid = await _read_from_store(
            mail, selected, uids.group_consecutive(sorted(missing)), incomplete_names
        )
    index.record_read_modseq(selected.exposed_modseq)
    index.store_columns(values_by_name, modseq)
    for name in names:
        known[name] |= values_by_name.get(name, {})
    expunged = {uid for name in incomplete_names for uid in missing - values_by_name[name].keys()}
    count = bisect_right(batch, last_uid) if last_uid else len(batch)
    return _build_table([uid for uid in batch[:count] if uid not in expunged], known), batch[count:]


async def _read_searched_fields(
    mail: AsyncClient, selected: SelectedMailbox, wanted: set[int], names: Sequence[str]
) -> dict[str, dict[int, bytes]]:
    columns: dict[str, dict[int, bytes]] = {name: {} for name in names}
    ranges, pacer = _cover_with_ranges(selected.uid_map, sorted(wanted)), Pacer()
    while ranges:
        [uid_set] = selected.to_uid_sets(ranges)
        page = await mail.list_derived(selected.account, uid_set, consistency=Consistency.SESSION)
        rows = list(zip(page.uids[:], page.derived[:], strict=True))
        for name, column in columns.items():
            column.update({uid: values.format_searched_field(each, name) for uid, each in rows})
            await pacer.checkpoint()
        ranges = uids.subtract(ranges, [(0, page.next_uid - 1)]) if page.next_uid else []
    return columns


async def _read_from_store(
    mail: AsyncClient,
    selected: SelectedMailbox,
    ranges: uids.Ranges,
    names: Sequence[str],
    *,
    header: bool = False,
) -> tuple[dict[str, dict[int, bytes]], int]:
    """Return values by name and UID, and the UID after which reading ended early, or else 0."""
    # The client session may no longer track this account, and stale flags would stay in the cache.
    changing = any(name in MUTABLE_COLUMNS for name in names)
    consistency = Consistency.LEASE if changing else Consistency.SESSION
    values_by_name: dict[str, dict[int, bytes]] = {name: {} for name in names}
    of_content = [name for name in names if name in values.CONTENT_FORMATTERS]
    (view, _), left_bytes = values.choose_view(names, header=header), TABLE_BYTES
    needs_header = view != MessageView.HEADER and ("ENVELOPE" in names or values.SIZE in names)

    async def read_content_values(content: MessageContent) -> int:
        uid = selected.get_membership(content.message).uid
        for name in of_content:
            values_by_name[name][uid] = await values.read_content_value(name, content)
        return sum(len(values_by_name[name][uid]) for name in of_content)

    summaries = values.choose_summaries(names)
    async for page in selected.iter_pages(mail, ranges, view, consistency, **summaries):
        with_memberships = [(message, selected.get_membership(message)) for message in page]
        for name in names:
            if value := values.RECORD_FORMATTERS.get(name):
                values_by_name[name] |= {
                    membership.uid: value(message, membership)
                    for message, membership in with_memberships
                }
        lacking, size_bytes = _copy_summaries(with_memberships, of_content, values_by_name)
        if needs_header and view == MessageView.BASIC and len(lacking) > CONCURRENT_READS:
            # The node has no index, so pages with headers need fewer requests.
            return await _read_from_store(mail, selected, ranges, names, header=True)
        left_bytes -= size_bytes
        for offset in range(0, len(lacking), CONCURRENT_READS):
            some = lacking[offset : offset + CONCURRENT_READS]
            read = await read_each(
                mail, selected.account, some, read_content_values, add_headers=needs_header
            )
            if (left_bytes := left_bytes - sum(size for _, size in read)) <= 0:
                return values_by_name, selected.get_membership(some[-1]).uid
        if left_bytes <= 0:
            return values_by_name, with_memberships[-1][1].uid
    return values_by_name, 0


def _copy_summaries(
    messages: Sequence[tuple[message_pb2.Message, message_pb2.Membership]],
    names: Sequence[str],
    into: dict[str, dict[int, bytes]],
) -> tuple[list[message_pb2.Message], int]:
    """Copy the named values from summaries. Return the messages that lack any, and the bytes."""
    summaries = [(each.uid, message.imap_summary) for message, each in messages] if names else []
    size_bytes, lacking = 0, set[int]()
    for name in names:
        get_value = values.SUMMARY_VALUES.get(name)
        found = {uid: value for uid, each in summaries if get_value and (value := get_value(each))}
        into[name] |= found
        size_bytes += sum(map(len, found.values()))
        lacking.update(uid for uid, _ in summaries if uid not in found)
    return [message for message, each in messages if each.uid in lacking], size_bytes
