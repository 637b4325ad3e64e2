"""Tests of mailbox listings: sort orders, and page cursors that survive new messages."""

import dataclasses

import pytest

from apply_driver import ApplyDriver, find_mailbox
from mailbox_driver import (
    Append,
    CallRecipient,
    CreateAccount,
    CreateMailbox,
    Deliver,
    Driver,
    MessageToAppend,
)
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.v1 import error_pb2

# Tests that use the `store` fixture call the queries directly, bypassing the Driver.
TIMES_MS = [50, 10, 30, 10, -5, 40, 20]


@pytest.fixture(autouse=True)
def seven_messages(mail: Driver, alice: str) -> None:
    """Add seven INBOX messages whose times are not in UID order, and one to another mailbox."""
    mail.run(
        CreateMailbox(alice, "Other"),
        Append(alice, tuple(MessageToAppend(b"m", received_ms=time_ms) for time_ms in TIMES_MS)),
        Append(alice, (MessageToAppend(b"other", mailboxes=("2",), received_ms=15),)),
    )


@pytest.fixture
def store(mail: Driver) -> ApplyDriver:
    """The driver as an ApplyDriver, whose view the tests can query directly."""
    assert isinstance(mail, ApplyDriver)
    return mail


@pytest.mark.parametrize("page_size", [1, 2, 3, 7, 1000])
def test_every_order_lists_all_once(mail: Driver, alice: str, page_size: int) -> None:
    """Each order lists every message of the mailbox once, whatever the page size."""
    by_time = [uid for _, uid in sorted(zip(TIMES_MS, range(1, 8), strict=True))]
    for order, uids in {
        "uid": list(range(1, 8)),
        "-uid": list(range(7, 0, -1)),
        "received": by_time,
        "-received": by_time[::-1],
    }.items():  # tidy: a plain dict
        found = mail.messages(alice, "1", order=order, page_size=page_size)
        assert [message.uid for message in found] == uids, order


def test_a_token_stays_valid_while_mail_arrives(store: ApplyDriver) -> None:
    """A listing resumes after the last message returned, and includes new messages in order."""
    up, down = queries.ListingOrder.UID_ASCENDING, queries.ListingOrder.UID_DESCENDING
    inbox = queries.get_mailbox(store.view, "alice", 1)
    first_up = queries.list_messages(store.view, "alice", inbox, up, 5)
    first_down = queries.list_messages(store.view, "alice", inbox, down, 5)
    store.run(Deliver(b"new", (CallRecipient("alice"),)))
    assert queries.list_messages(store.view, "alice", inbox, up, 9, first_up.next_cursor).uids == (
        6,
        7,
        8,
    )
    assert queries.list_messages(
        store.view, "alice", inbox, down, 9, first_down.next_cursor
    ).uids == (2, 1)


def test_a_token_of_another_listing_is_rejected(store: ApplyDriver) -> None:
    """A cursor is rejected if its order, mailbox or UIDVALIDITY differs from the listing's."""
    order = queries.ListingOrder.UID_ASCENDING
    inbox = queries.get_mailbox(store.view, "alice", 1)
    token = queries.list_messages(store.view, "alice", inbox, order, 2).next_cursor
    assert token is not None
    stale_cursor = dataclasses.replace(token, uid_validity=token.uid_validity + 1)
    for mailbox, requested_order, cursor, reason in (
        (1, queries.ListingOrder.UID_DESCENDING, token, error_pb2.ERROR_REASON_BAD_PAGE_TOKEN),
        (2, order, token, error_pb2.ERROR_REASON_BAD_PAGE_TOKEN),
        (1, order, stale_cursor, error_pb2.ERROR_REASON_UID_VALIDITY_MISMATCH),
    ):
        with pytest.raises(MailstoreError) as raised:
            queries.list_messages(
                store.view,
                "alice",
                queries.get_mailbox(store.view, "alice", mailbox),
                requested_order,
                2,
                cursor,
            )
        assert raised.value.reason == reason


def test_messages_by_uid(store: ApplyDriver) -> None:
    """A read by UID ignores missing UIDs and returns the UID at which to continue."""
    validity = queries.get_mailbox(store.view, "alice", 1).uid_validity
    ranges = [(2, 3), (6, 4_294_967_295)]
    found, rest = queries.get_messages_by_uid(store.view, "alice", 1, validity, ranges, 3)
    assert [uid for uid, _ in found] == [2, 3, 6]
    assert rest == 7
    with pytest.raises(MailstoreError):
        queries.get_messages_by_uid(store.view, "alice", 1, validity + 1, ranges, 3)


def test_uid_ranges_are_listed_in_pages(store: ApplyDriver) -> None:
    """The UIDs of a mailbox are listed in bounded pages that together cover all of them."""
    assert queries.list_uid_ranges(store.view, "alice", 1, 0, 4) == ([(1, 4)], 4)
    assert queries.list_uid_ranges(store.view, "alice", 1, 4, 4) == ([(5, 7)], 0)


def test_mailboxes_by_path_and_role(store: ApplyDriver) -> None:
    """A mailbox can be found by its role, or by its full path of names from the top level."""
    store.run(CreateMailbox("alice", "Below", parent="2"))
    below = find_mailbox(store.view, "alice", ["Other", "Below"])
    assert below is not None
    assert below.mailbox == 3
    assert queries.get_mailbox_by_role(store.view, "alice", 1).name == "INBOX"
    for path in ([], ["Below"], ["Other", "Below", "x"]):
        assert find_mailbox(store.view, "alice", path) is None


def test_accounts_of_a_shard(store: ApplyDriver) -> None:
    """Paging through the accounts of a shard lists each exactly once."""
    names = {"alice", *(f"user {number}" for number in range(10))}
    store.run(*(CreateAccount(name) for name in sorted(names - {"alice"})))
    found: list[str] = []
    after = ""
    while True:
        page, after = queries.list_accounts(store.view, after, 3)
        found += [name for name, _ in page]
        if not after:
            break
    assert len(found) == len(names)
    assert set(found) == names
