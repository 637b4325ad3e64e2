"""The change log tells when a message gets the Deleted flag in all of its mailboxes."""

from __future__ import annotations

import mailbox_driver as d
from apply_driver import ApplyDriver
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import Proposal
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.queries import changes, queries

ACCOUNT = "alice"
MESSAGE = record_pb2.OBJECT_KIND_MESSAGE
INBOX = 1
FOLDER = 2


def _apply(store, action, *, record_marks=True, **fields):
    fields["account_id"] = ACCOUNT
    command = command_pb2.Command(
        time_ms=store.now_ms, record_marks=record_marks, **{action: fields}
    )
    [reply] = store.propose(Proposal(command, ()))
    assert not reply.HasField("refusal"), reply
    return changes.ChangePosition(reply.state.modseq)


def _list_changes(store, since):
    collector = changes.ChangeCollector(store.view, ACCOUNT, since, {MESSAGE}, 100)
    collector.scan(None, hides_deleted=True)
    return collector.finish().kinds[MESSAGE]


def _create_store(messages):
    store = ApplyDriver()
    store.run(d.CreateAccount(ACCOUNT))
    for _ in range(messages):
        store.run(d.Deliver(b"text", (d.CallRecipient(ACCOUNT),)))
    return store


def _mark(store, numbers, *, deleted=True, **fields):
    marks = [{"mailbox": INBOX, "deleted": deleted}]
    selection = {"messages": numbers}
    return _apply(store, "update_memberships", messages=selection, deleted=marks, **fields)


def test_a_flag_from_an_earlier_release_can_be_cleared():
    """An older command writes the record that it always did, and the message can still return."""
    store = _create_store(1)
    before = changes.ChangePosition(queries.get_account(store.view, ACCOUNT).modseq)
    upgraded = _mark(store, [1], record_marks=False)
    assert _list_changes(store, before).updated == [1]
    _mark(store, [1], deleted=False)
    assert _list_changes(store, upgraded).created == [1]


def test_clearing_a_mailbox_destroys_the_messages_that_are_marked_elsewhere(monkeypatch):
    """A write without an effect can remove a membership before the task reaches it."""
    store = _create_store(2)
    _apply(store, "create_mailbox", name="Folder")
    since = _mark(store, [1, 2], add=[{"mailbox": FOLDER}])
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 1)
    _apply(store, "delete_mailbox", mailbox=FOLDER, force=True)
    assert _list_changes(store, since).destroyed == [1]
    _mark(store, [2])
    store.run_maintenance()
    assert _list_changes(store, since).destroyed == [1, 2]
