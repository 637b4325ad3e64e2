"""An account is identified by its incarnation, so nothing carries over when its id is reused."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from pathlib import Path

import pytest

from imap_gateway import run_single_node
from mailraft.client import (
    Ack,
    AsyncClient,
    Client,
    Consistency,
    Recipient,
    errors,
    get_incarnation,
)
from mailraft.client.aio.transport import Transport
from mailraft.client.ids import request_ids
from mailraft.node.server import NodeServer
from mailraft.node.services.writing import incarnations as leader_checks
from mailraft.v1 import cluster_pb2, error_pb2
from mailraft.wire import feature_levels
from three_nodes import run_three_nodes

MESSAGE = b"Subject: hello\r\n\r\nbody\r\n"
LARGE = MESSAGE + b"0123456789abcde\n" * 70_000


@pytest.fixture(params=[3, 4])
async def address(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[str]:
    """Yield the address of a node below, or at, the feature level with atomic incarnation
    checks.
    """
    async with run_single_node(tmp_path, request.param) as node_address:
        yield node_address


@pytest.fixture
async def mail(address: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node that has the accounts alice and bob."""
    async with AsyncClient(address, insecure=True) as client:
        await client.create_account("alice")
        await client.create_account("bob")
        yield client


async def recreate(mail: AsyncClient) -> str:
    """Delete and recreate the account alice, and return the new incarnation."""
    await mail.delete_account("alice", force=True)
    return (await mail.create_account("alice")).incarnation


async def make_view(mail: AsyncClient) -> AsyncClient:
    """Return a client view that is bound to the current incarnation of alice."""
    return mail.for_incarnation("alice", (await mail.get_account("alice")).incarnation)


async def count_messages(mail: AsyncClient, account_id: str = "alice") -> int:
    """Return the number of messages in an account."""
    return (await mail.get_account(account_id)).usage.messages


def list_calls(view: AsyncClient, message_id: str) -> list[Callable[[], Awaitable[object]]]:
    """Return one client call of each kind. The last call deletes the account."""

    async def download() -> list[bytes]:
        return [chunk async for chunk in view.download("alice", message_id)]

    return [
        lambda: view.get_account("alice"),
        lambda: view.list_messages("alice"),
        lambda: view.fetch_body("alice", message_id),
        download,
        lambda: view.search_messages("alice"),
        lambda: view.wait_committed("alice", request_ids.next()),
        lambda: view.append("alice", [MESSAGE]),
        lambda: view.append("alice", [LARGE]),
        lambda: view.upload("alice", MESSAGE),
        lambda: view.deliver(MESSAGE, ["alice"]),
        lambda: view.create_mailbox("alice", "Work"),
        lambda: view.expunge_messages("alice", [message_id]),
        lambda: view.delete_account("alice", force=True),
    ]


@pytest.mark.slow
async def test_a_view_serves_its_own_incarnation(mail: AsyncClient) -> None:
    """A view's incarnation precondition rejects no call while the account is unchanged."""
    receipt = await mail.deliver(MESSAGE, ["alice"])
    account = await mail.get_account("alice")
    assert get_incarnation(receipt.recipients[0].state) == account.incarnation
    for call in list_calls(await make_view(mail), receipt.recipients[0].message_id):
        await call()


@pytest.mark.slow
@pytest.mark.parametrize("same_session", [False, True])
async def test_a_view_cannot_reach_a_later_incarnation(
    mail: AsyncClient, address: str, monkeypatch: pytest.MonkeyPatch, same_session: bool
) -> None:
    """The node rejects every read and write of a stale view, and the new account stays
    unchanged.
    """
    # This disables the client's check.
    monkeypatch.setattr(Transport, "feature_level", feature_levels.LEVEL)
    async with AsyncClient(address, insecure=True) as other:
        view = await make_view(mail if same_session else other)
        await recreate(mail)
        receipt = (await mail.deliver(MESSAGE, ["alice"])).recipients[0]
        for call in list_calls(view, receipt.message_id):
            with pytest.raises(errors.AccountNotFoundError, match="no such account"):
                await call()
        both = await view.deliver(MESSAGE, ["alice", "bob"])
    assert list(both.failed) == ["alice"]
    assert (await mail.list_messages("alice")).state == receipt.state
    assert not mail.session.is_gone("alice")


async def test_the_client_checks_for_a_node_that_ignores_the_precondition(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stale view's write is rejected even during a rolling upgrade, while the leader runs
    0.4.0.
    """
    monkeypatch.setattr(leader_checks, "attach", lambda *_: True)
    monkeypatch.setattr(Transport, "feature_level", 3)
    view = await make_view(mail)
    await recreate(mail)
    with pytest.raises(errors.AccountNotFoundError):
        await view.append("alice", [MESSAGE])
    assert await count_messages(mail) == 0


async def test_a_watch_of_a_view_ends_at_a_later_incarnation(mail: AsyncClient) -> None:
    """A watch on a stale view ends with ACCOUNT_NOT_FOUND and gets no event of the new account."""
    view = await make_view(mail)
    await recreate(mail)
    async with aclosing(view.watch(["alice"])) as events:
        reasons = [event.end.reason async for event in events]
    assert reasons == [error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND]


async def test_the_blocking_client_has_views(mail: AsyncClient, address: str) -> None:
    """The blocking client supports incarnation views, and closing a view leaves the client open."""
    old = (await mail.get_account("alice")).incarnation
    new = await recreate(mail)

    def check() -> None:
        with Client(address, insecure=True) as client:
            view = client.for_incarnation("alice", old)
            with view, pytest.raises(errors.AccountNotFoundError):
                view.append("alice", [MESSAGE])
            client.for_incarnation("alice", new).append("alice", [MESSAGE])

    await asyncio.to_thread(check)
    assert await count_messages(mail) == 1


@pytest.mark.slow
@pytest.mark.parametrize("raw", [MESSAGE, LARGE], ids=["small", "large"])
async def test_request_ids_are_not_inherited(mail: AsyncClient, raw: bytes) -> None:
    """A repeated request id delivers once to each incarnation, without duplicates for other
    accounts.
    """
    delivery, creation = request_ids.next(), request_ids.next()
    for _ in range(3):
        for _ in range(2):
            receipt = await mail.deliver(raw, ["bob", "alice"], request_id=delivery)
            receipt.raise_for_failures()
            await mail.create_mailbox("alice", "Work", request_id=creation)
        assert (await count_messages(mail), await count_messages(mail, "bob")) == (1, 1)
        assert len(await mail.list_mailboxes("alice")) == 2
        assert await mail.wait_committed("alice", delivery)
        await recreate(mail)
        assert not await mail.wait_committed("alice", delivery)


@pytest.mark.slow
async def test_an_inherited_request_id_may_have_other_content(mail: AsyncClient) -> None:
    """A new account does not report REQUEST_ID_REUSED for an id that its predecessor used."""
    request_id = request_ids.next()
    await mail.append("alice", [MESSAGE], request_id=request_id)
    await recreate(mail)
    await mail.append("alice", [MESSAGE + b"more"], request_id=request_id)
    with pytest.raises(errors.RequestIdReusedError):
        await mail.append("alice", [MESSAGE], request_id=request_id)


@pytest.mark.slow
async def test_a_late_retry_of_a_deletion_spares_the_successor(mail: AsyncClient) -> None:
    """A late retry of DeleteAccount does not delete a newer account with the same id."""
    request_id = request_ids.next()
    await mail.delete_account("alice", request_id=request_id)
    await mail.create_account("alice")
    await mail.delete_account("alice", request_id=request_id)
    assert await count_messages(mail) == 0


async def test_an_accepted_delivery_does_not_inherit_its_request_id(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An ACCEPTED delivery reaches a new incarnation even if the predecessor used its request
    id.
    """
    policy = cluster_pb2.LevelPolicy(allow_accepted=True)
    monkeypatch.setattr(NodeServer, "policy", lambda _: policy)
    request_id = request_ids.next()
    await mail.deliver(MESSAGE, ["alice"], request_id=request_id)
    await recreate(mail)
    await mail.deliver(MESSAGE, ["alice"], request_id=request_id, ack=Ack.ACCEPTED)
    assert await mail.wait_committed("alice", request_id)
    assert await count_messages(mail) == 1


@pytest.mark.slow
async def test_every_replica_serves_a_new_incarnation(tmp_path: Path) -> None:
    """A follower that has not applied an account's creation catches up instead of denying it."""
    async with run_three_nodes(tmp_path) as nodes, nodes.client() as mail, nodes.client() as reader:
        await mail.create_account("alice")
        for replica in (await mail.locate("alice")).shard.replicas:
            incarnation = await recreate(mail)
            account = await reader.for_incarnation("alice", incarnation).get_account(
                "alice", consistency=Consistency.LOCAL, replica=replica.replica_id
            )
            assert account.incarnation == incarnation


async def test_a_large_message_keeps_the_incarnation_of_its_recipient(mail: AsyncClient) -> None:
    """Neither the message nor its upload reaches a later account with the same id."""
    old = Recipient("alice", incarnation=(await mail.get_account("alice")).incarnation)
    assert not (await mail.deliver(LARGE, [old, "bob"])).failed
    await recreate(mail)
    before = await mail.get_account("alice")
    assert list((await mail.deliver(LARGE, [old, "bob"])).failed) == ["alice"]
    assert await mail.get_account("alice") == before
