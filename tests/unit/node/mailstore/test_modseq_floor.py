"""Tests that a MODSEQ which was raised during an import from another server is never lowered."""

import itertools

from dict_view import DictView
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Entry, EntryKind, Proposal
from mailraft.node.mailstore import renumber, rules
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.maintenance import task_queue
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


def make_raised_shard() -> DictView:
    """Return a shard in which the MODSEQ of an existing account has just been raised."""
    view = DictView({})
    apply(view, START_MS, create_account={"account_id": "alice"})
    update = {"account_id": "alice", "mailbox": 1, "modseq_floor": FLOOR}
    apply(view, LATER_MS, update_mailbox=update)
    return view


def test_trimming_older_changes_keeps_the_floor() -> None:
    """Trimming keeps the MODSEQ floor, so old clients never get an incomplete expunge list."""
    view = make_raised_shard()
    due_ms = queries.get_account(view, "alice").trim_due_ms
    task = {"account_id": "alice", "kind": task_queue.TRIM_CHANGES, "due_ms": due_ms}
    apply(view, due_ms + 1, do_chore={**task, "keep_modseq_floor": True})
    account = queries.get_account(view, "alice")
    assert account.trim_due_ms > due_ms
    assert account.trimmed_modseq == FLOOR


def test_a_forced_recovery_does_not_lower_the_modseq() -> None:
    """A forced recovery raises a MODSEQ even if it is already above the recovery's floor."""
    view = make_raised_shard()
    view.apply(renumber.compute_effects(view, 2**40))
    account = queries.get_account(view, "alice")
    assert account.modseq == queries.get_mailbox(view, "alice", 1).highest_modseq > FLOOR + 2**39


def test_a_shard_watcher_gets_the_changes_before_the_jump() -> None:
    """The shard change feed includes the changes from before and after a MODSEQ jump."""
    changes, _ = changes_shard.list_changes_since(make_raised_shard(), "alice", START_MS, 0)
    assert {each.state.modseq for each in changes} == {1, FLOOR + 1}
