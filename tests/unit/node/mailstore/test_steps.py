"""Tests that a command's `step_messages` sets the batch size of maintenance steps."""

import pytest

from apply_driver import ApplyDriver
from mailbox_driver import START_MS, CreateAccount, CreateMailbox
from mailraft.internal.v1.command_pb2 import Command
from mailraft.node.common.interfaces import Proposal
from mailraft.node.mailstore.maintenance import task_queue


@pytest.mark.parametrize(
    ("messages", "step", "left"),
    [(1_002, 400, [602, 202, 0]), (1_002, 0, [2, 0]), (1_002, 5_000, [2, 0]), (1_000, 400, [0])],
)
def test_a_deleted_mailbox_is_emptied_in_batches_of_the_given_size(messages, step, left):
    """A deleted mailbox is emptied in batches of `step_messages`, capped at 1,000.

    A mailbox with at most 1,000 messages is emptied by the delete command itself.
    """
    mail = ApplyDriver()
    mail.run(CreateAccount("ann"), CreateMailbox("ann", "A"))
    items = [
        {"body": {"ordinal": number, "sha256": bytes(32)}, "targets": [{"mailbox": 2}]}
        for number in range(messages // 2)
    ]
    half = Proposal(Command(append={"account_id": "ann", "items": items}), (b"",) * len(items))
    mail.propose(half, half)
    due, usage = [Command(delete_mailbox={"account_id": "ann", "mailbox": 2, "force": True})], []
    while due:
        due[0].step_messages = step
        mail.propose(Proposal(due[0]))
        usage.append(mail.account("ann").used_messages)
        due = task_queue.list_due_commands(mail.view, START_MS, 1)
    assert usage == left
