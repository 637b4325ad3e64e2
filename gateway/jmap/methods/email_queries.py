"""Email/query, Email/queryChanges and SearchSnippet/get (RFC 8621 sections 4.4, 4.5 and 5)."""

from __future__ import annotations

import html
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from mailraft.common.pacing import iterate_paced
from mailraft.gateway.jmap.core import limits, queries
from mailraft.gateway.jmap.core.account import JmapAccount
from mailraft.gateway.jmap.core.call import MethodCall, check_count
from mailraft.gateway.jmap.core.errors import MethodError
from mailraft.gateway.jmap.core.history import TypeHistory
from mailraft.gateway.jmap.core.values import JsonMembers, JsonObject
from mailraft.gateway.jmap.methods import email_ids
from mailraft.mime import excerpts
from mailraft.v1 import common_pb2, message_pb2, query_pb2, search_pb2
from mailraft.v1.search_pb2 import MessageFilter
from mailraft.wire import errors, tokens
from mailraft.wire.limits import IDS_PAGE_SIZE_MAX

SORT_PROPERTIES: Final = {
    "receivedAt": search_pb2.SORT_PROPERTY_RECEIVED_TIME,
    "sentAt": search_pb2.SORT_PROPERTY_SENT_TIME,
    "size": search_pb2.SORT_PROPERTY_SIZE,
    "from": search_pb2.SORT_PROPERTY_FROM,
    "to": search_pb2.SORT_PROPERTY_TO,
    "subject": search_pb2.SORT_PROPERTY_SUBJECT,
    "hasKeyword": search_pb2.SORT_PROPERTY_HAS_KEYWORD,
    "allInThreadHaveKeyword": search_pb2.SORT_PROPERTY_ALL_IN_THREAD_HAVE_KEYWORD,
    "someInThreadHaveKeyword": search_pb2.SORT_PROPERTY_SOME_IN_THREAD_HAVE_KEYWORD,
}
_KEYWORD_CONDITIONS: Final = {
    "hasKeyword": "has_keyword",
    "notKeyword": "not_keyword",
    "allInThreadHaveKeyword": "all_in_thread_have_keyword",
    "someInThreadHaveKeyword": "some_in_thread_have_keyword",
    "noneInThreadHaveKeyword": "none_in_thread_have_keyword",
}
_TEXT_CONDITIONS: Final = {
    "text": search_pb2.TEXT_FIELD_ANY,
    "from": search_pb2.TEXT_FIELD_FROM,
    "to": search_pb2.TEXT_FIELD_TO,
    "cc": search_pb2.TEXT_FIELD_CC,
    "bcc": search_pb2.TEXT_FIELD_BCC,
    "subject": search_pb2.TEXT_FIELD_SUBJECT,
    "body": search_pb2.TEXT_FIELD_BODY,
}
_OPERATORS: Final = {"AND": "all_of", "OR": "any_of", "NOT": "none_of"}
_EVERYTHING: Final = MessageFilter(size_min_bytes=0)
_NOTHING: Final = MessageFilter(size_below_bytes=0)
_TERM: Final = re.compile(r"""(["'])((?:\\.|(?!\1)[^\\])*)\1|\S+""")
_PHRASE_SYNTAX: Final = re.compile(r"\\(.)|(?<=[^\s*])\*(?= )")
_MAILBOX_ID: Final = re.compile(r"F[1-9a-v][0-9a-v]{0,5}")
_TEXT_MAX_CHARS: Final = 2_048
_TERMS_MAX: Final = 128
_POSITION_MAX: Final = 2**30
_SNIPPETS_PER_PAGE: Final = 100
_STEP_IDS: Final = 500
_PREVIEW_MAX_BYTES: Final = 255
_PREVIEW_LEAD_CHARS: Final = 30

SubjectReader = Callable[[Sequence[str]], Awaitable[Mapping[str, str]]]


async def query_emails(call: MethodCall) -> JsonObject:
    """Run Email/query."""
    window = queries.QueryWindow.parse(call)
    request = query_pb2.QueryMessagesRequest(
        query=_build_query(call),
        position=_clamp(window.position),
        anchor_offset=_clamp(window.anchor_offset),
        # Some clients, such as aerc, never request a second page.
        limit=IDS_PAGE_SIZE_MAX if window.limit is None else min(window.limit, IDS_PAGE_SIZE_MAX),
        ids_only=True,
    )
    if window.anchor is not None:
        _, found = await email_ids.read_messages(call.account, [window.anchor])
        if not found:
            raise queries.anchor_not_found()
        request.anchor = found[window.anchor].id
    try:
        page = await _read_list(call.account, request)
    except errors.MailboxNotFoundError:
        request.query.filter.CopyFrom(_NOTHING)
        page = await _read_list(call.account, request)
    ids: list[str] = []
    for start in range(0, len(page.message_ids), _STEP_IDS):
        if start:
            await call.pacer.checkpoint()
        step = slice(start, start + _STEP_IDS)
        formatted = list(
            map(
                email_ids.format_email_id,
                page.message_ids[step],
                page.thread_ids[step],
                strict=True,
            )
        )
        call.count_output(sum(map(len, formatted)))
        ids += formatted
    response = queries.format_query(call, page.state, page.position, ids, page.total)
    if page.limit != window.limit:
        response["limit"] = page.limit
    return response


async def list_query_changes(call: MethodCall) -> JsonObject:
    """Run Email/queryChanges. upToId is ignored, so the response can have further changes."""
    history = TypeHistory(call.account, common_pb2.OBJECT_TYPE_MESSAGE)
    request = query_pb2.ListQueryChangesRequest(
        query=_build_query(call),
        since_state=await history.parse_state(call.arguments.require("sinceQueryState", str)),
        view=message_pb2.MESSAGE_VIEW_BASIC,
        include_threads=True,
    )
    if tokens.decode_state(request.since_state).position:
        raise MethodError("cannotCalculateChanges", "the state is not that of a query")
    try:
        changes = await _read_list(call.account, request)
    except errors.MailboxNotFoundError:
        raise MethodError("cannotCalculateChanges", "the mailbox no longer exists") from None
    except errors.LimitReachedError:
        has_maximum = call.arguments.get_int("maxChanges") is not None
        kind = "tooManyChanges" if has_maximum else "cannotCalculateChanges"
        raise MethodError(kind, "the result has changed too much") from None
    removed = list(
        map(email_ids.format_email_id, changes.removed_ids, changes.removed_thread_ids, strict=True)
    )
    rows = iterate_paced(changes.added)
    added = {row.position: email_ids.get_email_id(row.message) async for row in rows}
    return queries.format_query_changes(call, changes.state, removed, added, changes.total)


async def list_all(
    account: JmapAccount, query: query_pb2.MessageQuery, maximum: int
) -> tuple[str, list[str]]:
    """Return the first state and all Email IDs of a list, or raise requestTooLarge."""
    request = query_pb2.QueryMessagesRequest(
        query=query, limit=maximum, anchor_offset=1, ids_only=True
    )
    request.query.hide_deleted = True
    state = ""
    ids: list[str] = []
    while True:
        try:
            page = await account.read(request)
        except errors.MessageNotFoundError:
            raise MethodError("serverUnavailable", "the list changed during the call") from None
        state = state or page.state
        check_count(range(page.total), maximum)
        ids += map(email_ids.format_email_id, page.message_ids, page.thread_ids, strict=True)
        if page.position + len(page.message_ids) >= page.total:
            return state, ids
        request.anchor = page.message_ids[-1]


async def get_snippets(call: MethodCall, read_subjects: SubjectReader) -> JsonObject:
    """Run SearchSnippet/get."""
    ids = call.require_ids("emailIds", limits.SET_OBJECTS_MAX)
    # An Email has a snippet even if it matches only a part of the filter.
    highlighted = _combine("OR", [_EVERYTHING, _build_filter(call)])
    found = {}
    pending = email_ids.list_message_ids(ids)
    while pending:
        batch = pending[:_SNIPPETS_PER_PAGE]
        selected = MessageFilter(ids=common_pb2.MessageIds(ids=batch))
        request = query_pb2.QueryMessagesRequest(
            query=query_pb2.MessageQuery(filter=_combine("AND", [selected, highlighted])),
            limit=len(batch),
            include_snippets=True,
        )
        page = await _read_list(call.account, request)
        found.update({email_ids.get_email_id(row.message): row.snippet for row in page.rows})
        is_complete = len(page.rows) == page.total
        done = set(batch) if is_complete else {row.message.id for row in page.rows}
        pending = [each for each in pending if each not in done]
    subjects = await read_subjects([key for key, each in found.items() if each.subject.matches])
    snippets = [
        _format_snippet(each, found[each], subjects.get(each, ""))
        async for each in iterate_paced(ids)
        if each in found
    ]
    return {"list": snippets, "notFound": [each for each in ids if each not in found] or None}


async def _read_list(account: JmapAccount, request: Any) -> Any:
    request.query.hide_deleted = True
    try:
        return await account.read(request)
    except errors.MessageNotFoundError:
        raise queries.anchor_not_found() from None
    except errors.BadFieldError as error:  # The gateway has validated all other fields.
        raise MethodError("unsupportedFilter", error.message) from None


def _clamp(position: int) -> int:
    return max(-_POSITION_MAX, min(position, _POSITION_MAX))


def _build_query(call: MethodCall) -> query_pb2.MessageQuery:
    query = query_pb2.MessageQuery(
        filter=_build_filter(call), collapse_threads=call.arguments.get_flag("collapseThreads")
    )
    for name, is_descending, members in queries.parse_sort(call.arguments, SORT_PROPERTIES):
        key = query.sort.add(property=SORT_PROPERTIES[name], descending=is_descending)
        if name in _KEYWORD_CONDITIONS:
            keyword = members.require("keyword", str)
            key.keyword = email_ids.parse_keyword(members, "keyword", keyword)
    return query


def _build_filter(call: MethodCall) -> MessageFilter:
    return queries.translate_filter(call.arguments, partial(_translate, call), _combine)


def _combine(operator: str, operands: list[MessageFilter]) -> MessageFilter:
    if not operands:
        return _NOTHING if operator == "OR" else _EVERYTHING
    if len(operands) == 1 and operator != "NOT":
        return operands[0]
    combined = MessageFilter()
    getattr(combined, _OPERATORS[operator]).filters.extend(operands)
    return combined


def _translate(call: MethodCall, condition: JsonMembers, name: str) -> MessageFilter:
    if condition.values[name] is None:
        return _EVERYTHING
    if name in _TEXT_CONDITIONS:
        return _translate_text(_TEXT_CONDITIONS[name], condition.require(name, str))
    if name in ("inMailbox", "inMailboxOtherThan"):
        return _translate_mailboxes(call, condition, name)
    translated = MessageFilter()
    match name:
        case "before":
            translated.received.below_ms = condition.get_time_ms(name) or 0
        case "after":
            translated.received.from_ms = condition.get_time_ms(name) or 0
        case "minSize":
            translated.size_min_bytes = condition.get_int(name) or 0
        case "maxSize":
            translated.size_below_bytes = condition.get_int(name) or 0
        case "hasAttachment":
            translated.has_attachment = condition.get_flag(name)
        case "header":
            items = condition.get_list(name, str) or []
            if len(items) not in (1, 2):
                raise condition.create_error(name, "must have a field name and at most one text")
            translated.header.name = items[0]
            translated.header.value = "".join(items[1:])
        case _ if name in _KEYWORD_CONDITIONS:
            keyword = email_ids.parse_keyword(condition, name, condition.require(name, str))
            setattr(translated, _KEYWORD_CONDITIONS[name], keyword)
        case _:
            raise queries.unsupported_condition(name)
    return translated


def _translate_mailboxes(call: MethodCall, condition: JsonMembers, name: str) -> MessageFilter:
    is_single = name == "inMailbox"
    given = [condition.require(name, str)] if is_single else condition.get_list(name, str) or []
    ids = list(filter(_MAILBOX_ID.fullmatch, map(call.context.resolve_id, given)))
    if is_single:
        return MessageFilter(in_mailbox_id=ids[0]) if ids else _NOTHING
    return MessageFilter(in_other_than=search_pb2.MailboxIds(ids=ids)) if ids else _EVERYTHING


def _translate_text(field: search_pb2.TextField.ValueType, text: str) -> MessageFilter:
    """Require each word and each quoted phrase, in any order (RFC 8621 section 4.4.1)."""
    if len(text) > _TEXT_MAX_CHARS:
        problem = f"a search text can have at most {_TEXT_MAX_CHARS} characters"
        raise MethodError("unsupportedFilter", problem)
    terms = map(_parse_term, _TERM.finditer(text))
    matches = [search_pb2.TextMatch(field=field, value=each) for each in terms if each.strip()]
    if len(matches) > _TERMS_MAX:
        problem = f"a search text can have at most {_TERMS_MAX} words and phrases"
        raise MethodError("unsupportedFilter", problem)
    return _combine("AND", [MessageFilter(text=each) for each in matches])


def _parse_term(match: re.Match[str]) -> str:
    """Return a word or a phrase without its wildcards, because every term matches substrings."""
    if not match[1]:
        return match[0].strip("*")
    # Bulwark appends an asterisk to each word, even within a phrase.
    return _PHRASE_SYNTAX.sub(lambda each: each[1] or "", match[2])


def _format_snippet(email_id: str, snippet: search_pb2.SearchSnippet, subject: str) -> JsonObject:
    body = snippet.body
    start = 0
    end = len(body.text)
    while len((preview := _mark_matches(body, start, end)).encode()) > _PREVIEW_MAX_BYTES:
        start = max(0, body.matches[0].start - _PREVIEW_LEAD_CHARS)
        end -= 8
    marked_subject = _mark_subject(snippet.subject, subject)
    return {"emailId": email_id, "subject": marked_subject, "preview": preview or None}


def _mark_subject(stored: search_pb2.Excerpt, subject: str) -> str | None:
    """Mark the matches in the subject of the Email, because a node reads the first of several."""
    needles = excerpts.fold_needles(stored.text[each.start : each.end] for each in stored.matches)
    excerpt = excerpts.build_excerpt(subject, needles)
    if excerpt is None:
        return None
    matches = [search_pb2.TextRange(start=start, end=end) for start, end in excerpt.matches]
    text = excerpt.text.encode(errors="replace").decode()  # Protobuf rejects lone surrogates.
    return _mark_matches(search_pb2.Excerpt(text=text, matches=matches), 0, len(text))


def _mark_matches(excerpt: search_pb2.Excerpt, start: int, end: int) -> str:
    text = excerpt.text[:end]
    escape = partial(html.escape, quote=False)
    pieces = []
    for match in excerpt.matches:
        if match.start < end:
            pieces.append(escape(text[start : match.start]))
            pieces.append(f"<mark>{escape(text[match.start : match.end])}</mark>")
            start = match.end
    return "".join(pieces) + escape(text[start:])
