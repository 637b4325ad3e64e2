"""Tests of the RPCs that modify messages, mailboxes and accounts, over gRPC."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from tests.unit.node.services.test_node import (
    ALICE,
    FIRST_MAILBOX,
    FIRST_MESSAGE,
    MAIL,
    FakeNode,
    ServiceStubs,
    expect_error,
    item,
    request_id,
    start_fake_node,
)

from mailraft.node.mailstore import rules
from mailraft.node.mailstore.messages import undelete
from mailraft.node.services.writing import selection
from mailraft.v1 import account_pb2, common_pb2, mailbox_pb2, message_pb2, message_service_pb2
from mailraft.wire import errors, tokens

INBOX = tokens.format_mailbox_id(1)
OTHER = tokens.format_mailbox_id(FIRST_MAILBOX)
ONE, TWO, THREE, FOUR = (tokens.format_message_id(FIRST_MESSAGE + each) for each in range(4))
TO_OTHER = message_pb2.MailboxTarget(mailbox_id=OTHER)
Modify = message_service_pb2.ModifyKeywordsRequest
Memberships = message_service_pb2.UpdateMembershipsRequest
Move = message_service_pb2.MoveMessagesRequest
Copy = message_service_pb2.CopyMessagesRequest
Expunge = message_service_pb2.ExpungeMessagesRequest
Undelete = message_service_pb2.UndeleteMessagesRequest


class AliceAccount:
    """Alice's account, which has an INBOX with three messages and one empty mailbox."""

    def __init__(self, node: FakeNode, calls: ServiceStubs, uid_validity: int) -> None:
        self.node, self.calls, self.uid_validity = node, calls, uid_validity

    def uids(self, *ranges: int) -> common_pb2.MessageSelector:
        """Return a selector for the given UID ranges in the INBOX."""
        uid_set = common_pb2.UidSet(mailbox_id=INBOX, uid_validity=self.uid_validity, ranges=ranges)
        return common_pb2.MessageSelector(uid_set=uid_set)

    async def call(self, request: Any) -> Any:
        """Send a MessageService request for this account with a new request id."""
        request.account_id, request.request_id = ALICE, request_id()
        name = type(request).__name__.removesuffix("Request")
        return await getattr(self.calls.messages, name)(request)

    async def list_messages(self, mailbox_id: str) -> list[Any]:
        """Return the messages of a mailbox."""
        request = message_service_pb2.ListMessagesRequest(account_id=ALICE, mailbox_id=mailbox_id)
        return list((await self.calls.messages.ListMessages(request)).messages)

    async def mailbox(self, mailbox_id: str) -> mailbox_pb2.Mailbox:
        """Return the current state of a mailbox."""
        request = mailbox_pb2.GetMailboxRequest(account_id=ALICE, mailbox_id=mailbox_id)
        response: mailbox_pb2.GetMailboxResponse = await self.calls.mailboxes.GetMailbox(request)
        return response.mailbox

    async def update(self, mailbox: mailbox_pb2.Mailbox, *paths: str) -> mailbox_pb2.Mailbox:
        """Update the fields of a mailbox that `paths` names, and return the result."""
        request = mailbox_pb2.UpdateMailboxRequest(
            account_id=ALICE, request_id=request_id(), mailbox=mailbox
        )
        request.update_mask.paths.extend(paths)
        response: mailbox_pb2.UpdateMailboxResponse
        response = await self.calls.mailboxes.UpdateMailbox(request)
        return response.mailbox


@asynccontextmanager
async def open_alice() -> AsyncIterator[AliceAccount]:
    """Start a node, and yield Alice's account with its messages and mailboxes."""
    async with start_fake_node() as (node, calls):
        await calls.create(ALICE)
        create = mailbox_pb2.CreateMailboxRequest(
            account_id=ALICE, request_id=request_id(), mailbox=mailbox_pb2.Mailbox(name="Other")
        )
        await calls.mailboxes.CreateMailbox(create)
        response = await calls.append(ALICE, *(item(MAIL) for _ in range(3)))
        yield AliceAccount(node, calls, response.messages[0].memberships[0].uid_validity)


def select_ids(*names: str) -> common_pb2.MessageSelector:
    """Return a selector for the given message ids."""
    return common_pb2.MessageSelector(ids=common_pb2.MessageIds(ids=names))


async def test_keywords_change_by_uid() -> None:
    """ModifyKeywords reports changed messages in full, and failed conditions as UID ranges."""
    async with open_alice() as alice:
        known = (await alice.list_messages(INBOX))[0].modseq
        await alice.call(Modify(messages=select_ids(TWO), add=["Late"]))
        response = await alice.call(
            Modify(
                messages=alice.uids(1, 4_294_967_295),
                add=["$Flagged"],
                unchanged_since=known,
                deleted=True,
            )
        )
        assert [(each.uid, list(each.keywords), each.deleted) for each in response.changed] == [
            (1, ["$flagged"], True),
            (3, ["$flagged"], True),
        ]
        assert (list(response.modified_ids), list(response.modified_ranges)) == ([TWO], [2, 2])
        assert not response.HasField("remaining")
        inbox = await alice.mailbox(INBOX)
        assert (inbox.deleted_messages, inbox.unseen_messages) == (2, 3)
        assert list(inbox.keywords_in_use) == ["$flagged", "late"]
        assert response.changed[0].modseq == inbox.highest_modseq


async def test_unknown_ids_are_reported() -> None:
    """Both unknown and malformed message ids are reported in `not_found_ids`."""
    async with open_alice() as alice:
        nine = tokens.format_message_id(9)
        response = await alice.call(Modify(messages=select_ids("junk", nine, ONE), add=["x"]))
        assert set(response.not_found_ids) == {"junk", nine}
        assert [each.message_id for each in response.changed] == [ONE]


async def test_messages_move_and_copy() -> None:
    """Moves and copies report each message's new mailbox and UID (COPYUID)."""
    async with open_alice() as alice:
        moved = await alice.call(Move(messages=alice.uids(2, 3), target=TO_OTHER))
        assert [(m.message_id, m.source_uid, m.mailbox_id, m.uid) for m in moved.moved] == [
            (TWO, 2, OTHER, 1),
            (THREE, 3, OTHER, 2),
        ]
        assert moved.moved[0].uid_validity == (await alice.mailbox(OTHER)).uid_validity
        linked = await alice.call(Copy(messages=select_ids(ONE), target=TO_OTHER))
        assert (linked.copied[0].uid, linked.copied[0].new_message_id) == (3, "")
        mode = message_service_pb2.COPY_MODE_DUPLICATE
        created = await alice.call(Copy(messages=select_ids(ONE), target=TO_OTHER, mode=mode))
        assert created.copied[0].new_message_id == FOUR
        assert [each.id for each in await alice.list_messages(OTHER)] == [
            TWO,
            THREE,
            ONE,
            FOUR,
        ]
        inbox = message_pb2.MailboxTarget(role=common_pb2.MAILBOX_ROLE_INBOX)
        restored = Move(messages=select_ids(TWO, ONE), source_mailbox_id=OTHER, target=inbox)
        assert [each.uid for each in (await alice.call(restored)).moved] == [4, 1]


async def test_updated_memberships_are_reported_in_full() -> None:
    """UpdateMemberships returns all memberships of a message, as a listing would show them."""
    async with open_alice() as alice:
        mark = message_service_pb2.DeletedMark(mailbox_id=OTHER, deleted=True)
        response = await alice.call(
            Memberships(messages=select_ids(ONE), add=[TO_OTHER], deleted=[mark])
        )
        (changed,) = response.changed
        assert changed.memberships == (await alice.list_messages(INBOX))[0].memberships
        assert [each.deleted for each in changed.memberships] == [False, True]
        assert all(each.saved_time_ms for each in changed.memberships)
        removed = Memberships(messages=select_ids(ONE, TWO), remove_mailbox_ids=[INBOX])
        assert isinstance(await expect_error(alice.call(removed)), errors.LastMembershipError)


async def test_messages_are_expunged_and_undeleted() -> None:
    """An undelete preview changes nothing, and an undelete returns the restored messages."""
    async with open_alice() as alice:
        expunged = await alice.call(Expunge(messages=alice.uids(1, 2)))
        assert (list(expunged.destroyed_ids), list(expunged.vanished_ranges)) == (
            [ONE, TWO],
            [1, 2],
        )
        assert expunged.highest_modseq == (await alice.mailbox(INBOX)).highest_modseq
        since = message_service_pb2.ExpungedSince(mailbox_id=INBOX)
        preview = await alice.call(Undelete(expunged=since, validate_only=True))
        assert [(m.id, m.memberships[0].uid) for m in preview.messages] == [(TWO, 2), (ONE, 1)]
        assert preview.state == expunged.state
        restored = await alice.call(Undelete(ids=common_pb2.MessageIds(ids=[ONE, THREE, "junk"])))
        assert [(m.id, m.memberships[0].uid) for m in restored.messages] == [(ONE, 4)]
        assert set(restored.not_found_ids) == {THREE, "junk"}
        assert restored.messages[0] == (await alice.list_messages(INBOX))[-1]
        assert await alice.calls.fetch(ALICE, ONE) == MAIL


async def test_an_expunge_reports_what_it_has_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """It spares messages without the flag on request, and names unknown ids and remaining UIDs."""
    async with open_alice() as alice:
        spared = await alice.call(Expunge(messages=alice.uids(1, 3), only_deleted=True))
        assert (list(spared.destroyed_ids), spared.served.committed) == ([], True)
        by_id = Expunge(messages=select_ids(ONE), only_deleted=True)
        assert isinstance(await expect_error(alice.call(by_id)), errors.BadFieldError)
        unknown = tokens.format_message_id(9)
        missing = await alice.call(Expunge(messages=select_ids(unknown)))
        assert list(missing.not_found_ids) == [unknown]
        monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 2)
        first = await alice.call(Expunge(messages=alice.uids(1, 3)))
        assert first.remaining == alice.uids(3, 3).uid_set


async def test_an_undelete_follows_its_selector_and_target() -> None:
    """Only the messages of the named mailbox and time return, into the named mailbox."""
    async with open_alice() as alice:
        await alice.call(Expunge(messages=select_ids(ONE)))
        alice.node.time_ms += 1_000
        await alice.call(Expunge(messages=select_ids(TWO)))
        assert isinstance(await expect_error(alice.call(Undelete())), errors.BadFieldError)
        assert not (await alice.call(Undelete(expunged={"mailbox_id": OTHER}))).messages
        request = Undelete(expunged={"from_ms": alice.node.time_ms}, target=TO_OTHER)
        restored = await alice.call(request)
        assert [each.id for each in await alice.list_messages(OTHER)] == [TWO]
        preview = await alice.call(Undelete(expunged={}, validate_only=True))
        assert (preview.state, preview.HasField("served")) == (restored.state, True)


@pytest.mark.parametrize("walked_max", [1, 2, 2_000])
async def test_undelete_by_time_skips_expired_messages(
    monkeypatch: pytest.MonkeyPatch, walked_max: int
) -> None:
    """An undelete by time finds a recoverable message behind any number of expired ones.

    A retry returns the same response.
    """
    monkeypatch.setattr(undelete, "_SCANNED_ROWS_MAX", walked_max)
    async with open_alice() as alice:
        await alice.call(Expunge(messages=select_ids(ONE)))
        inbox = await alice.mailbox(INBOX)
        inbox.retention.undelete_window_ms = 1_000
        await alice.update(inbox, "retention")
        await alice.call(Expunge(messages=select_ids(TWO)))
        await alice.call(Expunge(messages=select_ids(THREE)))
        alice.node.time_ms += 2_000
        since = message_service_pb2.ExpungedSince()
        preview = await alice.call(Undelete(expunged=since, validate_only=True))
        assert ([each.id for each in preview.messages], preview.more) == ([ONE], False)
        request = Undelete(expunged=since)
        restored = await alice.call(request)
        assert ([each.id for each in restored.messages], restored.more) == ([ONE], False)
        assert not restored.not_found_ids
        again = await alice.calls.messages.UndeleteMessages(request)
        assert (again.messages, again.state, again.more) == (
            restored.messages,
            restored.state,
            False,
        )
        rest = await alice.call(Undelete(expunged=since))
        assert (list(rest.messages), rest.more) == ([], False)


async def test_undelete_by_time_reports_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """An undelete by time sets `more` if one command cannot restore everything, also on retry."""
    async with open_alice() as alice:
        monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 2)
        await alice.call(Expunge(messages=alice.uids(1, 2)))
        await alice.call(Expunge(messages=alice.uids(3, 3)))
        since = message_service_pb2.ExpungedSince()
        preview = await alice.call(Undelete(expunged=since, validate_only=True))
        assert ([each.id for each in preview.messages], preview.more) == ([THREE, TWO], True)
        request = Undelete(expunged=since)
        first = await alice.call(request)
        assert first.HasField("served")
        assert ([each.id for each in first.messages], first.more) == ([THREE, TWO], True)
        again = await alice.calls.messages.UndeleteMessages(request)
        assert (again.messages, again.more) == (first.messages, True)
        last = await alice.call(Undelete(expunged=since))
        assert ([each.id for each in last.messages], last.more) == ([ONE], False)


async def test_unprocessed_uids_are_returned_as_remaining() -> None:
    """UIDs beyond the limit of one command are returned, and can be sent in the next call."""
    async with open_alice() as alice:
        odd = [uid for uid in range(1, 2 * selection.PAIRS_MAX + 3, 2) for _ in "12"]
        response = await alice.call(Modify(messages=alice.uids(*odd), add=["x"]))
        assert [each.uid for each in response.changed] == [1, 3]
        assert list(response.remaining.ranges) == [2001, 2001]
        assert (response.remaining.mailbox_id, response.remaining.uid_validity) == (
            INBOX,
            alice.uid_validity,
        )
        rest = Modify(messages=common_pb2.MessageSelector(uid_set=response.remaining), add=["x"])
        assert not (await alice.call(rest)).HasField("remaining")


def test_remaining_uids_start_at_the_resume_uid() -> None:
    """The remaining UID set starts at the resume UID and includes all later ranges."""
    uid_set = common_pb2.UidSet(mailbox_id=INBOX, uid_validity=7, ranges=[1, 5, 8, 4_294_967_295])
    selector = selection.parse_selector(common_pb2.MessageSelector(uid_set=uid_set))
    assert selector.compute_remaining(0) is None
    for resume, ranges in ((3, [3, 5, 8, 4_294_967_295]), (9, [9, 4_294_967_295])):
        rest = selector.compute_remaining(resume)
        assert rest is not None
        assert list(rest.ranges) == ranges


async def test_mailboxes_are_renamed_and_deleted() -> None:
    """UpdateMailbox changes only masked fields and checks the etag; DeleteMailbox removes it."""
    async with open_alice() as alice:
        other = await alice.mailbox(OTHER)
        retention = mailbox_pb2.Retention(max_messages=9, undelete_window_ms=0)
        requested = mailbox_pb2.Mailbox(
            id=OTHER, name="New", parent_id=INBOX, retention=retention, etag=other.etag
        )
        changed = await alice.update(requested, "name", "retention")
        assert (changed.name, changed.parent_id, changed.uid_validity) == (
            "New",
            "",
            other.uid_validity,
        )
        assert changed.retention == retention
        assert changed == await alice.mailbox(OTHER)
        stale = await expect_error(alice.update(requested, "parent_id"))
        assert isinstance(stale, errors.EtagMismatchError)
        requested.etag = changed.etag
        assert (await alice.update(requested, "parent_id")).parent_id == INBOX
        await alice.call(Move(messages=alice.uids(1, 1), target=TO_OTHER))
        delete = mailbox_pb2.DeleteMailboxRequest(
            account_id=ALICE, request_id=request_id(), mailbox_id=OTHER
        )
        full = await expect_error(alice.calls.mailboxes.DeleteMailbox(delete))
        assert isinstance(full, errors.MailboxNotEmptyError)
        delete.force = True
        first = await alice.calls.mailboxes.DeleteMailbox(delete)
        assert (await alice.calls.mailboxes.DeleteMailbox(delete)).state == first.state
        assert isinstance(await expect_error(alice.mailbox(OTHER)), errors.MailboxNotFoundError)


async def test_the_inbox_name_is_case_insensitive() -> None:
    """No other top-level mailbox may be named INBOX in any case (RFC 9051 section 5.1)."""
    async with open_alice() as alice:

        async def create(name: str, parent_id: str = "") -> mailbox_pb2.Mailbox:
            requested = mailbox_pb2.Mailbox(name=name, parent_id=parent_id)
            request = mailbox_pb2.CreateMailboxRequest(
                account_id=ALICE, request_id=request_id(), mailbox=requested
            )
            response = await alice.calls.mailboxes.CreateMailbox(request)
            created: mailbox_pb2.Mailbox = response.mailbox
            return created

        assert isinstance(await expect_error(create("Inbox")), errors.MailboxExistsError)
        below = await create("Inbox", OTHER)
        to_the_top = mailbox_pb2.Mailbox(id=below.id)
        error = await expect_error(alice.update(to_the_top, "parent_id"))
        assert isinstance(error, errors.MailboxExistsError)
        renamed = mailbox_pb2.Mailbox(id=OTHER, name="inbox")
        assert isinstance(
            await expect_error(alice.update(renamed, "name")), errors.MailboxExistsError
        )
        itself = mailbox_pb2.Mailbox(id=INBOX, name="Inbox")
        assert (await alice.update(itself, "name")).name == "Inbox"
        await alice.update(mailbox_pb2.Mailbox(id=INBOX, name="Posteingang"), "name")
        assert (await alice.update(to_the_top, "parent_id")).name == "Inbox"
        await alice.update(mailbox_pb2.Mailbox(id=INBOX, name="INBOX"), "name")
        # A mailbox that already has the name can still be updated.
        kept = mailbox_pb2.Mailbox(id=below.id, name="Inbox", subscribed=True)
        assert (await alice.update(kept, "name", "subscribed")).subscribed


async def test_an_inbox_below_another_mailbox_leaves_its_name_free() -> None:
    """After the INBOX is moved under another mailbox, a top-level "INBOX" can be created."""
    async with open_alice() as alice:
        await alice.update(mailbox_pb2.Mailbox(id=INBOX, parent_id=OTHER), "parent_id")
        request = mailbox_pb2.CreateMailboxRequest(
            account_id=ALICE, request_id=request_id(), mailbox=mailbox_pb2.Mailbox(name="INBOX")
        )
        assert (await alice.calls.mailboxes.CreateMailbox(request)).mailbox.name == "INBOX"


async def test_accounts_are_updated_and_deleted() -> None:
    """UpdateAccount stores the undelete window, and a forced deletion returns the last state."""
    async with open_alice() as alice:
        update = account_pb2.UpdateAccountRequest(account_id=ALICE, request_id=request_id())
        update.account.undelete_window_ms = 5
        update.update_mask.paths.append("undelete_window_ms")
        updated = await alice.calls.accounts.UpdateAccount(update)
        assert updated.account.undelete_window_ms == 5
        delete = account_pb2.DeleteAccountRequest(account_id=ALICE, request_id=request_id())
        full = await expect_error(alice.calls.accounts.DeleteAccount(delete))
        assert isinstance(full, errors.AccountNotEmptyError)
        delete.force, delete.etag = True, updated.account.etag
        assert (await alice.calls.accounts.DeleteAccount(delete)).state == updated.state
        get = account_pb2.GetAccountRequest(account_id=ALICE)
        error = await expect_error(alice.calls.accounts.GetAccount(get))
        assert isinstance(error, errors.AccountNotFoundError)
        again = await alice.calls.create(ALICE)
        assert tokens.decode_state(again.state) > tokens.decode_state(updated.state)
        get.read_options.min_state = updated.state
        error = await expect_error(alice.calls.accounts.GetAccount(get))
        assert isinstance(error, errors.StateTooOldError)


async def test_appended_messages_can_be_marked() -> None:
    """AppendItem.deleted sets the Deleted flag on the new message's memberships."""
    async with open_alice() as alice:
        response = await alice.calls.append(ALICE, item(MAIL, deleted=True))
        assert [each.deleted for each in response.messages[0].memberships] == [True]
        assert (
            response.messages[0].memberships == (await alice.list_messages(INBOX))[-1].memberships
        )


async def test_a_change_can_be_retried() -> None:
    """A retried change returns its first response, and other content gets REQUEST_ID_REUSED."""
    async with open_alice() as alice:
        request = Modify(
            account_id=ALICE, request_id=request_id(), messages=select_ids(ONE), add=["a", "B"]
        )
        first = await alice.calls.messages.ModifyKeywords(request)
        await alice.call(Modify(messages=select_ids(ONE), replace=message_service_pb2.KeywordSet()))
        request.add[:] = ["b", "A"]
        again = await alice.calls.messages.ModifyKeywords(request)
        assert (again.changed, again.state) == (first.changed, first.state)
        request.add.append("c")
        error = await expect_error(alice.calls.messages.ModifyKeywords(request))
        assert isinstance(error, errors.RequestIdReusedError)


async def test_if_in_state_guards_every_change() -> None:
    """Every kind of message change fails with STATE_MISMATCH if `if_in_state` is stale."""
    async with open_alice() as alice:
        old = (await alice.calls.append(ALICE, item(MAIL))).state
        await alice.calls.append(ALICE, item(MAIL))
        options = common_pb2.WriteOptions(if_in_state=old)
        for request in (
            Modify(messages=select_ids(ONE), add=["x"]),
            Memberships(messages=select_ids(ONE), add=[TO_OTHER]),
            Move(messages=select_ids(ONE), source_mailbox_id=INBOX, target=TO_OTHER),
            Copy(messages=select_ids(ONE), target=TO_OTHER),
            Expunge(messages=select_ids(ONE)),
            Undelete(expunged=message_service_pb2.ExpungedSince()),
        ):
            request.write_options.CopyFrom(options)
            error = await expect_error(alice.call(request))
            assert isinstance(error, errors.StateMismatchError), request


async def test_an_accepted_change_reports_only_how_it_was_served() -> None:
    """A write at level ACCEPTED may still be lost, so its response has no field but `served`."""
    async with open_alice() as alice:
        alice.node.map.policy.allow_accepted = True
        stubs, unknown = alice.calls, select_ids("junk")
        messages, mailboxes, accounts = stubs.messages, stubs.mailboxes, stubs.accounts
        account = account_pb2.UpdateAccountRequest(update_mask={"paths": ["quota"]})
        rename = mailbox_pb2.UpdateMailboxRequest(
            mailbox={"id": OTHER, "name": "New"}, update_mask={"paths": ["name"]}
        )
        cases: list[tuple[Any, Any]] = [
            (messages.ModifyKeywords, Modify(messages=unknown, add=["x"])),
            (messages.UpdateMemberships, Memberships(messages=unknown, add=[TO_OTHER])),
            (
                messages.MoveMessages,
                Move(messages=unknown, source_mailbox_id=INBOX, target=TO_OTHER),
            ),
            (messages.CopyMessages, Copy(messages=unknown, target=TO_OTHER)),
            (messages.ExpungeMessages, Expunge(messages=unknown)),
            (messages.UndeleteMessages, Undelete(ids=unknown.ids)),
            (mailboxes.CreateMailbox, mailbox_pb2.CreateMailboxRequest(mailbox={"name": "A"})),
            (mailboxes.UpdateMailbox, rename),
            (mailboxes.DeleteMailbox, mailbox_pb2.DeleteMailboxRequest(mailbox_id=OTHER)),
            (accounts.UpdateAccount, account),
            (accounts.DeleteAccount, account_pb2.DeleteAccountRequest(force=True)),
            (accounts.CreateAccount, account_pb2.CreateAccountRequest()),
        ]
        for method, request in cases:
            request.account_id, request.request_id = ALICE, request_id()
            request.write_options.ack = common_pb2.ACK_LEVEL_ACCEPTED
            response = await method(request)
            assert [field.name for field, _ in response.ListFields()] == ["served"], request
            assert not response.served.committed


MALFORMED: list[tuple[Any, str]] = [
    (Modify(add=["x"]), "messages"),
    (Modify(messages=select_ids(), add=["x"]), "messages.ids"),
    (Modify(messages=select_ids(ONE, ONE)), "messages.ids"),
    (Modify(messages=select_ids(ONE), add=["a"], remove=["A"]), "add"),
    (
        Modify(messages=select_ids(ONE), add=["a"], replace=message_service_pb2.KeywordSet()),
        "replace",
    ),
    (Modify(messages=select_ids(ONE), deleted=True), "deleted"),
    (Modify(messages=select_ids(ONE), add=["b a d"]), "add"),
    (Move(messages=select_ids(ONE), target=TO_OTHER), "source_mailbox_id"),
    (Move(messages=select_ids(ONE), source_mailbox_id=INBOX), "target"),
    (Copy(messages=select_ids(ONE), target=TO_OTHER, mode=9), "mode"),  # type: ignore[arg-type]
    (
        Memberships(messages=select_ids(ONE), remove_mailbox_ids=[OTHER, OTHER]),
        "remove_mailbox_ids",
    ),
    (Expunge(messages=select_ids(ONE), only_deleted=True), "only_deleted"),
    (Undelete(), "ids"),
]


async def test_a_malformed_request_names_the_invalid_field() -> None:
    """A malformed request fails with BAD_FIELD, names the field, and proposes nothing."""
    async with open_alice() as alice:
        entries = alice.node.shard_of(ALICE).entries
        for requested, field in MALFORMED:
            error = await expect_error(alice.call(requested))
            assert isinstance(error, errors.BadFieldError), requested
            assert field in error.fields, requested
        assert alice.node.shard_of(ALICE).entries == entries


async def test_uids_with_a_stale_uid_validity_are_rejected() -> None:
    """A stale UIDVALIDITY fails with UID_VALIDITY_MISMATCH, which reports the current value."""
    async with open_alice() as alice:
        stale = alice.uids(1, 1)
        stale.uid_set.uid_validity += 1
        for request in (Modify(messages=stale), Move(messages=stale, target=TO_OTHER)):
            error = await expect_error(alice.call(request))
            assert isinstance(error, errors.UidValidityMismatchError)
            assert error.detail is not None
            assert error.detail.uid_validity == alice.uid_validity  # type: ignore[attr-defined]


async def test_the_cluster_undelete_window_is_the_default() -> None:
    """A change of the cluster's undelete window applies only to messages expunged afterwards."""
    async with open_alice() as alice:
        node = alice.node
        await alice.call(Expunge(messages=alice.uids(1, 1)))
        node.map.policy.undelete_window_ms = 1_000
        await alice.call(Expunge(messages=alice.uids(2, 2)))
        node.time_ms += 1_000
        since = message_service_pb2.ExpungedSince(mailbox_id=INBOX)
        left = await alice.call(Undelete(expunged=since, validate_only=True))
        assert [each.id for each in left.messages] == [ONE]
