"""A Driver that applies the same entries to two state machines, which must never differ.

One state machine uses the native core and the other uses only Python.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import driver_outcomes as seen
import mailbox_driver as d
import native_comparison
from dict_view import DictView
from driver_commands import build_proposal
from mailbox_audit import audit
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import (
    DeleteBody,
    Effect,
    Entry,
    EntryKind,
    Proposal,
    RestoreBody,
    View,
)
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries import queries
from mailraft.wire import bodies

_ORDERS = {
    "uid": queries.ListingOrder.UID_ASCENDING,
    "-uid": queries.ListingOrder.UID_DESCENDING,
    "received": queries.ListingOrder.RECEIVED_ASCENDING,
    "-received": queries.ListingOrder.RECEIVED_DESCENDING,
}
_MAINTENANCE_STEPS_MAX = (
    10_000  # more maintenance steps than this at one time indicate an endless loop
)


class AppliedView(View, Protocol):
    """A state machine view to which effects can be applied."""

    def apply(self, effects: Iterable[Effect]) -> None: ...


class ApplyDriver:
    """A `mailbox_driver.Driver` that calls two state machines directly, without a node."""

    def __init__(self) -> None:
        self.views: tuple[AppliedView, AppliedView] = (DictView(), DictView())
        self.machines = (MailStateMachine(), MailStateMachine(native=False))
        self.entries: list[Entry] = []
        self.compressed_bodies: dict[tuple[int, int], bytes] = {}
        # A body is deleted locally when it becomes cold, and again when it is collected.
        self._moved: set[tuple[int, int]] = set()
        self.now_ms = d.START_MS

    @property
    def view(self) -> AppliedView:
        return self.views[0]

    def set_clock(self, time_ms: int) -> None:
        self.now_ms = time_ms

    def run(self, *calls: d.Call) -> list[d.Outcome]:
        proposals = [build_proposal(call, self.now_ms, self._uid_validity) for call in calls]
        return [seen.to_outcome(reply) for reply in self.propose(*proposals)]

    def propose(self, *proposals: Proposal) -> list[command_pb2.Reply]:
        """Apply the proposals as one log entry and return their replies."""
        payload, compressed_bodies = self.machines[0].encode(proposals)
        index = len(self.entries) + 2  # index 1 is the entry that creates the group
        return self.apply(Entry(index, 1, EntryKind.COMMAND, payload, compressed_bodies))

    def apply(self, entry: Entry) -> list[command_pb2.Reply]:
        """Apply an entry to both replicas, and fail if their results differ in any byte."""
        one, other = (
            machine.apply(view, entry)
            for machine, view in zip(self.machines, self.views, strict=True)
        )
        native_comparison.assert_same(one, other)
        for view in self.views:
            view.apply(one.effects)
        self.entries.append(entry)
        for ordinal, compressed_bodies in enumerate(entry.bodies):
            self.compressed_bodies[entry.index, ordinal] = compressed_bodies
        for effect in one.effects:
            if isinstance(effect, DeleteBody):
                position = effect.index, effect.ordinal
                assert position in self.compressed_bodies or position in self._moved
                self.compressed_bodies.pop(position, None)
                if self.view.get(keys.COLD_SHARD) is not None:
                    self._moved.add(position)
            elif isinstance(effect, RestoreBody):
                body = entry.bodies[effect.source_ordinal]
                self.compressed_bodies[effect.index, effect.ordinal] = body
        replies = []
        for reply in one.replies:
            assert isinstance(reply, command_pb2.Reply)
            replies.append(reply)
        return replies

    def run_maintenance(self) -> int:
        for steps in range(_MAINTENANCE_STEPS_MAX):
            due = task_queue.list_due_commands(self.view, self.now_ms, 1)
            if not due:
                return steps
            self.step()
        raise AssertionError("the scheduled maintenance tasks never finish")

    def step(self) -> None:
        """Run one step of the scheduled maintenance tasks."""
        (command,) = task_queue.list_due_commands(self.view, self.now_ms, 1)
        command.time_ms = self.now_ms
        (reply,) = self.propose(Proposal(command))
        assert reply.WhichOneof("outcome") in {"chore", "split"}, reply

    # ---- reads

    def account(self, account: str) -> d.ObservedAccount | d.RejectedCall:
        def read() -> d.ObservedAccount:
            found = queries.get_account(self.view, account)
            state = seen.to_state(queries.get_account_state(self.view, account))
            return d.ObservedAccount(state, found.used_bytes, found.used_messages)

        return _read_or_rejection(read)

    def mailboxes(self, account: str) -> Sequence[d.ObservedMailbox]:
        found: list[record_pb2.MailboxRecord] = []
        after = 0
        while True:
            page, after = queries.list_mailboxes(self.view, account, after, 2)
            found += page
            if not after:
                break
        return [
            seen.to_mailbox(each, queries.list_keywords(self.view, account, each.mailbox))
            for each in found
        ]

    def message(self, account: str, message: str) -> d.ObservedMessage | d.RejectedCall:
        return _read_or_rejection(
            lambda: seen.to_message(queries.get_message(self.view, account, int(message)))
        )

    def messages(
        self, account: str, mailbox: str, *, order: str = "uid", page_size: int = 3
    ) -> Sequence[d.ObservedMessage]:
        found: list[d.ObservedMessage] = []
        cursor = None
        while True:
            listed = queries.get_mailbox(self.view, account, int(mailbox))
            page = queries.list_messages(
                self.view, account, listed, _ORDERS[order], page_size, cursor
            )
            assert len(page.messages) <= page_size
            for record, uid in zip(page.messages, page.uids, strict=True):
                found.append(seen.to_message(record, int(mailbox), uid))
            cursor = page.next_cursor
            if cursor is None:
                return found

    def uids(self, account: str, mailbox: str) -> Sequence[tuple[int, int]]:
        ranges, next_cursor = queries.list_uid_ranges(self.view, account, int(mailbox))
        assert next_cursor == 0
        return ranges

    def fetch(self, account: str, blob: str) -> bytes | d.RejectedCall:
        def read() -> bytes:
            index, ordinal = map(int, blob.split("-"))
            row = queries.get_body(self.view, account, index, ordinal)
            raw = b"".join(
                bodies.decode(self.compressed_bodies[part.index, part.ordinal], part.size_bytes)
                for part in row.parts or (row,)
            )
            assert hashlib.sha256(raw).digest() == row.sha256
            return raw

        return _read_or_rejection(read)

    def changes(self, account: str) -> Sequence[d.Change]:
        start = keys.change(account_key_prefix(account))
        found = []
        for key, value in self.view.scan(start, keys.prefix_end(start[:-8])):
            record = record_pb2.ChangeRecord.FromString(value)
            each = tuple(map(seen.to_change, record.changes))
            found.append(d.Change(keys.U64.unpack(key[-8:])[0], each))
        return found

    def body_count(self) -> int:
        return len(self.compressed_bodies)

    def audit(self) -> None:
        audit(self.view, self.compressed_bodies)

    def _uid_validity(self, account: str, mailbox: int) -> int:
        try:
            return queries.get_mailbox(self.view, account, mailbox).uid_validity
        except MailstoreError:
            return 1


def find_mailbox(
    view: View, account_id: str, names: Sequence[str]
) -> record_pb2.MailboxRecord | None:
    """Return the mailbox whose path from the top level is `names`, or None."""
    listed, next_cursor = queries.list_mailboxes(view, account_id, 0, queries.ROWS_MAX)
    assert not next_cursor
    by_parent_and_name = {(each.parent, each.name): each for each in listed}
    found = None
    for name in names:
        found = by_parent_and_name.get((0 if found is None else found.mailbox, name))
        if found is None:
            return None
    return found


def _read_or_rejection[T](read: Callable[[], T]) -> T | d.RejectedCall:
    try:
        return read()
    except MailstoreError as refused:
        return seen.to_rejection(refused.to_refusal())
