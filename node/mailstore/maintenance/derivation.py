"""Finds mail whose Derived was made by older rules, and replaces it.

The leader of a shard walks through all its mail once for each version of the rules, makes anew what
is older, and has every replica store the same bytes. How far it got is stored with them, so the
next leader goes on there.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import prefix_of
from mailraft.node.mailstore.transaction import Context
from mailraft.v1 import message_pb2

MESSAGES_MAX = 16  # of a step
ROWS_MAX = 200  # looked at in a step: about 1 ms
END = keys.SHARD_ROWS  # behind all mail


class Step(NamedTuple):
    """Of one account, mail that older rules were used for. All before `done_before` is new then."""

    account_id: str
    messages: list[record_pb2.MessageRecord]
    done_before: bytes


def done_before(view: View, parser_version: int) -> bytes:
    """Where to go on with these rules, or newer ones."""
    stored = view.get(keys.DERIVATION)
    record = record_pb2.DerivationRecord.FromString(stored or b"")
    if record.parser_version > parser_version:
        return END
    return record.done_before if record.parser_version == parser_version else b""


def next_step(view: View, parser_version: int, start: bytes) -> Step:
    looked_at = 0
    while key := next(view.scan(start, END), (b"", b""))[0]:
        account = keys.account_of(key)
        prefix = key[: keys.ACCOUNT_HEADER_BYTES + len(account)]
        found: list[record_pb2.MessageRecord] = []
        for row, message in _messages(view, prefix, start):
            looked_at += 1
            if message_pb2.Derived.FromString(message.derived).parser_version < parser_version:
                found.append(message)
            if len(found) == MESSAGES_MAX or looked_at >= ROWS_MAX:
                return Step(account.decode(), found, row + b"\0")
        start = keys.after(prefix)
        looked_at += 1
        if found or looked_at >= ROWS_MAX:
            return Step(account.decode(), found, start)
    return Step("", [], END)


def _messages(
    view: View, prefix: bytes, start: bytes
) -> Iterator[tuple[bytes, record_pb2.MessageRecord]]:
    """Of an account, those that can be undeleted too."""
    first = keys.message_record(prefix)
    for key, value in view.scan(max(start, first), keys.after(first[:-8])):
        yield key, record_pb2.MessageRecord.FromString(value)
    first = keys.expunged(prefix)
    for key, value in view.scan(max(start, first), keys.after(first[:-8])):
        yield key, record_pb2.ExpungedRecord.FromString(value).message


def replace(context: Context, command: command_pb2.Command) -> command_pb2.Reply:
    """The command that came of a step."""
    asked, txn = command.derive_again, context.txn
    prefix = prefix_of(asked.account_id) if asked.account_id else b""
    for each in asked.messages:
        message = txn.edit(keys.message_record(prefix, each.message), record_pb2.MessageRecord)
        if message is None:
            row = txn.edit(keys.expunged(prefix, each.message), record_pb2.ExpungedRecord)
            message = None if row is None else row.message
        if message is not None:
            message.derived = each.derived
    record = txn.edit_or_new(keys.DERIVATION, record_pb2.DerivationRecord)
    record.parser_version, record.done_before = asked.parser_version, asked.done_before
    outcome = command_pb2.ChoreOutcome(count=len(asked.messages))
    return command_pb2.Reply(format=rules.FORMAT, chore=outcome)
