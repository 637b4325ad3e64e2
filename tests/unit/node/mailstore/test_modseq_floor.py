"""Tests that a MODSEQ which was raised during an import from another server is never lowered."""

import itertools

from dict_view import DictView
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Entry, EntryKind, Proposal
from mailraft.node.mailstore import renumber, rules
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.maintenance import chores
from mailraft.node.mailstore.queries import changes_shard, queries

FLOOR = 2**51
START_MS = 1_700_000_000_000
LATER_MS = START_MS + rules.CHANGES_KEPT_MS // 2
_indexes = itertools.count(1)


def apply(view: DictView, time_ms: int, **action: object) -> None:
    """Apply one command and assert that it succeeds."""
    machine = MailStateMachine()
    payload, _ = machine.encode([Proposal(command_pb2.Command(time_ms=time_ms, **action), ())])
    applied = machine.apply(view, Entry(next(_indexes), 1, EntryKind.COMMAND, payload))
    assert not applied.replies[0].HasField("refusal")
    view.apply(applied.effects)


def raised() -> DictView:
    """Return a shard in which the MODSEQ of an existing account has just been raised."""
    view = DictView({})
    apply(view, START_MS, create_account={"account_id": "alice"})
    update = {"account_id": "alice", "mailbox": 1, "modseq_floor": FLOOR}
    apply(view, LATER_MS, update_mailbox=update)
    return view


def test_trimming_older_changes_keeps_the_floor() -> None:
    """Trimming keeps the MODSEQ floor, so old clients never get an incomplete expunge list."""
    view = raised()
    due_ms = queries.account(view, "alice").trim_due_ms
    chore = {"account_id": "alice", "kind": chores.TRIM_CHANGES, "due_ms": due_ms}
    apply(view, due_ms + 1, do_chore={**chore, "keep_modseq_floor": True})
    account = queries.account(view, "alice")
    assert account.trim_due_ms > due_ms
    assert account.trimmed_modseq == FLOOR


def test_a_forced_recovery_does_not_lower_the_modseq() -> None:
    """A forced recovery raises a MODSEQ even if it is already above the recovery's floor."""
    view = raised()
    view.apply(renumber.effects(view, 2**40))
    account = queries.account(view, "alice")
    assert account.modseq == queries.mailbox(view, "alice", 1).highest_modseq > FLOOR + 2**39


def test_a_shard_watcher_gets_the_changes_before_the_jump() -> None:
    """The shard change feed includes the changes from before and after a MODSEQ jump."""
    found, _ = changes_shard.changes_since(raised(), "alice", START_MS, 0)
    assert {each.state.modseq for each in found} == {1, FLOOR + 1}
