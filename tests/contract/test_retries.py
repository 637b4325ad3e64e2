"""Tests of invariant 15: every write can be retried safely with the same request_id."""

import pytest

from mailbox_driver import (
    DAY_MS,
    START_MS,
    Append,
    Call,
    CallRecipient,
    CreateAccount,
    CreateMailbox,
    Deliver,
    DeliveryOutcomes,
    Driver,
    MessageToAppend,
    ObservedAccount,
    RejectedCall,
    SetQuota,
    Success,
    request_id,
)
from mailraft.node.mailstore import rules
from mailraft.node.native.library import core

ID = request_id(1)


@pytest.fixture(autouse=True)
def clock(mail: Driver) -> None:
    """Set the clock to the timestamp of the request ids."""
    mail.set_clock(START_MS)


def test_a_retry_returns_the_same_reply(mail: Driver, alice: str) -> None:
    """A repeated append stores one message and returns the same reply, within or across batches."""
    append = Append(alice, (MessageToAppend(b"once"),), request=ID)
    outcomes = mail.run(append, append) + mail.run(append)
    assert isinstance(outcomes[0], Success)
    assert outcomes == [outcomes[0]] * 3
    assert len(mail.messages(alice, "1")) == 1
    mail.audit()


def test_every_mutation_can_be_retried(mail: Driver) -> None:
    """Retries of account and mailbox commands return their first reply and change nothing."""
    calls: list[Call] = [
        CreateAccount("a", request=request_id(10)),
        CreateMailbox("a", "A", request=request_id(11)),
        SetQuota("a", 5, request=request_id(12)),
    ]
    for call in calls:
        first, second = mail.run(call, call)
        assert isinstance(first, Success), call
        assert second == first
    seen = mail.account("a")
    assert isinstance(seen, ObservedAccount)
    assert seen.state.modseq == 3


def test_reusing_an_id_for_other_content_is_rejected(mail: Driver, alice: str) -> None:
    """A different request with an already used request_id fails with REQUEST_ID_REUSED."""
    mail.run(Append(alice, (MessageToAppend(b"one"),), request=ID))
    reused = RejectedCall("REQUEST_ID_REUSED")
    assert mail.run(Append(alice, (MessageToAppend(b"two"),), request=ID)) == [reused]
    assert mail.run(CreateMailbox(alice, "A", request=ID)) == [reused]
    assert mail.run(Deliver(b"one", (CallRecipient(alice),), request=ID)) == [
        DeliveryOutcomes((reused,))
    ]
    assert len(mail.messages(alice, "1")) == 1


def test_an_id_belongs_to_an_account(mail: Driver, alice: str) -> None:
    """Two accounts can use the same request_id independently."""
    mail.run(CreateAccount("bob"))
    mail.run(
        Append(alice, (MessageToAppend(b"a"),), request=ID),
        Append("bob", (MessageToAppend(b"b"),), request=ID),
    )
    assert len(mail.messages(alice, "1")) == len(mail.messages("bob", "1")) == 1


def test_a_delivery_is_deduplicated_per_recipient(mail: Driver, alice: str) -> None:
    """A retry with regrouped recipients delivers only to those that lack the message."""
    mail.run(CreateAccount("bob", quota_bytes=1), CreateAccount("carol"))
    (first,) = mail.run(Deliver(b"news", (CallRecipient(alice), CallRecipient("bob")), request=ID))
    mail.run(SetQuota("bob"))
    (second,) = mail.run(
        Deliver(
            b"news",
            (CallRecipient("carol"), CallRecipient("bob"), CallRecipient(alice)),
            request=ID,
        )
    )
    assert isinstance(first, DeliveryOutcomes)
    assert isinstance(second, DeliveryOutcomes)
    assert first.results[1] == RejectedCall("OVER_QUOTA")
    assert second.results[2] == first.results[0]
    assert isinstance(second.results[1], Success)
    for account in (alice, "bob", "carol"):
        (message,) = mail.messages(account, "1")
        assert mail.fetch(account, message.blob) == b"news"
    mail.audit()


def test_a_rejection_is_not_stored(mail: Driver) -> None:
    """A rejected request succeeds when it is retried after the cause is gone."""
    append = Append("late", (MessageToAppend(b"x"),), request=ID)
    assert mail.run(append) == [RejectedCall("ACCOUNT_NOT_FOUND")]
    _, outcome = mail.run(CreateAccount("late"), append)
    assert isinstance(outcome, Success)


def test_an_expired_request_id_is_rejected(mail: Driver, alice: str) -> None:
    """A retry gets the stored reply for seven days, and is then rejected instead of executed."""
    append = Append(alice, (MessageToAppend(b"x"),), request=ID)
    (first,) = mail.run(append)
    mail.set_clock(START_MS + 7 * DAY_MS)
    assert mail.run(append) == [first]
    mail.set_clock(START_MS + 7 * DAY_MS + 1)
    assert mail.run(append) == [RejectedCall("REQUEST_ID_TOO_OLD")]
    assert mail.run(Deliver(b"x", (CallRecipient(alice),), request=ID)) == [
        RejectedCall("REQUEST_ID_TOO_OLD")
    ]
    assert len(mail.messages(alice, "1")) == 1


@pytest.mark.slow
def test_replies_outside_the_window_are_removed(mail: Driver, alice: str) -> None:
    """Stored replies are removed after the deduplication window and kept within it."""
    for day in range(10):
        now = START_MS + day * DAY_MS
        mail.set_clock(now)
        mail.run(Append(alice, (MessageToAppend(b"x"),), request=request_id(day, now)))
        mail.audit()
    for day in range(10):
        now = START_MS + day * DAY_MS
        (again,) = mail.run(Append(alice, (MessageToAppend(b"x"),), request=request_id(day, now)))
        assert (again == RejectedCall("REQUEST_ID_TOO_OLD")) == (day < 2)
    assert len(mail.messages(alice, "1")) == 10


@pytest.mark.parametrize(
    "bad",
    [
        b"short",
        bytes(16),
        b"\xff" * 16,
        request_id(1)[:6] + b"\x40" + request_id(1)[7:],  # UUIDv4
        request_id(1, START_MS + rules.REQUEST_ID_FUTURE_MS + 1),
    ],
)
def test_an_invalid_request_id_is_rejected(mail: Driver, alice: str, bad: bytes) -> None:
    """A request id that is malformed, not a UUIDv7 or from the future fails with BAD_FIELD."""
    assert mail.run(Append(alice, (MessageToAppend(b"x"),), request=bad)) == [
        RejectedCall("BAD_FIELD")
    ]
    assert mail.messages(alice, "1") == []


def test_the_shard_clock_never_goes_back(mail: Driver, alice: str) -> None:
    """A leader with a slow clock can neither revive expired request ids nor lower a UIDVALIDITY."""
    mail.set_clock(START_MS + 8 * DAY_MS)
    mail.run(CreateMailbox(alice, "late"))
    mail.set_clock(START_MS)
    append = Append(alice, (MessageToAppend(b"x"),), request=ID)
    assert mail.run(append) == [RejectedCall("REQUEST_ID_TOO_OLD")]
    mail.run(CreateMailbox(alice, "later"))
    validities = [mailbox.uid_validity for mailbox in mail.mailboxes(alice)]
    assert validities == sorted(set(validities))


def test_a_full_request_table_rejects_new_requests(
    mail: Driver, alice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the request table is full, new requests fail with OVERLOADED but retries still work."""
    monkeypatch.setattr(rules, "REQUESTS_PER_SHARD_MAX", 2)
    monkeypatch.setattr(
        core,
        "unavailable_reason",
        "the limit is compiled into the native core, and tests/unit/node/native tests it",
    )
    one, two, three = (
        Append(alice, (MessageToAppend(b"x"),), request=request_id(number)) for number in range(3)
    )
    first, second, third = mail.run(one, two, three)
    assert third == RejectedCall("OVERLOADED")
    assert mail.run(one, two) == [first, second]
    mail.set_clock(START_MS + 8 * DAY_MS)
    now = request_id(4, START_MS + 8 * DAY_MS)
    (later,) = mail.run(Append(alice, (MessageToAppend(b"x"),), request=now))
    assert isinstance(later, Success)
