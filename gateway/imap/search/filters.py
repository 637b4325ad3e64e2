"""Translates search keys into filters of the store, within the size limits of one request."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import UTC, date, datetime
from typing import Final, NamedTuple

from mailraft.gateway.imap.grammar.search import SearchKey
from mailraft.gateway.mailboxes import flags
from mailraft.v1 import search_pb2
from mailraft.v1.search_pb2 import FilterList, MessageFilter, TimeRange

DAY_MS: Final = 24 * 3600 * 1000
# The store accepts 16 levels, 256 conditions and 16 KiB. The rest is left for a set of UIDs.
_LEVELS_MAX, _CONDITIONS_MAX, _BYTES_MAX = 12, 250, 10_000
UID_RANGES_MAX: Final = 500
_FRAMING_BYTES: Final = 8  # A nested filter adds its field numbers and lengths.

_TEXT_FIELDS: Final = {
    "BCC": search_pb2.TEXT_FIELD_BCC,
    "BODY": search_pb2.TEXT_FIELD_BODY,
    "CC": search_pb2.TEXT_FIELD_CC,
    "FROM": search_pb2.TEXT_FIELD_FROM,
    "SUBJECT": search_pb2.TEXT_FIELD_SUBJECT,
    "TEXT": search_pb2.TEXT_FIELD_WHOLE,
    "TO": search_pb2.TEXT_FIELD_TO,
}


class StoreQuery(NamedTuple):
    """An IMAP search key with the equivalent filter, which the store evaluates in one request."""

    key: SearchKey
    filter: MessageFilter
    levels: int = 1
    conditions: int = 1

    @property
    def size_bytes(self) -> int:
        """The serialized size of the filter when it is nested in another filter."""
        return self.filter.ByteSize() + _FRAMING_BYTES


def translate(key: SearchKey, now_s: int) -> StoreQuery | None:
    """Translate a search key without operands into a store query, or None if there is none."""
    condition = _build_condition(key, now_s)
    return None if condition is None else StoreQuery(key, condition)


def combine(operator: str, queries: Iterable[StoreQuery]) -> list[StoreQuery]:
    """Join the operands of AND or OR into as few queries as the limits allow."""
    return [
        batch[0] if len(batch) == 1 else _join(operator, batch)
        for batch in _split_into_batches(queries)
    ]


def negate(query: StoreQuery) -> StoreQuery | None:
    """Return the negation of a store query, or None if it would exceed the filter limits."""
    return _join("NOT", [query]) if _can_nest(query) else None


def _can_nest(query: StoreQuery) -> bool:
    return query.levels < _LEVELS_MAX and query.conditions < _CONDITIONS_MAX


def _split_into_batches(queries: Iterable[StoreQuery]) -> Iterator[list[StoreQuery]]:
    batch: list[StoreQuery] = []
    conditions = size_bytes = 0
    for query in queries:
        if not _can_nest(query):
            yield [query]
            continue
        conditions, size_bytes = conditions + query.conditions, size_bytes + query.size_bytes
        if batch and (conditions >= _CONDITIONS_MAX or size_bytes > _BYTES_MAX):
            yield batch
            batch, conditions, size_bytes = [], query.conditions, query.size_bytes
        batch.append(query)
    if batch:
        yield batch


def _join(operator: str, queries: list[StoreQuery]) -> StoreQuery:
    operands = FilterList(filters=[each.filter for each in queries])
    if operator == "NOT":
        joined = MessageFilter(none_of=operands)
    else:
        joined = (
            MessageFilter(all_of=operands) if operator == "AND" else MessageFilter(any_of=operands)
        )
    return StoreQuery(
        SearchKey(operator, tuple(each.key for each in queries)),
        joined,
        levels=1 + max(each.levels for each in queries),
        conditions=1 + sum(each.conditions for each in queries),
    )


def _build_condition(key: SearchKey, now_s: int) -> MessageFilter | None:
    condition = MessageFilter()
    match key.name:
        case name if name in _TEXT_FIELDS:
            condition.text.field, condition.text.value = _TEXT_FIELDS[name], key.text
        case "HEADER":
            condition.header.name, condition.header.value = key.field, key.text
        case "FLAG":
            keywords, deleted = flags.to_keywords([key.text])
            if deleted:
                condition.deleted = True
            else:
                condition.has_keyword = keywords[0].lower()
        case "OLDER":  # Both keys include their bound (RFC 5032 section 2).
            condition.received.below_ms = (now_s - key.number + 1) * 1000
        case "YOUNGER":
            condition.received.from_ms = (now_s - key.number) * 1000
        case "BEFORE" | "ON" | "SINCE":
            condition.received.CopyFrom(compute_day_range(key))
        case "SAVEDBEFORE" | "SAVEDON" | "SAVEDSINCE":
            condition.saved.CopyFrom(compute_day_range(key))
        case _:
            return None
    return condition


def compute_day_range(key: SearchKey, margin_ms: int = 0) -> TimeRange:
    """Return the UTC time range of a search key such as BEFORE, ON or SINCE, plus a margin."""
    assert key.day is not None, "the parser gives each of these keys a day"
    start_ms = _start_of_day_ms(key.day)
    if key.name.endswith("BEFORE"):
        return TimeRange(below_ms=start_ms + margin_ms)
    if key.name.endswith("SINCE"):
        return TimeRange(from_ms=start_ms - margin_ms)
    return TimeRange(from_ms=start_ms - margin_ms, below_ms=start_ms + DAY_MS + margin_ms)


def _start_of_day_ms(day: date) -> int:
    return int(datetime(day.year, day.month, day.day, tzinfo=UTC).timestamp()) * 1000
