"""Which messages a change is about, and which of them are left for the next call.

A command touches at most 1,000 messages. A selector by ids holds no more; one by UIDs may, and then
the response says which UIDs remain.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import uid_sets
from mailraft.node.services import validate
from mailraft.v1 import common_pb2
from mailraft.wire import limits, tokens

# Of one command. What is behind them is for the next call, as what is behind 1,000 messages is.
PAIRS_MAX = 1_000


class Chosen(NamedTuple):
    """A MessageSelector as a command takes it, and what to say of the rest of it."""

    selection: command_pb2.Selection
    content: bytes  # for the fingerprint: all that was asked
    unknown_ids: Sequence[str] = ()  # not of this store: they name nothing
    uid_set: common_pb2.UidSet | None = None
    pairs: Sequence[tuple[int, int]] = ()

    def not_found_ids(self, numbers: Iterable[int]) -> list[str]:
        return [*self.unknown_ids, *map(tokens.message_id, numbers)]

    def remaining(self, resume_uid: int) -> common_pb2.UidSet | None:
        """UIDs that were not reached: from resume_uid (0: none of the command's), and behind it."""
        rest: list[tuple[int, int]] = []
        if resume_uid:
            asked = self.pairs[:PAIRS_MAX]
            rest = [(max(first, resume_uid), last) for first, last in asked if last >= resume_uid]
        rest += self.pairs[PAIRS_MAX:]
        if self.uid_set is None or not rest:
            return None
        return common_pb2.UidSet(
            mailbox_id=self.uid_set.mailbox_id,
            uid_validity=self.uid_set.uid_validity,
            ranges=[number for pair in rest for number in pair],
        )


def chosen(asked: common_pb2.MessageSelector) -> Chosen:
    """Raises BAD_FIELD; MAILBOX_NOT_FOUND for UIDs of what is no mailbox of this store."""
    content = asked.SerializeToString(deterministic=True)
    match asked.WhichOneof("selector"):
        case "ids":
            numbers, unknown = message_ids(asked.ids, "messages.ids")
            return Chosen(command_pb2.Selection(messages=numbers), content, unknown)
        case "uid_set":
            pairs = validate.uid_set(asked.uid_set, "messages.uid_set")
            selection = command_pb2.Selection()
            selection.uids.mailbox = validate.mailbox_id(asked.uid_set.mailbox_id)
            selection.uids.uid_validity = asked.uid_set.uid_validity
            for pair in pairs[:PAIRS_MAX]:
                selection.uids.ranges.extend(pair)
            return Chosen(selection, content, (), asked.uid_set, pairs)
        case _:
            raise validate.bad("messages", "ids or uid_set")


def message_ids(asked: common_pb2.MessageIds, field: str) -> tuple[list[int], list[str]]:
    """Their numbers, and those that name nothing."""
    if not 1 <= len(asked.ids) <= limits.MESSAGES_PER_COMMAND_MAX:
        raise validate.bad(field, f"1 to {limits.MESSAGES_PER_COMMAND_MAX}")
    ids = asked.ids[:]
    validate.unique(ids, field)
    numbers, unknown = [], []
    for each in ids:
        try:
            numbers.append(tokens.parse_message_id(each))
        except ValueError:
            unknown.append(each)
    return numbers, unknown


def modified_ids(outcome: command_pb2.ChangeOutcome) -> list[str]:
    return [tokens.message_id(each.message) for each in outcome.modified]


def modified_ranges(outcome: command_pb2.ChangeOutcome) -> list[int]:
    """By UID: MODIFIED (RFC 7162 section 3.1.3), as pairs."""
    return uid_sets.to_range_list(each.uid for each in outcome.modified if each.uid)
