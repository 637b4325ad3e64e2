"""Tests of invariants 5 and 14 over time: retention, body collection and history trimming."""

import pytest

from apply_driver import ApplyDriver
from mailbox_driver import (
    DAY_MS,
    START_MS,
    Append,
    CallRecipient,
    CreateAccount,
    CreateMailbox,
    DeleteMailbox,
    Deliver,
    Driver,
    Expunge,
    MailboxRetention,
    MessageToAppend,
    Move,
    ObservedAccount,
    Selector,
    Success,
    Undelete,
    UpdateMailbox,
    request_id,
)
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import changes
from mailraft.v1 import error_pb2

INBOX, OTHER = "1", "2"
HOUR_MS = 3600 * 1000
ALL = ((1, 4_294_967_295),)


@pytest.fixture(autouse=True)
def clock(mail: Driver, alice: str) -> None:
    """Set the clock to a fixed time, and create a second mailbox."""
    mail.set_clock(START_MS)
    mail.run(CreateMailbox(alice, "Other"))


def list_ids(mail: Driver, mailbox: str) -> list[str]:
    """Return the ids of the messages in one of alice's mailboxes."""
    return [message.id for message in mail.messages("alice", mailbox)]


# ---- Retention -----------------------------------------------------------------------------------


def test_retention_expunges_by_age(mail: Driver, alice: str) -> None:
    """Retention by age counts from when a message entered the mailbox, and can be undone.

    The internal date is ignored, and moving a message back in restarts its age.
    """
    mail.run(UpdateMailbox(alice, INBOX, rule=MailboxRetention(expunge_after_ms=2 * DAY_MS)))
    mail.run(Append(alice, (MessageToAppend(b"old", received_ms=5), MessageToAppend(b"moved"))))
    mail.run(Move(alice, Selector(("2",)), OTHER, source=INBOX))
    mail.set_clock(START_MS + DAY_MS)
    mail.run_maintenance()
    mail.run(Append(alice, (MessageToAppend(b"new", received_ms=5),)))
    mail.run(Move(alice, Selector(("2",)), INBOX, source=OTHER))
    assert list_ids(mail, INBOX) == ["1", "3", "2"]
    mail.set_clock(START_MS + 2 * DAY_MS)
    mail.run_maintenance()
    assert list_ids(mail, INBOX) == ["3", "2"]
    mail.audit()
    assert isinstance(mail.run(Undelete(alice, ("1",)))[0], Success)
    assert list_ids(mail, INBOX) == ["3", "2", "1"]


def test_retention_expunges_by_count(mail: Driver, alice: str) -> None:
    """Retention by count expunges the oldest messages, and applies to later arrivals too."""
    mail.run(UpdateMailbox(alice, INBOX, rule=MailboxRetention(messages_max=2)))
    mail.run(Append(alice, tuple(MessageToAppend(b"x") for _ in range(5))))
    mail.run_maintenance()
    assert list_ids(mail, INBOX) == ["4", "5"]
    mail.run(Append(alice, (MessageToAppend(b"y"),)))
    mail.set_clock(START_MS + HOUR_MS)
    mail.run_maintenance()
    assert list_ids(mail, INBOX) == ["5", "6"]
    mail.audit()


@pytest.mark.slow
def test_retention_proceeds_in_batches(mail: Driver, alice: str) -> None:
    """One maintenance step of a retention rule expunges at most 1,000 messages."""
    assert isinstance(mail, ApplyDriver)
    for _ in range(11):
        mail.run(Append(alice, tuple(MessageToAppend(b"x") for _ in range(200))))
    mail.run(UpdateMailbox(alice, INBOX, rule=MailboxRetention(messages_max=7)))
    sizes = []
    for _ in range(3):
        mail.step()
        mail.audit()
        sizes.append(mail.mailboxes(alice)[0].total)
    assert sizes == [1200, 200, 7]


def test_a_replaced_retention_rule_expunges_nothing(mail: Driver, alice: str) -> None:
    """A retention rule has no effect after it is replaced or removed, or its mailbox is deleted."""
    mail.run(
        CreateMailbox(alice, "Third", rule=MailboxRetention(expunge_after_ms=HOUR_MS)),
        UpdateMailbox(alice, INBOX, rule=MailboxRetention(expunge_after_ms=HOUR_MS)),
        UpdateMailbox(alice, OTHER, rule=MailboxRetention(expunge_after_ms=HOUR_MS)),
        Append(alice, (MessageToAppend(b"x", mailboxes=(INBOX, OTHER)),)),
        UpdateMailbox(alice, INBOX, rule=MailboxRetention(expunge_after_ms=9 * DAY_MS)),
        UpdateMailbox(alice, OTHER, rule=MailboxRetention()),
        DeleteMailbox(alice, "3"),
    )
    mail.set_clock(START_MS + DAY_MS)
    steps = mail.run_maintenance()
    if isinstance(mail, ApplyDriver):  # On a node, the accounts of other tests have tasks too.
        assert steps == 1, "only the rule of the INBOX has a task"
    mail.audit()
    assert (list_ids(mail, INBOX), list_ids(mail, OTHER)) == (["1"], ["1"])
    mail.set_clock(START_MS + 9 * DAY_MS)
    mail.run_maintenance()
    assert (list_ids(mail, INBOX), list_ids(mail, OTHER)) == ([], ["1"])


# ---- Bodies --------------------------------------------------------------------------------------


def test_no_unreferenced_body_outlives_its_grace(mail: Driver, alice: str) -> None:
    """Unreferenced bodies are removed after the grace period, and referenced bodies are kept.

    This covers the bodies of rejected messages, of retries and of purged messages.
    """
    mail.run(
        CreateAccount("bob"),
        UpdateMailbox(alice, INBOX, rule=MailboxRetention(undelete_window_ms=0)),
    )
    deliver = Deliver(
        b"shared",
        (CallRecipient(alice), CallRecipient("bob"), CallRecipient("nobody")),
        request=request_id(1),
    )
    mail.run(deliver)
    mail.run(
        deliver,
        Append("nobody", (MessageToAppend(b"refused"),)),
        Append(alice, (MessageToAppend(b"mine"),)),
    )
    mail.run(Expunge(alice, Selector(("1", "2"))))
    assert mail.body_count() == 4
    mail.audit()
    mail.set_clock(START_MS + rules.BODY_GRACE_MS - 1)
    assert mail.run_maintenance() == 0
    mail.set_clock(START_MS + rules.BODY_GRACE_MS)
    mail.run_maintenance()
    assert mail.body_count() == 1
    assert mail.fetch("bob", mail.messages("bob", INBOX)[0].blob) == b"shared"
    mail.audit()


def test_no_referenced_body_is_missing(mail: Driver, alice: str) -> None:
    """Every listed message can be fetched throughout expunges, undeletes and body collection."""
    mail.run(Append(alice, tuple(MessageToAppend(b"%d" % n) for n in range(6))))
    mail.run(Expunge(alice, Selector(("1", "2", "3"))))
    for day in range(0, 30, 3):
        mail.set_clock(START_MS + day * DAY_MS)
        mail.run_maintenance()
        if day == 3:
            mail.run(Undelete(alice, ("2",)))
        mail.audit()
        for message in mail.messages(alice, INBOX):
            assert isinstance(mail.fetch(alice, message.blob), bytes)
    assert list_ids(mail, INBOX) == ["4", "5", "6", "2"]
    assert mail.body_count() == 4


def test_body_collection_proceeds_in_batches(mail: Driver, alice: str) -> None:
    """One command collects at most 1,000 bodies."""
    assert isinstance(mail, ApplyDriver)
    mail.run(UpdateMailbox(alice, INBOX, rule=MailboxRetention(undelete_window_ms=0)))
    for _ in range(6):
        mail.run(Append(alice, tuple(MessageToAppend(b"x") for _ in range(200))))
    for _ in range(2):
        mail.run(Expunge(alice, Selector(mailbox=INBOX, uids=ALL)))
    mail.set_clock(START_MS + DAY_MS)
    mail.step()
    assert mail.body_count() == 200
    mail.audit()
    mail.step()
    assert mail.body_count() == 0


# ---- Changes -------------------------------------------------------------------------------------


def follow_changes(mail: ApplyDriver, modseq: int) -> int:
    """Return the MODSEQ that the changes since `modseq` reach, or 0 for STATE_TOO_OLD."""
    try:
        return changes.list_changes(
            mail.view, "alice", changes.ChangePosition(modseq), None, 1000
        ).position.modseq
    except MailstoreError as error:
        return 0 if error.reason == error_pb2.ERROR_REASON_STATE_TOO_OLD else -1


def test_changes_are_retained_for_thirty_days(mail: Driver, alice: str) -> None:
    """Changes are complete for thirty days; older states get all changes or STATE_TOO_OLD."""
    assert isinstance(mail, ApplyDriver)
    states = []
    for day in range(0, 100, 5):
        now = START_MS + day * DAY_MS
        mail.set_clock(now)
        mail.run(
            Append(alice, (MessageToAppend(b"x"),)), Expunge(alice, Selector((str(day // 5 + 1),)))
        )
        seen = mail.account(alice)
        assert isinstance(seen, ObservedAccount)
        states.append((now, seen.state.modseq))
        mail.run_maintenance()
        mail.audit()
        for then, modseq in states:
            reached_modseq = follow_changes(mail, modseq)
            assert reached_modseq == seen.state.modseq or (
                reached_modseq == 0 and now - then > 30 * DAY_MS
            )
    assert states[-1][0] - START_MS > 60 * DAY_MS
    assert len(mail.changes(alice)) < 20


def test_an_idle_account_needs_no_maintenance(mail: Driver, alice: str) -> None:
    """Once an idle account's history has been trimmed, no maintenance is scheduled for it."""
    mail.run(Append(alice, (MessageToAppend(b"x"),)), Expunge(alice, Selector(("1",))))
    for day in range(0, 400, 10):
        mail.set_clock(START_MS + day * DAY_MS)
        mail.run_maintenance()
    assert mail.changes(alice) == []
    mail.set_clock(START_MS + 10_000 * DAY_MS)
    assert mail.run_maintenance() == 0
    mail.run(Append(alice, (MessageToAppend(b"y"),)))
    assert len(mail.changes(alice)) == 1
    mail.audit()
