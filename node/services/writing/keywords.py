"""The ModifyKeywords RPC, which changes the flags and keywords of messages."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from mailraft.internal.v1 import command_pb2
from mailraft.node.services import validate
from mailraft.node.services.base import GroupHandler, HandlerCall
from mailraft.node.services.reading.query_runner import QueryRunner
from mailraft.node.services.writing import mutations, selection, thread_selection
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import tokens

_ACTION = "modify_keywords"


class KeywordHandler:
    def __init__(self, runner: QueryRunner) -> None:
        self.ModifyKeywords = GroupHandler(partial(_modify_keywords, runner))


async def _modify_keywords(
    runner: QueryRunner, requests: Sequence[pb.ModifyKeywordsRequest], call: HandlerCall
) -> list[pb.ModifyKeywordsResponse | Exception]:
    """Commit the keyword changes of several requests together, each with its own outcome."""
    outcomes: dict[int, pb.ModifyKeywordsResponse | Exception] = {}
    selectors: dict[int, selection.ParsedSelector] = {}  # These are of the valid requests.
    writes = []
    for index, request in enumerate(requests):
        await call.step.checkpoint()
        try:
            mutations.validate_request(request)
            selector = selection.parse_selector(request.messages, accepts_thread=True)
            action = _build_action(request, selector)
            fingerprint = mutations.fingerprint_action(_ACTION, action, selector.content)
            if selector.thread is not None:
                select = thread_selection.select_for_keywords
                action = await thread_selection.resolve(runner, request, action, select, call)
            writes.append(mutations.prepare_write(request, call, _ACTION, action, fingerprint))
            selectors[index] = selector
        except Exception as error:  # noqa: BLE001 - it is the outcome of this request
            outcomes[index] = error
    results = await mutations.commit_writes(writes, call)
    for (index, selector), result in zip(selectors.items(), results, strict=True):
        if isinstance(result, Exception):
            outcomes[index] = result
        else:
            outcomes[index] = await _build_response(result, selector, call)
    return [outcomes[index] for index in range(len(requests))]


async def _build_response(
    result: mutations.WriteResult, selector: selection.ParsedSelector, call: HandlerCall
) -> pb.ModifyKeywordsResponse:
    if result.is_pending:
        return pb.ModifyKeywordsResponse(served=result.served)
    outcome = result.reply.changed
    # Assigning fields is faster than passing them to the constructor.
    response = pb.ModifyKeywordsResponse()
    response.state = result.state
    response.served.CopyFrom(result.served)
    for changed in outcome.changed[:]:
        await call.step.checkpoint()
        _fill_keyword_change(changed, response.changed.add())
    if outcome.modified:
        response.modified_ids.extend(selection.list_modified_ids(outcome))
        response.modified_ranges.extend(selection.list_modified_ranges(outcome))
    if not_found := selector.list_not_found_ids(outcome.not_found[:]):
        response.not_found_ids.extend(not_found)
    if (remaining := selector.compute_remaining(outcome.resume_uid)) is not None:
        response.remaining.CopyFrom(remaining)
    if selector.thread is not None:
        selected = len(outcome.changed) + len(outcome.modified)
        selector.report_thread(response, selected, outcome.resume_message)
    return response


def _build_action(
    request: pb.ModifyKeywordsRequest, selector: selection.ParsedSelector
) -> command_pb2.ModifyKeywords:
    add = validate.normalize_keywords(request.add[:], "add")
    remove = validate.normalize_keywords(request.remove[:], "remove")
    action = command_pb2.ModifyKeywords(
        account_id=request.account_id, messages=selector.selection, add=add, remove=remove
    )
    if request.HasField("replace"):
        action.replace = True
        action.keywords.extend(
            validate.normalize_keywords(request.replace.keywords, "replace.keywords")
        )
    if not set(add).isdisjoint(remove):
        raise validate.bad_field_error("add", "a keyword cannot be both added and removed")
    if action.replace and (add or remove):
        raise validate.bad_field_error("replace", "cannot be combined with add or remove")
    if request.HasField("unchanged_since"):
        action.unchanged_since = request.unchanged_since
    if request.HasField("deleted"):
        if selector.uid_set is None:
            raise validate.bad_field_error(
                "deleted", "requires a selection by UID, because the Deleted flag is per mailbox"
            )
        action.deleted = request.deleted
    return action


def _fill_keyword_change(
    changed: command_pb2.ChangedMessage, keyword_change: pb.KeywordChange
) -> None:
    keyword_change.message_id = tokens.format_message_id(changed.message)
    keyword_change.modseq, keyword_change.uid, keyword_change.deleted = (
        changed.modseq,
        changed.uid,
        changed.deleted,
    )
    keyword_change.keywords.extend(changed.keywords[:])
