"""Tests of invariants 1, 2, 5 and 8 for expunging and undeleting messages."""

import pytest

from mailbox_driver import (
    DAY_MS,
    START_MS,
    Append,
    Copy,
    CreateAccount,
    CreateMailbox,
    DeleteMailbox,
    Driver,
    Expunge,
    MailboxRetention,
    MessageToAppend,
    ModifyKeywords,
    Move,
    ObservedAccount,
    RejectedCall,
    Selector,
    SetQuota,
    Undelete,
    UpdateMailbox,
    expect_success,
)

INBOX, OTHER = "1", "2"
ALL = ((1, 4_294_967_295),)
WINDOW_MS = 7 * DAY_MS  # The default undelete window.


@pytest.fixture(autouse=True)
def four_messages(mail: Driver, alice: str) -> None:
    """Put four messages into the INBOX, and link the second into another mailbox."""
    mail.set_clock(START_MS)
    mail.run(
        CreateMailbox(alice, "Other"),
        Append(alice, tuple(MessageToAppend(b"%d" % n * 5, keywords=("k",)) for n in range(1, 5))),
        Copy(alice, Selector(("2",)), OTHER),
    )


def get_usage(mail: Driver) -> tuple[int, int]:
    """Return the number of bytes and messages that count against alice's quota."""
    seen = mail.account("alice")
    assert isinstance(seen, ObservedAccount)
    return seen.used_bytes, seen.used_messages


def list_ids(mail: Driver, mailbox: str) -> list[str]:
    """Return the ids of the messages in one of alice's mailboxes."""
    return [message.id for message in mail.messages("alice", mailbox)]


def test_expunge_by_uid_affects_one_mailbox(mail: Driver, alice: str) -> None:
    """An expunge by UID keeps a message that is also in another mailbox and destroys the rest."""
    expunged = expect_success(
        mail.run(Expunge(alice, Selector(mailbox=INBOX, uids=((1, 2), (4, 9)))))[0]
    )
    assert (expunged.destroyed, expunged.vanished) == (("1", "4"), ((1, 2), (4, 4)))
    assert (list_ids(mail, INBOX), list_ids(mail, OTHER)) == (["3"], ["2"])
    assert get_usage(mail) == (10, 2)
    mail.audit()


def test_expunge_by_id_affects_all_mailboxes(mail: Driver, alice: str) -> None:
    """An expunge by id removes a message from all its mailboxes and reports unknown ids."""
    expunged = expect_success(mail.run(Expunge(alice, Selector(("2", "77"))))[0])
    assert (expunged.destroyed, expunged.missing) == (("2",), ("77",))
    assert (list_ids(mail, INBOX), list_ids(mail, OTHER)) == (["1", "3", "4"], [])
    mail.audit()


def test_only_deleted_expunges_flagged_messages(mail: Driver, alice: str) -> None:
    """`only_deleted` expunges the messages flagged Deleted in that mailbox (RFC 9051, 6.4.9)."""
    mail.run(ModifyKeywords(alice, Selector(mailbox=INBOX, uids=((2, 3),)), deleted=True))
    (there,) = mail.run(Expunge(alice, Selector(mailbox=OTHER, uids=ALL), only_deleted=True))
    assert expect_success(there).vanished == ()
    (here,) = mail.run(Expunge(alice, Selector(mailbox=INBOX, uids=ALL), only_deleted=True))
    assert (expect_success(here).destroyed, expect_success(here).vanished) == (("3",), ((2, 3),))
    by_id = Expunge(alice, Selector(("1",)), only_deleted=True)
    assert mail.run(by_id) == [RejectedCall("BAD_FIELD")]
    mail.audit()


def test_uids_are_never_reused(mail: Driver, alice: str) -> None:
    """A UID is not reused after an expunge, after emptying the mailbox, or by an undelete."""
    mail.run(Expunge(alice, Selector(("4",))), Append(alice, (MessageToAppend(b"five"),)))
    assert mail.uids(alice, INBOX) == [(1, 3), (5, 5)]
    mail.run(Expunge(alice, Selector(mailbox=INBOX, uids=ALL)))
    mail.run(Undelete(alice, ("4",)), Append(alice, (MessageToAppend(b"seven"),)))
    assert mail.uids(alice, INBOX) == [(6, 7)]
    assert mail.mailboxes(alice)[0].uid_next == 8
    mail.audit()


def test_removing_messages_does_not_change_uidnext(mail: Driver, alice: str) -> None:
    """Expunging, moving out and flagging messages do not change a mailbox's UIDNEXT."""
    mail.run(
        Expunge(alice, Selector(("4",))),
        Move(alice, Selector(("3",)), OTHER, source=INBOX),
        ModifyKeywords(alice, Selector(("1",)), add=("x",)),
    )
    assert [mailbox.uid_next for mailbox in mail.mailboxes(alice)] == [5, 3]


def test_expunge_raises_highest_modseq(mail: Driver, alice: str) -> None:
    """An expunge raises only the affected mailbox's HIGHESTMODSEQ (RFC 7162 section 3.1.2.1)."""
    before = [mailbox.highest_modseq for mailbox in mail.mailboxes(alice)]
    state = expect_success(mail.run(Expunge(alice, Selector(("1",))))[0]).state
    after = [mailbox.highest_modseq for mailbox in mail.mailboxes(alice)]
    assert after == [state.modseq, before[1]]
    assert mail.changes(alice)[-1].changes == (
        ("mailbox", "updated", "1"),
        ("message", "destroyed", "1"),
    )


def test_undelete_restores_the_message(mail: Driver, alice: str) -> None:
    """An undeleted message keeps its id, content, thread, keywords and mailboxes, with new UIDs."""
    before = mail.messages(alice, INBOX)[1]
    mail.run(Expunge(alice, Selector(("2",))))
    assert get_usage(mail) == (15, 3)
    assert expect_success(mail.run(Undelete(alice, ("2",)))[0]).restored == ("2",)
    after = mail.messages(alice, INBOX)[-1]
    assert (after.id, after.blob, after.thread, after.keywords) == (
        before.id,
        before.blob,
        before.thread,
        before.keywords,
    )
    assert (after.uid, list_ids(mail, OTHER)) == (5, ["2"])
    assert mail.fetch(alice, after.blob) == b"22222"
    assert get_usage(mail) == (20, 4)
    mail.audit()


def test_undelete_by_time_and_mailbox(mail: Driver, alice: str) -> None:
    """An undelete by time and mailbox restores only matching messages, newest first."""
    mail.run(Expunge(alice, Selector(("1",))))
    mail.set_clock(START_MS + 1000)
    mail.run(Expunge(alice, Selector(("2", "3"))))
    (outcome,) = mail.run(Undelete(alice, since_ms=START_MS + 1000, mailbox=INBOX, target=OTHER))
    assert expect_success(outcome).restored == ("3", "2")
    assert list_ids(mail, OTHER) == ["3", "2"]
    (rest,) = mail.run(Undelete(alice))
    assert expect_success(rest).restored == ("1",)
    mail.audit()


def test_undelete_from_a_deleted_mailbox_uses_the_inbox(mail: Driver, alice: str) -> None:
    """A message whose mailbox was deleted is restored to the INBOX, within that one's window."""
    mail.run(UpdateMailbox(alice, OTHER, rule=MailboxRetention(undelete_window_ms=2 * WINDOW_MS)))
    mail.run(Move(alice, Selector(("4",)), OTHER, source=INBOX))
    mail.run(DeleteMailbox(alice, OTHER, force=True))
    assert list_ids(mail, INBOX) == ["1", "2", "3"]
    mail.set_clock(START_MS + WINDOW_MS + DAY_MS)
    assert expect_success(mail.run(Undelete(alice, ("4",)))[0]).restored == ("4",)
    assert list_ids(mail, INBOX) == ["1", "2", "3", "4"]
    mail.audit()


def test_undelete_needs_quota(mail: Driver, alice: str) -> None:
    """An undelete that would exceed the quota is rejected entirely."""
    mail.run(Expunge(alice, Selector(("1", "3"))), SetQuota(alice, quota_bytes=19))
    assert mail.run(Undelete(alice, ("1", "3"))) == [RejectedCall("OVER_QUOTA")]
    assert get_usage(mail) == (10, 2)
    assert expect_success(mail.run(Undelete(alice, ("1",)))[0]).restored == ("1",)
    mail.audit()


def test_the_undelete_window_ends(mail: Driver, alice: str) -> None:
    """A message can be undeleted until its window ends, and not afterwards even if unpurged."""
    mail.run(Expunge(alice, Selector(("1", "3"))))
    mail.set_clock(START_MS + WINDOW_MS - 1)
    assert expect_success(mail.run(Undelete(alice, ("1",)))[0]).restored == ("1",)
    mail.set_clock(START_MS + WINDOW_MS)
    assert expect_success(mail.run(Undelete(alice, ("3",)))[0]).missing == ("3",)
    assert expect_success(mail.run(Undelete(alice))[0]).restored == ()
    mail.audit()


def test_expired_messages_are_purged(mail: Driver, alice: str) -> None:
    """After the undelete window, an expunged message and its body are removed from storage."""
    mail.run(Expunge(alice, Selector(("1", "3"))))
    assert mail.run_maintenance() == 0
    mail.set_clock(START_MS + WINDOW_MS + DAY_MS)
    assert mail.run_maintenance() > 0
    assert mail.run_maintenance() == 0
    assert mail.body_count() == 4
    mail.set_clock(START_MS + WINDOW_MS + 2 * DAY_MS)
    mail.run_maintenance()
    assert mail.body_count() == 2
    mail.audit()


def test_an_undelete_window_of_zero_keeps_nothing(mail: Driver, alice: str) -> None:
    """A zero undelete window purges a message at once, unless another of its mailboxes has one."""
    mail.run(UpdateMailbox(alice, INBOX, rule=MailboxRetention(undelete_window_ms=0)))
    mail.run(Expunge(alice, Selector(("1", "2"))))
    outcome = expect_success(mail.run(Undelete(alice, ("1", "2")))[0])
    assert (outcome.restored, outcome.missing) == (("2",), ("1",))
    mail.audit()


def test_recoverable_messages_are_bounded_by_the_quota(mail: Driver) -> None:
    """The expunged messages that an account keeps for undeletion never exceed its quota."""
    mail.run(CreateAccount("small", quota_bytes=10))
    for number in range(5):
        mail.run(
            Append("small", (MessageToAppend(b"12345"),)),
            Expunge("small", Selector((str(number + 1),))),
        )
    assert expect_success(mail.run(Undelete("small"))[0]).restored == ("2", "1")
    mail.audit()


def test_an_undeleted_message_is_reported_as_created(mail: Driver, alice: str) -> None:
    """The change feed records an expunge as destroyed and the following undelete as created."""
    mail.run(Expunge(alice, Selector(("1",))), Undelete(alice, ("1",)))
    expunged, back = mail.changes(alice)[-2:]
    assert ("message", "destroyed", "1") in expunged.changes
    assert ("message", "created", "1") in back.changes


@pytest.mark.slow
def test_expunging_proceeds_in_batches(mail: Driver, alice: str) -> None:
    """One command expunges at most 1,000 messages and returns the UID at which to continue."""
    for _ in range(5):
        mail.run(Append(alice, tuple(MessageToAppend(b"x") for _ in range(240))))
    everything = Expunge(alice, Selector(mailbox=INBOX, uids=ALL))
    first = expect_success(mail.run(everything)[0])
    assert (first.vanished, first.resume_uid) == (((1, 1000),), 1001)
    mail.audit()
    assert expect_success(mail.run(everything)[0]).resume_uid == 0
    assert mail.messages(alice, INBOX) == []
    mail.audit()
