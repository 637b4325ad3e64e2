"""A multi-step call that loses a response can be retried with the request id from its error.

The retried call takes effect exactly once.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Callable
from typing import Any

import pytest
from tests.unit.node.services.test_node import ALICE, BOB, start_fake_node

from mailraft.client import Client, errors
from mailraft.client.ids import request_ids
from mailraft.client.sync import bodies
from mailraft.node.services.writing import selection
from mailraft.v1 import common_pb2, delivery_pb2, error_pb2
from mailraft.v1.message_service_pb2 import ExpungedSince
from mailraft.wire import limits

LARGE = hashlib.shake_128(b"large").digest(limits.UPLOAD_ABOVE_BYTES + 1)
STEPS = {
    **dict.fromkeys(("flags", "links", "moves", "copies", "expunges", "appends"), 3),
    "large deliveries": 3,
}
MESSAGES = [b"Subject: %d\r\n\r\n" % number for number in range(6)]


class MailboxFixture:
    """The accounts, mailboxes and messages that a test starts with."""

    def __init__(self, mail: Client) -> None:
        mail.create_account(ALICE)
        mail.create_account(BOB)
        inbox = mail.get_mailbox(ALICE, "INBOX")
        self.mailbox = mail.create_mailbox(ALICE, "Box").id
        mail.append(ALICE, MESSAGES)
        [gone] = mail.append(ALICE, [b"gone"], self.mailbox)
        mail.expunge_messages(ALICE, [gone.message_id])
        self.uids = common_pb2.UidSet(
            mailbox_id=inbox.id, uid_validity=inbox.uid_validity, ranges=[1, 2, 3, 3, 5, 6]
        )


Args = Any
CALLS: dict[str, Callable[[Client, MailboxFixture, Args], object]] = {
    "flags": lambda mail, fixture, args: mail.modify_keywords(
        ALICE, fixture.uids, add=["a"], **args
    ),
    "links": lambda mail, fixture, args: mail.update_memberships(
        ALICE, fixture.uids, add=[fixture.mailbox], **args
    ),
    "moves": lambda mail, fixture, args: mail.move_messages(
        ALICE, fixture.uids, fixture.mailbox, **args
    ),
    "copies": lambda mail, fixture, args: mail.copy_messages(
        ALICE, fixture.uids, fixture.mailbox, duplicate=True, **args
    ),
    "expunges": lambda mail, fixture, args: mail.expunge_messages(ALICE, fixture.uids, **args),
    "undeletes": lambda mail, _, args: mail.undelete_messages(ALICE, ExpungedSince(), **args),
    "appends": lambda mail, _, args: mail.append(ALICE, [LARGE, b"small", LARGE], **args),
    "deliveries": lambda mail, _, args: _deliver(mail, b"small", args),
    "large deliveries": lambda mail, _, args: _deliver(mail, LARGE, args),
    "deletions": lambda mail, fixture, args: mail.delete_mailbox(
        ALICE, fixture.mailbox, force=True, **args
    ),
}


def _deliver(mail: Client, raw: bytes, args: Any) -> object:
    receipt = mail.deliver(raw, to=[ALICE, BOB], **args)
    receipt.raise_for_failures()
    return receipt


class ResponseDropper:
    """A fault injector that drops the response to the n-th write request of a client."""

    def __init__(self, mail: Client) -> None:
        self.commands = 0
        self.lose: int | None = None
        self.reject = False  # If set, the request is rejected instead.
        transport = mail._transport
        for owner, attribute, name in (
            (mail, "_send", "unary"),
            (transport.dispatcher, "deliver", "deliver"),
            (transport, "upload", "upload"),
        ):
            setattr(owner, attribute, self._wrap(getattr(owner, attribute), name))

    def _wrap(self, call: Callable[..., Any], name: str) -> Callable[..., Any]:
        def intercept(request: Any, *args: Any) -> Any:
            if name == "unary" and not hasattr(request, "request_id"):
                return call(request, *args)
            self.commands += 1
            lost = self.commands - 1 == self.lose
            if lost and self.reject:
                raise errors.NoLeaderError
            response = call(request, *args)
            if not lost:
                return response
            if name == "deliver":
                reason = error_pb2.ERROR_REASON_COMMIT_UNKNOWN
                response.recipients[0].CopyFrom(
                    delivery_pb2.RecipientResult(code=14, reason=reason)
                )
                return response
            detail = error_pb2.CommitUnknown(shard=1, request_id=request.request_id)
            raise errors.CommitUnknownError(detail=detail)

        return intercept


def _describe_contents(mail: Client) -> list[object]:
    """Return a description of all mailboxes and messages of the test accounts."""
    contents: list[object] = []
    for account in (ALICE, BOB):
        mailboxes = mail.list_mailboxes(account)
        names = {each.id: each.name for each in mailboxes}  # The IDs differ between stores.
        for mailbox in mailboxes:
            contents.append((account, mailbox.name))
            for each in mail.iter_messages(account, mailbox.id):
                memberships = sorted(
                    (names[membership.mailbox_id], membership.uid)
                    for membership in each.memberships
                )
                contents.append((each.size_bytes, *each.keywords, *memberships))
    return contents


async def run_on_new_store(
    work: Callable[[Client, MailboxFixture, ResponseDropper], object],
) -> tuple[list[object], int]:
    """Run `work` on a new store, and return the resulting contents and the number of write
    requests.
    """
    async with start_fake_node() as (node, _):
        node.time_ms = time.time_ns() // 1_000_000

        def scenario() -> tuple[list[object], int]:
            with Client(f"127.0.0.1:{node.port}", insecure=True, direct=False) as mail:
                fixture, dropper = MailboxFixture(mail), ResponseDropper(mail)
                work(mail, fixture, dropper)
                return _describe_contents(mail), dropper.commands

        return await asyncio.to_thread(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
async def test_a_call_is_repeated_by_the_id_that_its_error_names(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A retry with the error's request id gives the same result, whichever response was lost."""
    monkeypatch.setattr(selection, "PAIRS_MAX", 1)  # Each UID range becomes one step.
    monkeypatch.setattr(bodies, "_PAUSE_S", 1e9)  # This keeps uploads from resuming.
    call = CALLS[name]
    expected, commands = await run_on_new_store(lambda mail, fixture, _: call(mail, fixture, {}))
    assert commands == STEPS.get(name, 1)

    def repeated(mail: Client, fixture: MailboxFixture, dropper: ResponseDropper) -> None:
        dropper.lose = lose
        with pytest.raises(errors.CommitUnknownError) as raised:
            call(mail, fixture, {})
        dropper.lose = None
        assert isinstance(raised.value.detail, error_pb2.CommitUnknown)
        call(mail, fixture, {"request_id": raised.value.detail.request_id})

    for lose in range(commands):
        contents, _ = await run_on_new_store(repeated)
        assert contents == expected, f"the response to request {lose} was lost"


async def test_a_partly_applied_call_is_reported_as_commit_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """NO_LEADER in the first step is raised as such, but in a later step it becomes
    COMMIT_UNKNOWN.
    """
    monkeypatch.setattr(selection, "PAIRS_MAX", 1)
    request_id = request_ids.next()

    def half(mail: Client, fixture: MailboxFixture, dropper: ResponseDropper) -> None:
        dropper.reject, dropper.lose = True, 0
        with pytest.raises(errors.NoLeaderError):
            mail.move_messages(ALICE, fixture.uids, fixture.mailbox, request_id=request_id)
        dropper.lose, dropper.commands = 2, 0
        with pytest.raises(errors.CommitUnknownError) as raised:
            mail.move_messages(ALICE, fixture.uids, fixture.mailbox, request_id=request_id)
        assert isinstance(raised.value.detail, error_pb2.CommitUnknown)
        assert raised.value.detail.request_id == request_id

    await run_on_new_store(half)
