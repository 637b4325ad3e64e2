"""Replaces the search strings in a filter with the conditions that they stand for."""

from __future__ import annotations

import datetime as dt
from collections import defaultdict
from collections.abc import Iterator, Sequence
from copy import copy
from typing import Final
from zoneinfo import ZoneInfo

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.queries import filters, queries
from mailraft.node.services import validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.read_levels import AccountReadView
from mailraft.node.services.reading.search_terms import SearchTranslator
from mailraft.v1 import common_pb2, query_pb2, search_pb2
from mailraft.wire import errors, limits, rights, tokens
from mailraft.wire.name_search import fold_text

STRINGS_MAX: Final = 4
_ZONE_MAX_BYTES: Final = 64
_ROLES: Final = {
    **{
        name.removeprefix("MAILBOX_ROLE_").lower(): role
        for name, role in common_pb2.MailboxRole.items()
        if role
    },
    "spam": common_pb2.MAILBOX_ROLE_JUNK,
    "draft": common_pb2.MAILBOX_ROLE_DRAFTS,
    "bin": common_pb2.MAILBOX_ROLE_TRASH,
}


class SearchExpander:
    """Expands the search strings of one call, and remembers what their meaning depends on."""

    def __init__(self, account_id: str, snapshot: AccountReadView, call: HandlerCall) -> None:
        self._account_id = account_id
        self._snapshot = snapshot
        self._call = call
        self._mailboxes: _ReadableMailboxes | None = None
        self._has_relative_date = False

    def expand[
        Request: (
            search_pb2.SearchMessagesRequest,
            query_pb2.QueryMessagesRequest,
            query_pb2.ListQueryChangesRequest,
        )
    ](self, request: Request) -> Request:
        """Return a request with the same meaning and without search strings. Raises BAD_FIELD."""
        original = _get_filter(request)
        # The compiler rejects a larger filter.
        if original.ByteSize() > filters.FILTER_MAX_BYTES or not any(_find_searches(original)):
            return request
        expanded = copy(request)  # The original may still be forwarded to another node.
        conditions = list(_find_searches(_get_filter(expanded)))
        if len(conditions) > STRINGS_MAX:
            raise validate.bad_field_error("filter", f"must have at most {STRINGS_MAX} searches")
        for condition in conditions:
            zone = _load_zone(condition.search.time_zone)
            now = dt.datetime.fromtimestamp(self._call.node.wall_ms() / 1000, zone)
            translator = SearchTranslator(self._account_id, now, self._find_mailboxes)
            condition.CopyFrom(translator.translate(condition.search.text))
            self._has_relative_date |= translator.has_relative_date
        return expanded

    def check_unchanged_since(self, modseq: int) -> None:
        """Raise STATE_TOO_OLD if the search may have had another meaning at an earlier state."""
        if self._has_relative_date:
            raise errors.StateTooOldError(
                "the search has a date that is relative to today; call QueryMessages instead"
            )
        if self._mailboxes is not None and self._mailboxes.modseq > modseq:
            raise errors.StateTooOldError(
                "the search may have named other mailboxes at that state; call QueryMessages "
                "instead"
            )

    def confirm(self, snapshot: AccountReadView) -> None:
        """Raise OVERLOADED if a mailbox has changed between the expansion and a later state."""
        if self._mailboxes is None or snapshot.state == self._snapshot.state:
            return
        if _ReadableMailboxes(self._account_id, snapshot).modseq > self._mailboxes.modseq:
            raise errors.OverloadedError("a mailbox was changed during the search; retry")

    def _find_mailboxes(self, name: str) -> Sequence[str]:
        if self._mailboxes is None:
            self._mailboxes = _ReadableMailboxes(self._account_id, self._snapshot)
        return self._mailboxes.find(name)


class _ReadableMailboxes:
    """The paths and roles of the mailboxes that the principal of a call may read."""

    def __init__(self, account_id: str, snapshot: AccountReadView) -> None:
        self.modseq = 0  # This is the last change of one of them, or of an ancestor.
        self._records = {each.mailbox: each for each in _scan_mailboxes(account_id, snapshot)}
        self._paths: dict[int, str] = {}
        self._by_path: defaultdict[str, set[int]] = defaultdict(set)
        self._by_role: defaultdict[int | None, set[int]] = defaultdict(set)
        for number, record in self._records.items():
            if snapshot.delegate is None or snapshot.delegate.has(number, rights.READ):
                self._by_path[self._build_path(number)].add(number)
                self._by_role[record.role].add(number)

    def find(self, name: str) -> list[str]:
        """Return the IDs of the mailboxes that have a name as their path or their role."""
        numbers = self._by_path[fold_text(name)] | self._by_role[_ROLES.get(name)]
        return [tokens.format_mailbox_id(each) for each in sorted(numbers)]

    def _build_path(self, number: int) -> str:
        if number not in self._paths:
            record = self._records[number]
            self.modseq = max(self.modseq, record.object_modseq)
            prefix = f"{self._build_path(record.parent)}/" if record.parent else ""
            self._paths[number] = prefix + fold_text(record.name)
        return self._paths[number]


def _scan_mailboxes(
    account_id: str, snapshot: AccountReadView
) -> Iterator[record_pb2.MailboxRecord]:
    after = 0
    while True:
        page, after = queries.list_mailboxes(snapshot.view, account_id, after, limits.PAGE_SIZE_MAX)
        yield from page
        if not after:
            return


def _get_filter[
    Request: (
        search_pb2.SearchMessagesRequest,
        query_pb2.QueryMessagesRequest,
        query_pb2.ListQueryChangesRequest,
    )
](request: Request) -> search_pb2.MessageFilter:
    if isinstance(request, search_pb2.SearchMessagesRequest):
        return request.filter
    return request.query.filter


def _find_searches(condition: search_pb2.MessageFilter) -> Iterator[search_pb2.MessageFilter]:
    kind = condition.WhichOneof("condition")
    if kind == "search":
        yield condition
    elif kind in ("all_of", "any_of", "none_of"):
        for each in getattr(condition, kind).filters:
            yield from _find_searches(each)


def _load_zone(name: str) -> dt.tzinfo:
    validate.check_size(name, "search.time_zone", _ZONE_MAX_BYTES, minimum=0)
    try:
        return dt.UTC if name in ("", "UTC") else ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise validate.bad_field_error(
            "search.time_zone", "must be an IANA time zone, such as Europe/Berlin"
        ) from None
