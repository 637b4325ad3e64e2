"""Finds the messages of a mailbox that match a search key.

The mailbox index or the store evaluates as much of the key as fits into one filter. The gateway
evaluates the remaining keys and combines the results as sets of UIDs.
"""

from __future__ import annotations

import time
from collections.abc import Generator
from dataclasses import dataclass
from typing import Final

from mailraft.client import AsyncClient, MessageView
from mailraft.common.pacing import Pacer, iterate_paced
from mailraft.gateway.imap.grammar.search import SearchKey, walk
from mailraft.gateway.imap.mailbox import tables
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.imap.search import filters, indexed
from mailraft.gateway.imap.search.filters import StoreQuery
from mailraft.gateway.mailboxes import uids
from mailraft.mime import dates
from mailraft.v1.search_pb2 import FilterList, MessageFilter, TimeRange

_SMALL_OPERATION: Final = 16  # An operation of fewer steps keeps the order of its operands.


@dataclass(frozen=True, slots=True, eq=False)
class _Operation:
    """An AND, OR or NOT that the gateway evaluates. `steps` counts all steps in its tree."""

    operator: str
    operands: list[_Step]
    steps: int


_Step = SearchKey | StoreQuery | _Operation
# An evaluation yields an operand with the UIDs to search, and is sent the UIDs that match.
_Evaluation = Generator[tuple[_Step, uids.Ranges], uids.Ranges, uids.Ranges]


async def find_matches(
    client: AsyncClient,
    selected: SelectedMailbox,
    key: SearchKey,
    within: uids.Ranges | None = None,
) -> tuple[uids.Ranges, dict[int, int]]:
    """Search the selected mailbox.

    Return the matching UIDs, and the MODSEQs read for MODSEQ keys.

    Only messages that the client knows about can match. Without `within`, the result is at least as
    recent as the connection's last untagged responses. With it, only those UIDs are searched, and
    the store is queried instead of the index.
    """
    search = _SearchRun(client, selected, key, use_index=within is None)
    matches = await search.run(
        await _plan(key),
        selected.uid_map.ranges if within is None else within,
    )
    return matches, search.modseqs or {}


async def _plan(root: SearchKey) -> _Step:
    now_s = int(time.time())
    planned: list[_Step] = []
    async for key in iterate_paced(
        reversed(list(walk(root)))
    ):  # Operands come before their operator.
        if key.keys:
            planned.append(_plan_operation(key.name, [planned.pop() for _ in key.keys]))
        else:
            planned.append(filters.translate(key, now_s) or key)
    return planned[0]


def _plan_operation(operator: str, operands: list[_Step]) -> _Step:
    queries = [each for each in operands if isinstance(each, StoreQuery)]
    if operator == "NOT":
        if queries and (negated := filters.negate(queries[0])):
            return negated
    else:
        # Sets cost nothing, and they reduce what the store has to read for an AND.
        others = [each for each in operands if not isinstance(each, StoreQuery)]
        others.sort(key=lambda each: not (isinstance(each, SearchKey) and each.name == "SET"))
        operands = [*others, *filters.combine(operator, queries)]
        if len(operands) == 1:
            return operands[0]
    sizes = [each.steps if isinstance(each, _Operation) else 1 for each in operands]
    if max(sizes) > _SMALL_OPERATION:
        # With the largest operand first, only log n operations hold a partial result at a time.
        operands.insert(0, operands.pop(sizes.index(max(sizes))))
    return _Operation(operator, operands, 1 + sum(sizes))


def _evaluate(operation: _Operation, within: uids.Ranges) -> _Evaluation:
    if operation.operator == "NOT":
        return uids.subtract(within, (yield operation.operands[0], within))
    if operation.operator == "AND":
        for operand in operation.operands:
            within = yield operand, within
        return within
    matches: uids.Ranges = []
    unmerged: uids.Ranges = []
    for operand in operation.operands:
        unmerged += yield operand, within
        if len(unmerged) > len(matches):  # Merging after each operand would be quadratic.
            matches, unmerged = uids.merge(matches + unmerged), []
    return uids.merge(matches + unmerged)


class _SearchRun:
    """The state of one IMAP search while its plan is being evaluated."""

    def __init__(
        self, client: AsyncClient, selected: SelectedMailbox, key: SearchKey, *, use_index: bool
    ) -> None:
        self._client, self._selected, self._key, self._use_index = client, selected, key, use_index
        self._pacer = Pacer()
        self._uids_by_object_id: dict[str, dict[bytes, uids.Ranges]] = {}
        self.modseqs: dict[int, int] | None = None

    async def run(self, step: _Step, within: uids.Ranges) -> uids.Ranges:
        """Evaluate a search plan on the given UIDs, and return those that match.

        An explicit stack replaces recursion, because clients nest keys hundreds of levels deep.
        """
        stack: list[_Evaluation] = []
        while True:
            if isinstance(step, _Operation):
                stack.append(_evaluate(step, within))
                step, within = next(stack[-1])
                continue
            matches = await self._find(step, within) if within else []
            while stack:
                await self._pacer.checkpoint()
                try:
                    step, within = stack[-1].send(matches)
                    break
                except StopIteration as finished:
                    matches = finished.value
                    stack.pop()
            else:
                return matches

    async def _find(self, step: SearchKey | StoreQuery, within: uids.Ranges) -> uids.Ranges:
        if isinstance(step, StoreQuery):
            matches: uids.Ranges = []
            if self._use_index and indexed.can_find(step.key, within):
                matches, within = await indexed.find(self._client, self._selected, step.key, within)
            return uids.unite(matches, await self._query_store(step.filter, within))
        if step.numbers is not None:
            return uids.intersect(
                self._selected.resolve_uids(step.numbers, any_number=True), within
            )
        match step.name:
            case "ALL":
                return within
            case "RECENT":
                return uids.intersect(self._selected.recent, within)
            case "MODSEQ":
                return await self._find_by_modseq(step, within)
            case "EMAILID" | "THREADID":
                return await self._find_by_object_id(step, within)
            case "LARGER" | "SMALLER":
                return await self._find_by_size(step, within)
            case _:
                return await self._find_by_sent_date(step, within)

    async def _query_store(self, condition: MessageFilter, within: uids.Ranges) -> uids.Ranges:
        if not within:
            return []
        selected = self._selected
        if within != selected.uid_map.ranges:
            is_short = len(within) <= filters.UID_RANGES_MAX
            span = within if is_short else [(within[0][0], within[-1][1])]
            in_span = MessageFilter(uid_set=selected.to_uid_sets(span)[0])
            condition = MessageFilter(all_of=FilterList(filters=[in_span, condition]))
        matches = await self._client.search_uids(selected.account, condition, selected.mailbox_id)
        return uids.intersect(list(matches), within)

    async def _find_by_size(self, key: SearchKey, within: uids.Ranges) -> uids.Ranges:
        """Return the UIDs that match a LARGER or SMALLER key.

        The keys compare RFC822.SIZE, which lies between the stored size and twice that size.
        """
        minimum = key.number + (key.name == "LARGER")
        candidates = await self._query_store(MessageFilter(size_min_bytes=minimum // 2), within)
        large = await self._query_store(MessageFilter(size_min_bytes=minimum), candidates)
        sizes = await tables.read_sizes(
            self._client, self._selected, uids.subtract(candidates, large)
        )
        large = uids.unite(large, await self._select_at_least(sizes, minimum))
        if key.name == "LARGER":
            return large
        return uids.subtract(within, uids.unite(large, self._selected.pending_expunges))

    async def _find_by_object_id(self, key: SearchKey, within: uids.Ranges) -> uids.Ranges:
        """Return the UIDs that match an EMAILID or THREADID key.

        It is compared with the value that FETCH returns, because in the store a copy has its own
        ID, and a merge changes the thread of a message.
        """
        found = self._uids_by_object_id.get(key.name)
        if found is None:
            keys = (each for each in walk(self._key) if each.name == key.name)
            found = {f"({each.text})".encode(): [] for each in keys}
            self._uids_by_object_id[key.name] = found
            selected = self._selected
            async for table in tables.read(
                self._client, selected, selected.uid_map.ranges, [key.name]
            ):
                for uid, object_id in zip(table.uids, table.columns[key.name], strict=True):
                    if object_id in found:
                        _append_uid(found[object_id], uid)
        return uids.intersect(found[f"({key.text})".encode()], within)

    async def _find_by_modseq(self, key: SearchKey, within: uids.Ranges) -> uids.Ranges:
        if self.modseqs is None:
            lowest = min(each.number for each in walk(self._key) if each.name == "MODSEQ")
            _, changed = await self._selected.read_changes_since(self._client, max(lowest - 1, 0))
            self.modseqs = {each.uid: each.modseq async for each in iterate_paced(changed)}
        return uids.intersect(await self._select_at_least(self.modseqs, key.number), within)

    async def _select_at_least(self, values: dict[int, int], minimum: int) -> uids.Ranges:
        """Return the UIDs whose value is at least `minimum`."""
        matches: uids.Ranges = []
        async for uid in iterate_paced(sorted(values)):
            if values[uid] >= minimum:
                _append_uid(matches, uid)
        return matches

    async def _find_by_sent_date(self, key: SearchKey, within: uids.Ranges) -> uids.Ranges:
        """Return the UIDs that match a SENTBEFORE, SENTON or SENTSINCE key.

        The day in the Date field is compared without regard to its time zone (RFC 9051 section
        6.4.4).
        """
        # The store compares UTC times, so only messages near the day have to be read.
        margin_ms = dates.OFFSET_MAX_S * 1000
        candidates = await self._query_store(
            MessageFilter(sent=filters.compute_day_range(key, margin_ms)), within
        )
        certain: uids.Ranges = []
        if key.name != "SENTON":
            far = MessageFilter(sent=filters.compute_day_range(key, -margin_ms))
            certain = await self._query_store(far, candidates)
        selected, days = self._selected, filters.compute_day_range(key)
        matches: uids.Ranges = []
        uncertain = uids.subtract(candidates, certain)
        async for message in selected.iter_messages(self._client, uncertain, MessageView.ENVELOPE):
            local_ms = dates.parse_local_time_ms(message.derived.envelope.date)
            if local_ms is not None and _contains(days, local_ms):
                _append_uid(matches, selected.get_membership(message).uid)
            await self._pacer.checkpoint()
        return uids.unite(certain, matches)


def _contains(times: TimeRange, time_ms: int) -> bool:
    if times.HasField("from_ms") and time_ms < times.from_ms:
        return False
    return not times.HasField("below_ms") or time_ms < times.below_ms


def _append_uid(ranges: uids.Ranges, uid: int) -> None:
    """Append a UID to a list of ranges. It must be greater than all UIDs in the list."""
    if ranges and ranges[-1][1] == uid - 1:
        ranges[-1] = (ranges[-1][0], uid)
    else:
        ranges.append((uid, uid))
