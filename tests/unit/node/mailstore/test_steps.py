"""A command says how many messages a step of upkeep takes."""

import pytest

from apply_driver import ApplyDriver
from mailbox_driver import START_MS, CreateAccount, CreateMailbox
from mailraft.internal.v1.command_pb2 import Command
from mailraft.node.common.interfaces import Proposal
from mailraft.node.mailstore.maintenance import chores


@pytest.mark.parametrize(
    ("messages", "step", "left"),
    [(1_002, 400, [602, 202, 0]), (1_002, 0, [2, 0]), (1_002, 5_000, [2, 0]), (1_000, 400, [0])],
)
def test_a_deleted_mailbox_is_cleared_in_such_steps(messages, step, left):
    """Never more than 1,000, as in commands of earlier releases. So many go at once."""
    mail = ApplyDriver()
    mail.run(CreateAccount("ann"), CreateMailbox("ann", "A"))
    items = [
        {"body": {"ordinal": number, "sha256": bytes(32)}, "targets": [{"mailbox": 2}]}
        for number in range(messages // 2)
    ]
    half = Proposal(Command(append={"account_id": "ann", "items": items}), (b"",) * len(items))
    mail.propose(half, half)
    due, seen = [Command(delete_mailbox={"account_id": "ann", "mailbox": 2, "force": True})], []
    while due:
        due[0].step_messages = step
        mail.propose(Proposal(due[0]))
        seen.append(mail.account("ann").used_messages)
        due = chores.due_commands(mail.view, START_MS, 1)
    assert seen == left
