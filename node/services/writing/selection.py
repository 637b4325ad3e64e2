"""Converts the message selector of a request, and reports the part that was not processed.

One command changes at most 1,000 messages. A selector by id cannot exceed that limit. A selector by
UID or by thread can, and the response then has a selector for the rest.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import uid_sets
from mailraft.node.services import validate
from mailraft.node.services.reading import thread_members
from mailraft.v1 import common_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import limits, tokens

# The maximum number of UID ranges in one command. Further ranges are reported as remaining.
PAIRS_MAX = 1_000


class ParsedSelector(NamedTuple):
    """A validated MessageSelector, with the part of it that fits in one command."""

    selection: command_pb2.Selection
    content: bytes  # The serialized selector, for the request's fingerprint.
    unknown_ids: Sequence[str] = ()  # Malformed ids, which cannot match any message.
    uid_set: common_pb2.UidSet | None = None
    pairs: Sequence[tuple[int, int]] = ()
    thread: common_pb2.ThreadSelector | None = None

    def list_not_found_ids(self, numbers: Iterable[int]) -> list[str]:
        return [*self.unknown_ids, *map(tokens.format_message_id, numbers)]

    def compute_remaining(self, resume_uid: int) -> common_pb2.UidSet | None:
        """Return the requested UIDs that the command did not process, or None if there are none.

        `resume_uid` is the first UID that the command did not reach, or 0 if it processed all its
        ranges.
        """
        rest: list[tuple[int, int]] = []
        if resume_uid:
            requested = self.pairs[:PAIRS_MAX]
            rest = [
                (max(first, resume_uid), last) for first, last in requested if last >= resume_uid
            ]
        rest += self.pairs[PAIRS_MAX:]
        if self.uid_set is None or not rest:
            return None
        return common_pb2.UidSet(
            mailbox_id=self.uid_set.mailbox_id,
            uid_validity=self.uid_set.uid_validity,
            ranges=[number for pair in rest for number in pair],
        )

    def report_thread(
        self,
        response: pb.ModifyKeywordsResponse | pb.MoveMessagesResponse,
        selected: int,
        resume_message: int,
    ) -> None:
        """Complete the response to a selection by thread, given the number of selected messages."""
        assert self.thread is not None
        del response.not_found_ids[:]  # The caller has not named any message.
        if resume_message:
            response.remaining_thread.CopyFrom(self.thread)
            response.remaining_thread.cursor = tokens.format_message_id(resume_message)
        elif not selected:
            response.not_found_ids.append(self.thread.thread_id)


def parse_selector(
    requested: common_pb2.MessageSelector, *, accepts_thread: bool = False
) -> ParsedSelector:
    """Validate the message selector of a request and convert it for a command.

    Raises BAD_FIELD, or MAILBOX_NOT_FOUND if the mailbox id of a UID set is malformed.
    """
    content = requested.SerializeToString(deterministic=True)
    match requested.WhichOneof("selector"):
        case "ids":
            numbers, unknown = parse_message_ids(requested.ids, "messages.ids")
            return ParsedSelector(command_pb2.Selection(messages=numbers), content, unknown)
        case "uid_set":
            pairs = validate.parse_uid_set(requested.uid_set, "messages.uid_set")
            selection = command_pb2.Selection()
            selection.uids.mailbox = validate.parse_mailbox_id(requested.uid_set.mailbox_id)
            selection.uids.uid_validity = requested.uid_set.uid_validity
            for pair in pairs[:PAIRS_MAX]:
                selection.uids.ranges.extend(pair)
            return ParsedSelector(selection, content, (), requested.uid_set, pairs)
        case "thread" if accepts_thread:
            _check_thread(requested.thread)
            selection = command_pb2.Selection(is_thread=True)
            return ParsedSelector(selection, content, thread=requested.thread)
        case "thread":
            raise validate.bad_field_error(
                "messages.thread", "is accepted only by ModifyKeywords and MoveMessages"
            )
        case _:
            raise validate.bad_field_error("messages", "either ids or uid_set must be set")


def _check_thread(selector: common_pb2.ThreadSelector) -> None:
    thread_members.check_selection(selector.thread_id, selector.trash, "messages.thread.")
    if not selector.cursor:
        return
    try:
        tokens.parse_message_id(selector.cursor)
    except ValueError:
        raise validate.bad_field_error(
            "messages.thread.cursor", "must be empty or come from remaining_thread"
        ) from None


def parse_message_ids(requested: common_pb2.MessageIds, field: str) -> tuple[list[int], list[str]]:
    """Parse message ids, and return their numbers and a list of the malformed ids."""
    if not 1 <= len(requested.ids) <= limits.MESSAGES_PER_COMMAND_MAX:
        raise validate.bad_field_error(
            field, f"must contain 1 to {limits.MESSAGES_PER_COMMAND_MAX} ids"
        )
    ids = requested.ids[:]
    validate.check_unique(ids, field)
    numbers, unknown = [], []
    for each in ids:
        try:
            numbers.append(tokens.parse_message_id(each))
        except ValueError:
            unknown.append(each)
    return numbers, unknown


def list_modified_ids(outcome: command_pb2.ChangeOutcome) -> list[str]:
    return [tokens.format_message_id(each.message) for each in outcome.modified]


def list_modified_ranges(outcome: command_pb2.ChangeOutcome) -> list[int]:
    """Return the UIDs that failed the `unchanged_since` test, as a flat list of range bounds.

    IMAP reports them in the MODIFIED response code (RFC 7162 section 3.1.3).
    """
    return uid_sets.to_range_list(each.uid for each in outcome.modified if each.uid)
