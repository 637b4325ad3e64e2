"""Tests that send invalid requests to the router and the nodes through plain gRPC stubs.

Each request must be rejected with a machine-readable status and must change nothing.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import grpc
import pytest
import pytest_asyncio
import zstandard

from account_snapshot import assert_unchanged
from mailraft.client.ids import request_ids
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.v1 import (
    account_pb2,
    batch_pb2,
    blob_pb2,
    common_pb2,
    delivery_pb2,
    error_pb2,
    mailbox_pb2,
    message_pb2,
    message_service_pb2,
)
from mailraft.wire import limits
from mailraft.wire.slots import compute_slot
from plain_stubs import (
    CALL_DEADLINE_S,
    ClusterStubs,
    ProcessStubs,
    RpcRejection,
    Via,
    decode_status,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.xdist_group("processes"),
    pytest.mark.timeout(120),
    pytest.mark.parametrize("via", ["router", "leader"]),
]

SHARD, SHARDS = 1, 4
INBOX = common_pb2.MAILBOX_ROLE_INBOX
MESSAGE = b"Subject: one\r\n\r\nbody\r\n"
OTHER_MESSAGE = b"Subject: another\r\n\r\nbody\r\n"
RECIPIENTS = 10_000
_REDIRECT_REASONS = (error_pb2.ERROR_REASON_NOT_LEADER, error_pb2.ERROR_REASON_NO_LEADER)

StubCall = Callable[[ProcessStubs], Awaitable[object]]


class ShardFixture:
    """A helper that creates accounts in one shard and sends calls to that shard."""

    def __init__(self, cluster: LocalCluster, endpoints: ClusterStubs) -> None:
        self.endpoints = endpoints
        self.shard = next(each for each in cluster.map.shards if each.id == SHARD)
        self._slots = next(each for each in cluster.map.slots if each.shard == SHARD)
        self._numbers = itertools.count()

    def unused_name(self, *, elsewhere: bool = False) -> str:
        """Return an unused account name in this shard, or in another one if `elsewhere` is set."""
        while True:
            unused_name = f"bad-input-{next(self._numbers)}"
            here = self._slots.first_slot <= compute_slot(unused_name) <= self._slots.last_slot
            if here is not elsewhere:
                return unused_name

    async def create_account(
        self,
        *,
        messages: int = 1,
        max_bytes: int = 0,
        max_messages: int = 0,
        elsewhere: bool = False,
    ) -> str:
        """Create an account with the given number of test messages in INBOX and return its name."""
        unused_name, router = self.unused_name(elsewhere=elsewhere), self.endpoints.router
        quota = account_pb2.Quota(max_bytes=max_bytes, max_messages=max_messages)
        request = account_pb2.CreateAccountRequest(
            account_id=unused_name,
            request_id=request_ids.next(),
            account=account_pb2.Account(quota=quota),
        )
        await router.accounts.CreateAccount(request, timeout=CALL_DEADLINE_S)
        for _ in range(messages):
            await router.messages.AppendMessages(
                append(unused_name, MESSAGE), timeout=CALL_DEADLINE_S
            )
        return unused_name

    async def send[Reply](
        self, via: Via, call: Callable[[ProcessStubs], Awaitable[Reply]]
    ) -> Reply:
        return await self.endpoints.send(via, SHARD, call)

    async def assert_rejected(
        self, via: Via, call: StubCall, code: str, reason: str
    ) -> RpcRejection:
        """Assert that the call is rejected with this code and reason, and return the rejection."""
        rejection = await self.endpoints.expect_rejection(via, SHARD, call)
        check_rejection(rejection, code, reason)
        return rejection

    async def deliver(
        self, via: Via, delivery: delivery_pb2.Delivery
    ) -> Sequence[delivery_pb2.RecipientResult]:
        """Send a delivery and return the result for each recipient."""
        request = delivery_pb2.DeliverMessagesRequest(deliveries=[delivery])
        while True:
            (result,) = (await self.send(via, deliver(request))).results
            if not any(each.reason in _REDIRECT_REASONS for each in result.recipients):
                return result.recipients
            await asyncio.sleep(0.1)

    async def assert_undeliverable(
        self, via: Via, delivery: delivery_pb2.Delivery, code: str, reason: str
    ) -> None:
        """Assert that the delivery fails for every recipient with this code and reason."""
        results = await self.deliver(via, delivery)
        assert len(results) == len(delivery.recipients)
        for each in results:
            check_result(each, code, reason)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def target(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ShardFixture]:
    """Yield a helper for one shard of a ready TLS cluster with three nodes and a router."""
    directory = tmp_path_factory.mktemp("bad-input") / "cluster"
    async with LocalCluster(directory, LocalOptions(shards=SHARDS)) as cluster:
        await cluster.wait_ready()
        async with ClusterStubs(cluster) as endpoints:
            yield ShardFixture(cluster, endpoints)


# ---- request builders and response checks --------------------------------------------------------


def content(raw: bytes, *, compressed: bool = False) -> delivery_pb2.Content:
    """Wrap raw message bytes in a `Content`, optionally compressed with zstd."""
    if not compressed:
        return delivery_pb2.Content(raw=raw)
    zstd = delivery_pb2.Zstd(
        data=zstandard.compress(raw), size_bytes=len(raw), sha256=hashlib.sha256(raw).digest()
    )
    return delivery_pb2.Content(zstd=zstd)


def append(
    account: str, *messages: bytes | delivery_pb2.AppendItem, request_id: bytes = b""
) -> delivery_pb2.AppendMessagesRequest:
    """Build a request that appends the given messages to INBOX."""
    items = [
        delivery_pb2.AppendItem(content=content(each)) if isinstance(each, bytes) else each
        for each in messages
    ]
    return delivery_pb2.AppendMessagesRequest(
        account_id=account, request_id=request_id or request_ids.next(), messages=items
    )


def build_delivery(
    *accounts: str, raw: bytes = MESSAGE, request_id: bytes = b""
) -> delivery_pb2.Delivery:
    """Build a delivery of one message to the INBOX of each account."""
    return delivery_pb2.Delivery(
        request_id=request_id or request_ids.next(),
        content=content(raw),
        recipients=[delivery_pb2.Recipient(account_id=each) for each in accounts],
    )


def list_call(account: str, token: str = "", uid_validity: int = 0) -> StubCall:
    """Return a call that lists one page of INBOX with a page size of one message."""
    request = message_service_pb2.ListMessagesRequest(
        account_id=account,
        mailbox_role=INBOX,
        page_size=1,
        page_token=token,
        uid_validity=uid_validity,
    )
    return lambda endpoint: endpoint.messages.ListMessages(request, timeout=CALL_DEADLINE_S)


def append_call(request: delivery_pb2.AppendMessagesRequest) -> StubCall:
    """Return a call that sends the AppendMessages request."""
    return lambda endpoint: endpoint.messages.AppendMessages(request, timeout=CALL_DEADLINE_S)


def deliver(
    request: delivery_pb2.DeliverMessagesRequest,
) -> Callable[[ProcessStubs], Awaitable[delivery_pb2.DeliverMessagesResponse]]:
    """Return a call that sends the DeliverMessages request."""
    return lambda endpoint: endpoint.messages.DeliverMessages(request, timeout=CALL_DEADLINE_S)


def check_rejection(rejection: RpcRejection, code: str, reason: str) -> None:
    """Assert that a rejection has the expected code and reason and a readable message."""
    assert (rejection.code, rejection.domain, rejection.reason) == (code, "mailraft", reason)
    assert rejection.message


def check_result(result: delivery_pb2.RecipientResult, code: str, reason: str) -> None:
    """Assert that a recipient result reports the expected error and no stored message."""
    assert result.code == grpc.StatusCode[code].value[0]
    assert error_pb2.ErrorReason.Name(result.reason) == f"ERROR_REASON_{reason}"
    assert result.message
    assert not result.message_id
    assert not result.memberships


# ---- accounts ------------------------------------------------------------------------------------


async def test_unknown_account_is_not_found(target: ShardFixture, via: Via) -> None:
    """Every call for a nonexistent account fails with NOT_FOUND and does not create the account."""
    name = target.unused_name()
    account = account_pb2.GetAccountRequest(account_id=name)
    mailbox = mailbox_pb2.CreateMailboxRequest(
        account_id=name,
        request_id=request_ids.next(),
        mailbox=mailbox_pb2.Mailbox(name="Archive"),
    )
    blob = blob_pb2.GetBlobRequest(account_id=name, message_id="M1")
    calls: list[StubCall] = [
        lambda endpoint: endpoint.mailboxes.CreateMailbox(mailbox, timeout=CALL_DEADLINE_S),
        append_call(append(name, MESSAGE)),
        list_call(name),
        lambda endpoint: endpoint.blobs.GetBlob(blob, timeout=CALL_DEADLINE_S),
        lambda endpoint: endpoint.accounts.GetAccount(account, timeout=CALL_DEADLINE_S),
    ]
    for call in calls:
        await target.assert_rejected(via, call, "NOT_FOUND", "ACCOUNT_NOT_FOUND")


async def test_unknown_account_in_a_batch_is_not_found(target: ShardFixture, via: Via) -> None:
    """Each batch item is rejected like a single call, with its own status and ErrorInfo."""
    name = target.unused_name()
    request = batch_pb2.ExecuteRequest(
        items=[
            batch_pb2.BatchItem(get_account=account_pb2.GetAccountRequest(account_id=name)),
            batch_pb2.BatchItem(append_messages=append(name, MESSAGE)),
        ]
    )
    reply = await target.send(
        via, lambda endpoint: endpoint.batches.Execute(request, timeout=CALL_DEADLINE_S)
    )
    assert len(reply.results) == len(request.items)
    for result in reply.results:
        check_rejection(decode_status(result.error), "NOT_FOUND", "ACCOUNT_NOT_FOUND")


async def test_unknown_recipient_is_not_found(target: ShardFixture, via: Via) -> None:
    """An unknown recipient gets NOT_FOUND, and delivery to the other recipients succeeds."""
    known, unknown = await target.create_account(messages=0), target.unused_name()
    async with assert_unchanged(target.endpoints.router, target.shard, known):
        await target.assert_undeliverable(
            via, build_delivery(unknown), "NOT_FOUND", "ACCOUNT_NOT_FOUND"
        )
    first, second = await target.deliver(via, build_delivery(known, unknown))
    assert first.code == 0
    assert [each.uid for each in first.memberships] == [1]
    check_result(second, "NOT_FOUND", "ACCOUNT_NOT_FOUND")
    await target.assert_rejected(via, list_call(unknown), "NOT_FOUND", "ACCOUNT_NOT_FOUND")


async def test_over_quota(target: ShardFixture, via: Via) -> None:
    """A write that would exceed the quota is rejected with the usage and the limit.

    No message of a rejected call is stored, even if the first one would fit. A later write that
    fits is accepted.
    """
    account = await target.create_account(max_bytes=3 * len(MESSAGE), max_messages=3)
    code, reason = "RESOURCE_EXHAUSTED", "OVER_QUOTA"
    async with assert_unchanged(target.endpoints.router, target.shard, account):
        large = 3 * MESSAGE
        rejection = await target.assert_rejected(
            via, append_call(append(account, large)), code, reason
        )
        detail = rejection.detail(error_pb2.OverQuota)
        assert (detail.used_bytes, detail.max_bytes) == (len(MESSAGE), 3 * len(MESSAGE))
        assert (detail.used_messages, detail.max_messages) == (1, 3)
        await target.assert_rejected(
            via, append_call(append(account, MESSAGE, MESSAGE, b"x")), code, reason
        )
        small = [b"a", b"b", b"c"]
        await target.assert_rejected(via, append_call(append(account, *small)), code, reason)
        await target.assert_undeliverable(via, build_delivery(account, raw=large), code, reason)
    await target.send(via, append_call(append(account, MESSAGE, MESSAGE)))
    async with assert_unchanged(target.endpoints.router, target.shard, account):
        await target.assert_undeliverable(via, build_delivery(account, raw=b"x"), code, reason)


# ---- message content -----------------------------------------------------------------------------


async def test_oversized_message_is_rejected(target: ShardFixture, via: Via) -> None:
    """A compressed message of 3 MiB is accepted, but one more byte is rejected.

    The error reports the size limit. test_plain_callers.py tests the limit of raw content.
    """
    account = await target.create_account()
    raw = MESSAGE.ljust(limits.MESSAGE_MAX_BYTES, b"x")
    above = content(raw + b"x", compressed=True)
    code, reason = "INVALID_ARGUMENT", "MESSAGE_TOO_LARGE"
    async with assert_unchanged(target.endpoints.router, target.shard, account):
        item = delivery_pb2.AppendItem(content=above)
        rejection = await target.assert_rejected(
            via, append_call(append(account, item)), code, reason
        )
        detail = rejection.detail(error_pb2.MessageTooLarge)
        assert (detail.size_bytes, detail.max_bytes) == (len(raw) + 1, len(raw))
        delivery = build_delivery(account)
        delivery.content.CopyFrom(above)
        await target.assert_undeliverable(via, delivery, code, reason)
    delivery = build_delivery(account)
    delivery.content.CopyFrom(content(raw, compressed=True))
    (result,) = await target.deliver(via, delivery)
    assert result.code == 0


async def test_empty_body_is_rejected(target: ShardFixture, via: Via) -> None:
    """Empty or missing content is rejected with a BAD_FIELD error that names the field."""
    account = await target.create_account()
    empty = delivery_pb2.Content(zstd=delivery_pb2.Zstd(sha256=hashlib.sha256().digest()))
    code, reason = "INVALID_ARGUMENT", "BAD_FIELD"
    async with assert_unchanged(target.endpoints.router, target.shard, account):
        for bad in (content(b""), empty, delivery_pb2.Content()):
            item = delivery_pb2.AppendItem(content=bad)
            call = append_call(append(account, MESSAGE, item))
            rejection = await target.assert_rejected(via, call, code, reason)
            assert rejection.fields == ["messages[1].content"]
            delivery = build_delivery(account)
            delivery.content.CopyFrom(bad)
            await target.assert_undeliverable(via, delivery, code, reason)
        call = append_call(append(account, delivery_pb2.AppendItem()))
        assert (await target.assert_rejected(via, call, code, reason)).fields == ["messages[0]"]
        call = append_call(append(account))
        assert (await target.assert_rejected(via, call, code, reason)).fields == ["messages"]


async def test_blob_of_another_account_is_not_found(target: ShardFixture, via: Via) -> None:
    """An account can neither read nor store another account's blob, whichever shard it is in."""
    own_account, other_account = (
        await target.create_account(),
        await target.create_account(messages=0),
    )
    (stored,) = await target.deliver(via, build_delivery(other_account, raw=OTHER_MESSAGE))
    code, reason = "NOT_FOUND", "BLOB_NOT_FOUND"
    elsewhere = await target.create_account(elsewhere=True)
    for account, shard in ((own_account, target.shard), (elsewhere, None)):
        get = blob_pb2.GetBlobRequest(account_id=account, blob_id=stored.blob_id)
        item = delivery_pb2.AppendItem(blob_id=stored.blob_id)
        delivery = build_delivery(account)
        delivery.ClearField("content")
        delivery.recipients[0].blob_id = stored.blob_id
        if shard is None:
            rejection = await target.endpoints.expect_rejection("router", SHARD, get_blob(get))
            check_rejection(rejection, code, reason)
            continue
        async with assert_unchanged(target.endpoints.router, shard, account, other_account):
            await target.assert_rejected(via, get_blob(get), code, reason)
            await target.assert_rejected(via, download_call(get), code, reason)
            await target.assert_rejected(
                via, append_call(append(account, MESSAGE, item)), code, reason
            )
            await target.assert_undeliverable(via, delivery, code, reason)


def get_blob(request: blob_pb2.GetBlobRequest) -> StubCall:
    """Return a call that sends the GetBlob request."""
    return lambda endpoint: endpoint.blobs.GetBlob(request, timeout=CALL_DEADLINE_S)


def download_call(request: blob_pb2.GetBlobRequest) -> StubCall:
    """Return a call that streams the requested blob with DownloadBlob."""

    async def call(endpoint: ProcessStubs) -> object:
        download = blob_pb2.DownloadBlobRequest(
            account_id=request.account_id, blob_id=request.blob_id
        )
        return [
            part async for part in endpoint.blobs.DownloadBlob(download, timeout=CALL_DEADLINE_S)
        ]

    return call


# ---- UIDVALIDITY and page tokens -----------------------------------------------------------------


async def test_wrong_uid_validity_is_rejected(target: ShardFixture, via: Via) -> None:
    """A request with the wrong UIDVALIDITY is rejected, and the error reports the current one."""
    account = await target.create_account(messages=2)
    page = await target.send(via, first_page(account))
    right, wrong = page.uid_validity, page.uid_validity + 1
    uids = message_service_pb2.ListUidsRequest(
        account_id=account, mailbox_role=INBOX, uid_validity=wrong
    )
    for call in (
        list_call(account, uid_validity=wrong),
        lambda endpoint: endpoint.messages.ListUids(uids, timeout=CALL_DEADLINE_S),
        by_uid(account, page.mailbox_id, wrong),
    ):
        rejection = await target.assert_rejected(via, call, "ABORTED", "UID_VALIDITY_MISMATCH")
        detail = rejection.detail(error_pb2.UidValidityMismatch)
        assert (detail.mailbox_id, detail.uid_validity) == (page.mailbox_id, right)
    call = by_uid(account, page.mailbox_id, 0)
    rejection = await target.assert_rejected(via, call, "INVALID_ARGUMENT", "BAD_FIELD")
    assert rejection.fields == ["messages.uid_set.uid_validity"]
    await target.send(via, by_uid(account, page.mailbox_id, right))


def first_page(
    account: str,
) -> Callable[[ProcessStubs], Awaitable[message_service_pb2.ListMessagesResponse]]:
    """Return a call that lists the first message of INBOX with a linearizable read."""
    request = message_service_pb2.ListMessagesRequest(
        account_id=account,
        read_options=common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_LINEARIZABLE),
        mailbox_role=INBOX,
        page_size=1,
    )
    return lambda endpoint: endpoint.messages.ListMessages(request, timeout=CALL_DEADLINE_S)


def by_uid(account: str, mailbox: str, uid_validity: int) -> StubCall:
    """Return a call that fetches the first two messages of a mailbox by UID."""
    uids = common_pb2.UidSet(mailbox_id=mailbox, uid_validity=uid_validity, ranges=[1, 2])
    request = message_service_pb2.BatchGetMessagesRequest(
        account_id=account, messages=common_pb2.MessageSelector(uid_set=uids)
    )
    return lambda endpoint: endpoint.messages.BatchGetMessages(request, timeout=CALL_DEADLINE_S)


async def test_invalid_page_token_is_rejected(target: ShardFixture, via: Via) -> None:
    """Every paginated call rejects a page token that is invented, corrupt or from another request.

    The valid token still works for the request that produced it.
    """
    account, other = (
        await target.create_account(messages=2),
        await target.create_account(messages=2),
    )
    token = (await target.send(via, first_page(account))).next_page_token
    assert token
    damaged = token[:8] + ("A" if token[8] != "A" else "B") + token[9:]
    invalid_tokens = (
        "x",
        "1",
        "1AAAA",
        token + "A",
        damaged,
        token[:-1],
        "\N{SNOWMAN}",
        "9" * 5_000,
    )
    code, reason = "INVALID_ARGUMENT", "BAD_PAGE_TOKEN"
    for bad in invalid_tokens:
        await target.assert_rejected(via, list_call(account, bad), code, reason)
    other_request = message_service_pb2.ListMessagesRequest(
        account_id=account,
        mailbox_role=INBOX,
        page_token=token,
        order=message_pb2.MESSAGE_ORDER_UID_DESC,
    )
    uids = message_service_pb2.ListUidsRequest(
        account_id=account, mailbox_role=INBOX, page_token=token
    )
    mailboxes = mailbox_pb2.ListMailboxesRequest(account_id=account, page_token=token)
    accounts = account_pb2.ListAccountsRequest(shards=[SHARD], page_token=token)
    for call in (
        list_call(other, token),
        lambda endpoint: endpoint.messages.ListMessages(other_request, timeout=CALL_DEADLINE_S),
        lambda endpoint: endpoint.messages.ListUids(uids, timeout=CALL_DEADLINE_S),
        lambda endpoint: endpoint.mailboxes.ListMailboxes(mailboxes, timeout=CALL_DEADLINE_S),
        lambda endpoint: endpoint.accounts.ListAccounts(accounts, timeout=CALL_DEADLINE_S),
    ):
        await target.assert_rejected(via, call, code, reason)
    await target.send(via, list_call(account, token))


# ---- deliveries ----------------------------------------------------------------------------------


async def test_ten_thousand_recipients(target: ShardFixture, via: Via) -> None:
    """A delivery with more than 1,000 recipients fails for all of them.

    This holds even if each shard's share is below the limit. If the results would not fit into one
    response, the whole call is rejected.
    """
    known = await target.create_account()
    names = [known, *(f"nobody-{number}" for number in range(1, RECIPIENTS))]
    code, reason = "INVALID_ARGUMENT", "BAD_FIELD"
    async with assert_unchanged(target.endpoints.router, target.shard, known):
        request = delivery_pb2.DeliverMessagesRequest(deliveries=[build_delivery(*names)])
        await target.assert_rejected(via, deliver(request), code, reason)
        few = names[: limits.RECIPIENTS_PER_DELIVERY_MAX + 1]
        await target.assert_undeliverable(via, build_delivery(*few), code, reason)


async def test_duplicate_recipient_fails_the_delivery(target: ShardFixture, via: Via) -> None:
    """A duplicate recipient fails the delivery for all recipients, including those in other
    shards.
    """
    here, there = await target.create_account(), await target.create_account(elsewhere=True)
    async with assert_unchanged(target.endpoints.router, target.shard, here):
        delivery = build_delivery(here, there, here)
        await target.assert_undeliverable(via, delivery, "INVALID_ARGUMENT", "BAD_FIELD")


async def test_reused_request_id_is_rejected(target: ShardFixture, via: Via) -> None:
    """Reusing a request_id for different content is rejected, whichever method is called.

    A retry with the same content gets the original response and stores nothing.
    """
    account = await target.create_account()
    request_id = request_ids.next()
    delivery = build_delivery(account, request_id=request_id)
    (first,) = await target.deliver(via, delivery)
    assert first.code == 0
    code, reason = "INVALID_ARGUMENT", "REQUEST_ID_REUSED"
    marked = build_delivery(account, request_id=request_id)
    marked.recipients[0].keywords.append("$seen")
    mailbox = mailbox_pb2.CreateMailboxRequest(
        account_id=account, request_id=request_id, mailbox=mailbox_pb2.Mailbox(name="Archive")
    )
    async with assert_unchanged(target.endpoints.router, target.shard, account):
        for other in (build_delivery(account, raw=OTHER_MESSAGE, request_id=request_id), marked):
            await target.assert_undeliverable(via, other, code, reason)
        calls: list[StubCall] = [
            append_call(append(account, MESSAGE, request_id=request_id)),
            lambda endpoint: endpoint.mailboxes.CreateMailbox(mailbox, timeout=CALL_DEADLINE_S),
        ]
        for call in calls:
            await target.assert_rejected(via, call, code, reason)
        (again,) = await target.deliver(via, delivery)
        assert again.code == 0
        assert again.message_id == first.message_id
        assert again.memberships == first.memberships
