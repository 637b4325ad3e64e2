"""Tests of AsyncClient against a fake in-memory store behind a real gRPC server."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from datetime import UTC, datetime

import pytest
from tests.unit.client.fake_store import CHUNK, INBOX_ID, MESSAGE, NOISE, FakeStore, serve_store

from mailraft.client import (
    Ack,
    AsyncClient,
    Consistency,
    IntegrityError,
    LevelNotMetError,
    MessageOrder,
    NewMessage,
    Recipient,
    Session,
    errors,
)
from mailraft.v1 import common_pb2
from mailraft.wire import limits, slots
from waiting import wait_until


@pytest.fixture
async def store() -> AsyncIterator[FakeStore]:
    """Yield a running fake store."""
    async with serve_store(FakeStore()) as running:
        yield running


@pytest.fixture(params=[True, False], ids=["direct", "through the router"])
async def mail(request: pytest.FixtureRequest, store: FakeStore) -> AsyncIterator[AsyncClient]:
    """Yield a client of the fake store, in which the account alice exists."""
    async with AsyncClient(store.address, insecure=True, direct=request.param) as client:
        await client.create_account("alice")
        yield client


async def test_the_ten_line_example(store: FakeStore) -> None:
    """The example in the README creates an account, delivers a message, and reads it back."""
    async with AsyncClient(store.address, insecure=True) as mail:
        await mail.create_account("alice")
        receipt = await mail.deliver(MESSAGE, to=["alice"])
        page = await mail.list_messages("alice", "INBOX", page_size=50)
        body = await mail.fetch_body("alice", page.messages[0].id)
    assert body == MESSAGE
    assert receipt.recipients[0].message_id == page.messages[0].id


async def test_an_account_is_created_read_and_changed(mail: AsyncClient) -> None:
    """An account has the requested quota and attributes, and an update changes only named
    fields.
    """
    created = await mail.create_account("bob", max_bytes=1000, attributes={"plan": "free"})
    assert (created.account_id, created.quota.max_bytes, created.attributes["plan"]) == (
        "bob",
        1000,
        "free",
    )
    await mail.update_account("bob", max_messages=7, undelete_window_ms=5)
    result = await mail.get_account("bob")
    assert (result.quota.max_bytes, result.quota.max_messages) == (1000, 7)
    assert (result.undelete_window_ms, dict(result.attributes)) == (5, {"plan": "free"})


async def test_errors_are_exceptions_by_reason(mail: AsyncClient) -> None:
    """Each error reason raises its own exception class, which derives from that of its status
    code.
    """
    with pytest.raises(errors.AccountExistsError):
        await mail.create_account("alice")
    with pytest.raises(errors.AccountNotFoundError, match="no account 'nobody'"):
        await mail.get_account("nobody")
    with pytest.raises(errors.NotFoundError):
        await mail.get_message("alice", "M0")
    with pytest.raises(errors.MessageTooLargeError):
        await mail.deliver(bytes(limits.UPLOAD_MAX_BYTES + 1), to=["alice"])


async def test_accounts_are_listed_over_pages(mail: AsyncClient) -> None:
    """list_accounts fetches all pages automatically."""
    for name in ("bob", "carol"):
        await mail.create_account(name)
    result = [account.account_id async for account in mail.list_accounts(page_size=2)]
    assert result == ["alice", "bob", "carol"]


async def test_mailboxes_are_named_by_id_or_role(mail: AsyncClient) -> None:
    """A mailbox argument is the INBOX role (case-insensitive) or an id, but never a name."""
    created = await mail.create_mailbox("alice", "Work", subscribed=True)
    assert [each.name for each in await mail.list_mailboxes("alice")] == ["INBOX", "Work"]
    assert (await mail.get_mailbox("alice", created.id)).subscribed
    assert (await mail.get_mailbox("alice", "inbox")).id == INBOX_ID
    with pytest.raises(errors.MailboxNotFoundError):
        await mail.get_mailbox("alice", "Work")
    await mail.deliver(MESSAGE, to=[Recipient("alice", mailboxes=[created.id], keywords=["$seen"])])
    assert (await mail.list_messages("alice")).messages == []
    (message,) = (await mail.list_messages("alice", created.id)).messages
    assert message.keywords == ["$seen"]


async def test_each_recipient_has_its_own_outcome(mail: AsyncClient) -> None:
    """With several recipients, a failure is reported in the receipt. With one, it is raised."""
    receipt = await mail.deliver(MESSAGE, to=["alice", "nobody"], keywords=["$todo"])
    assert receipt.recipients[0].message_id
    assert isinstance(receipt.failed["nobody"], errors.AccountNotFoundError)
    assert [each.level_met for each in receipt.recipients] == [True, False]
    with pytest.raises(errors.AccountNotFoundError):
        receipt.raise_for_failures()
    with pytest.raises(errors.AccountNotFoundError):
        await mail.deliver(MESSAGE, to=["nobody"])
    with pytest.raises(TypeError, match="list of recipients"):
        await mail.deliver(MESSAGE, to="alice")


async def test_concurrent_calls_are_batched(mail: AsyncClient, store: FakeStore) -> None:
    """300 concurrent deliveries, or reads, take fewer than 30 gRPC calls."""
    store.calls.clear()
    await asyncio.gather(*(mail.deliver(MESSAGE, to=["alice"]) for _ in range(300)))
    await asyncio.gather(*(mail.get_account("alice") for _ in range(300)))
    counts = Counter(method for method, _ in store.calls)
    assert counts["DeliverMessages"] < 30
    assert counts["Execute"] < 30
    assert len(store.accounts["alice"].messages) == len(store.get_requests("deliver")) == 300


async def test_an_unknown_commit_is_retried_under_its_request_id(
    mail: AsyncClient, store: FakeStore
) -> None:
    """A write with an unknown outcome is sent again with the same request id and takes effect
    once.
    """
    store.failures["deliver"] = [errors.CommitUnknownError(), errors.NoLeaderError()]
    receipt = await mail.deliver(MESSAGE, to=["alice"])
    assert {each.request_id for each in store.get_requests("deliver")} == {receipt.request_id}
    assert len(store.get_requests("deliver")) == 3
    assert list(store.accounts["alice"].messages) == [receipt.recipients[0].message_id]
    store.failures["CreateMailbox"] = [errors.CommitUnknownError()]
    await mail.create_mailbox("alice", "Work")
    first, second = store.get_requests("CreateMailbox")
    assert first.request_id == second.request_id


@pytest.mark.parametrize("level_met", [common_pb2.LEVEL_MET_NO, common_pb2.LEVEL_MET_UNKNOWN])
async def test_a_level_that_is_not_met_is_raised_with_the_result(
    mail: AsyncClient, store: FakeStore, level_met: common_pb2.LevelMet.ValueType
) -> None:
    """LevelNotMetError carries the result of the write, which has been applied."""
    store.level_met = level_met
    with pytest.raises(LevelNotMetError) as raised:
        await mail.deliver(MESSAGE, to=["alice"], ack=Ack.ALL)
    assert not raised.value.result.recipients[0].level_met
    assert raised.value.result.recipients[0].message_id in store.accounts["alice"].messages
    with pytest.raises(LevelNotMetError) as raised:
        await mail.create_mailbox("alice", "Work", ack=Ack.REPLICAS, replicas=3)
    assert raised.value.result.name == "Work"
    request = store.get_requests("CreateMailbox")[0]
    assert request.write_options.ack == common_pb2.ACK_LEVEL_REPLICAS
    assert request.write_options.replicas == 3
    with pytest.raises(LevelNotMetError):
        await mail.delete_account("alice")
    assert mail.session.is_gone("alice")


async def test_reads_show_what_the_session_wrote(mail: AsyncClient, store: FakeStore) -> None:
    """A read requests at least the session's last state, unless the caller chooses another
    level.
    """
    receipt = await mail.deliver(MESSAGE, to=["alice"])
    await mail.get_account("alice")
    sent = store.get_requests("GetAccount")[-1].read_options
    assert sent.consistency == common_pb2.CONSISTENCY_SESSION
    assert sent.min_state == receipt.recipients[0].state == mail.session.state_of("alice")
    await mail.get_account("alice", consistency=Consistency.LINEARIZABLE, replica=1)
    sent = store.get_requests("GetAccount")[-1].read_options
    assert (sent.consistency, sent.min_state) == (common_pb2.CONSISTENCY_LINEARIZABLE, "")
    assert sent.require_replica == 1
    other = Session.from_token(mail.session.token)
    async with AsyncClient(store.address, insecure=True, session=other) as second:
        await second.get_account("alice")
    assert (
        store.get_requests("GetAccount")[-1].read_options.min_state == receipt.recipients[0].state
    )


async def test_a_lost_session_state_fails_only_one_read(
    mail: AsyncClient, store: FakeStore
) -> None:
    """If the session's state no longer exists, one read fails and later reads no longer require
    it.
    """
    store.rejections["GetAccount"] = [errors.StateTooOldError()]
    with pytest.raises(errors.StateTooOldError):
        await mail.get_account("alice")
    await mail.get_account("alice")
    assert store.get_requests("GetAccount")[-1].read_options.min_state == ""


async def test_messages_are_appended_listed_and_fetched(mail: AsyncClient) -> None:
    """Appended messages can be listed in either order, across pages, and fetched by id."""
    when = datetime(2024, 5, 1, tzinfo=UTC)
    created = await mail.append("alice", [MESSAGE, NewMessage(b"x", ["$draft"], when)], "INBOX")
    created = [*created, *await mail.append("alice", [b"y"])]
    ids = [each.message_id for each in created]
    assert [each.id async for each in mail.iter_messages("alice", page_size=2)] == ids
    newest = await mail.list_messages("alice", order=MessageOrder.UID_DESC, page_size=1)
    assert [each.id for each in newest.messages] == ids[-1:]
    assert newest.total_messages == 3
    some = await mail.get_messages("alice", [ids[1], "M999"])
    assert ([each.id for each in some.messages], some.not_found_ids) == ([ids[1]], ["M999"])
    assert (await mail.get_message("alice", ids[1])).keywords == ["$draft"]


async def test_bodies_are_compressed_if_that_helps(store: FakeStore) -> None:
    """With compress=True, a body is sent as a zstd frame unless the frame would be larger."""
    async with AsyncClient(store.address, insecure=True) as mail:
        await mail.create_account("alice")
        await mail.deliver(MESSAGE, to=["alice"])
        await mail.deliver(NOISE[:1000], to=["alice"])
    async with AsyncClient(store.address, insecure=True, compress=False) as mail:
        await mail.deliver(MESSAGE, to=["alice"])
    sent = [each.content.WhichOneof("encoding") for each in store.get_requests("deliver")]
    assert sent == ["zstd", "raw", "raw"]


async def test_bodies_are_returned_complete_or_by_range(mail: AsyncClient) -> None:
    """Fetching a body of any size, or any range of it, returns the delivered bytes."""
    for raw in (MESSAGE, NOISE):
        message_id = (await mail.deliver(raw, to=["alice"])).recipients[0].message_id
        assert await mail.fetch_body("alice", message_id) == raw
        assert await mail.fetch_body("alice", message_id, offset=10, length=20) == raw[10:30]
        assert await mail.fetch_body("alice", message_id, offset=5) == raw[5:]
        assert await mail.fetch_body("alice", message_id, offset=5, length=0) == b""
        assert await mail.fetch_body("alice", message_id, offset=len(raw) + 1) == b""
        assert b"".join([part async for part in mail.download("alice", message_id)]) == raw


async def test_an_interrupted_download_resumes(mail: AsyncClient, store: FakeStore) -> None:
    """A download resumes at the offset reached, and requires the account state that it first
    saw.
    """
    message_id = (await mail.deliver(NOISE, to=["alice"])).recipients[0].message_id
    state = mail.session.state_of("alice")
    mail.session.forget("alice")
    store.break_after_chunks = [2, 1]
    assert b"".join([part async for part in mail.download("alice", message_id)]) == NOISE
    sent = store.get_requests("DownloadBlob")
    assert [each.offset_bytes for each in sent] == [0, 2 * CHUNK, 3 * CHUNK]
    assert [each.read_options.min_state for each in sent] == ["", state, state]


async def test_corrupted_bytes_are_never_returned(mail: AsyncClient, store: FakeStore) -> None:
    """A corrupted body raises IntegrityError, whether it came in one response or as a stream."""
    ids = [
        (await mail.deliver(raw, to=["alice"])).recipients[0].message_id for raw in (MESSAGE, NOISE)
    ]
    store.damage = lambda data: data[:-1] + b"?"
    for message_id in ids:
        with pytest.raises(IntegrityError):
            await mail.fetch_body("alice", message_id)


async def test_a_call_ends_with_its_deadline(mail: AsyncClient, store: FakeStore) -> None:
    """deadline_s limits a call including all its retries, even if the server does not respond."""
    store.delay_s = 30
    with pytest.raises(errors.MailraftError):
        await mail.get_account("alice", deadline_s=0.3)
    with pytest.raises(errors.MailraftError):
        await mail.deliver(MESSAGE, to=["alice"], deadline_s=0.3)
    assert not store.get_requests("GetAccount")  # The server has not finished either call.
    assert not store.get_requests("deliver")


async def test_a_cancelled_call_leaves_nothing_running(mail: AsyncClient, store: FakeStore) -> None:
    """A cancelled call leaves no client task or server call running, and the client still works."""
    store.delay_s = 30
    before = len(asyncio.all_tasks())
    call = asyncio.create_task(mail.create_mailbox("alice", "Work"))
    await wait_until(lambda: "CreateMailbox" in dict(store.calls))
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    store.delay_s = 0
    # One call may be the watch of the cluster map. The wait ends before the deadline of a call.
    await wait_until(lambda: store.running <= 1 and len(asyncio.all_tasks()) <= before, 5)
    await mail.get_account("alice")


async def test_another_target_is_tried_when_one_is_down(store: FakeStore) -> None:
    """The client connects as long as one of its target addresses is reachable."""
    for direct in (True, False):
        async with AsyncClient(
            ["127.0.0.1:1", store.address], insecure=True, direct=direct
        ) as client:
            assert (await client.capabilities()).cluster_id == "test"


async def test_locate_finds_the_shard_of_an_account(mail: AsyncClient) -> None:
    """The locate method returns the account's slot and the same shard that cluster_map lists."""
    result = await mail.locate("alice")
    assert result.slot == slots.compute_slot("alice")
    assert result.shard.id == (await mail.cluster_map()).shards[0].id


@pytest.mark.parametrize("direct", [True, False])
async def test_first_calls_share_a_connection(store: FakeStore, direct: bool) -> None:
    """A second call shares the connection, in whichever loop iteration of the first call it
    starts.
    """
    for iterations in range(8):
        async with AsyncClient(store.address, insecure=True, direct=direct) as client:
            first = asyncio.create_task(client.capabilities())
            for _ in range(iterations):
                await asyncio.sleep(0)
            assert await client.capabilities() == await first


async def test_close_is_idempotent(store: FakeStore) -> None:
    """A client can be closed twice, even before its first call, and then rejects calls."""
    client = AsyncClient(store.address, insecure=True)
    await client.close()
    await client.close()
    with pytest.raises(errors.FailedPreconditionError, match="closed"):
        await client.get_account("alice")


async def test_close_cancels_running_calls(store: FakeStore) -> None:
    """Closing ends running calls with an error instead of waiting for them."""
    methods = {"GetAccount", "CreateAccount", "DeliverMessages"}
    for direct in (True, False):
        client = AsyncClient(store.address, insecure=True, direct=direct)
        await client.capabilities()
        store.delay_s = 30
        store.calls.clear()
        running = [
            asyncio.create_task(client.get_account("alice")),
            asyncio.create_task(client.create_account("alice")),
            asyncio.create_task(client.deliver(MESSAGE, to=["alice"])),
        ]
        await wait_until(lambda: methods <= dict(store.calls).keys())
        async with asyncio.timeout(1):
            await client.close()
            results = await asyncio.gather(*running, return_exceptions=True)
        assert all(isinstance(each, errors.MailraftError) for each in results)
        store.delay_s = 0


def test_invalid_constructor_arguments_are_rejected() -> None:
    """The constructor requires a target and an explicit choice between TLS and plain text."""
    with pytest.raises(ValueError, match="insecure"):
        AsyncClient("127.0.0.1:7400")
    with pytest.raises(ValueError, match="target"):
        AsyncClient([], insecure=True)
