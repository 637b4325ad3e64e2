"""Tests of the quota policy server, of quota warnings, and of the default quota."""

from __future__ import annotations

import asyncio
import email
from collections.abc import AsyncIterator

import pytest
from tests.unit.gateway.test_lmtp import fetch_messages, send

import imap_gateway
from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient, errors
from mailraft.client.ids import RequestIdGenerator
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.lmtp.server import Lmtp
from mailraft.gateway.quota.policy import QuotaPolicyServer
from mailraft.gateway.quota.warning_mail import QuotaWarnings
from mailraft.node.server import NodeServer
from mailraft.v1 import cluster_pb2

FULL = "552 5.2.2 Mailbox is full"


@pytest.fixture
async def store(node: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of a single node, on which alice may store 100,000 bytes."""
    async with AsyncClient(node, insecure=True) as client:
        await client.update_account("alice", max_bytes=100_000)
        yield client


def make_message(size_bytes: int) -> bytes:
    """Return a message of about this size."""
    return b"Subject: filler\r\n\r\n" + (b"x" * 98 + b"\r\n") * (size_bytes // 100)


async def query_policy(store: AsyncClient, *requests: bytes) -> list[str]:
    """Send policy requests over one connection, and return the action of each reply."""
    server = QuotaPolicyServer(AddressResolver(store, ["example.org"]))
    async with run_listener(server.serve) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"".join(b"request=smtpd_access_policy\n%b\n\n" % each for each in requests))
        writer.write_eof()
        replies = (await reader.read()).decode().split("\n\n")[:-1]
        writer.close()
    return [reply.removeprefix("action=") for reply in replies]


async def test_policy_refuses_only_what_no_recipient_can_store(store: AsyncClient) -> None:
    """A recipient is refused if the message fits into none of its accounts."""
    await store.append("alice", [make_message(90_000)])
    await store.create_account("bob")
    await store.create_account("carol", max_messages=1)
    await store.append("carol", [make_message(100)])
    await store.set_alias("team@example.org", ["carol", "bob"])
    await store.set_alias("only@example.org", ["carol"])
    await store.set_alias("away@example.org", ["carol", "x@example.com"])
    await store.create_account("dave", max_messages=1)
    await store.append("dave", [make_message(100)])
    await store.set_alias("dave@example.org", ["dave@example.org", "x@example.com"])
    expected = {
        b"recipient=alice@example.org\nsize=0": "DUNNO",
        b"recipient=alice@example.org\nsize=9000": "DUNNO",
        b"recipient=Alice+tag@example.org\nsize=11000": FULL,
        b"recipient=alice@example.com\nsize=11000": "DUNNO",
        b"recipient=alice@example.org\nsize=" + b"9" * 5_000: "DUNNO",
        b"recipient=carol@example.org": FULL,
        b"recipient=team@example.org": "DUNNO",
        b"recipient=only@example.org": FULL,
        b"recipient=away@example.org": "DUNNO",
        b"recipient=dave@example.org": "DUNNO",
        b"recipient=nobody@example.org": "DUNNO",
        b"recipient=\xff@example.org": "DUNNO",
        b"recipient=\nsize=999999999": "DUNNO",
    }
    assert await query_policy(store, *expected) == list(expected.values())


async def test_policy_accepts_mail_while_the_store_is_down(
    store: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An outage never makes Postfix refuse mail as over quota."""

    async def fail(*_: object, **__: object) -> None:
        raise errors.UnavailableError("down")

    monkeypatch.setattr(store, "get_account", fail)
    assert await query_policy(store, b"recipient=alice@example.org\nsize=999999") == ["DUNNO"]


@pytest.mark.parametrize("request_", [b"no equals sign", b"a=" + b"b" * 20_000, b"a=b\n" * 300])
async def test_policy_disconnects_after_a_malformed_request(
    store: AsyncClient, request_: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """A malformed or oversized request gets no reply, and its cause is logged."""
    assert await query_policy(store, request_) == []
    assert "malformed request" in caplog.text


def make_lmtp(store: AsyncClient) -> Lmtp:
    """Return an LMTP server with its own caches, as a separate gateway has."""
    warnings = QuotaWarnings(store, "mx.example.org")
    return Lmtp(store, AddressResolver(store), "mx", SpoolBudget(8), quota_warnings=warnings)


async def list_warnings(store: AsyncClient) -> list[int]:
    """Return the percentages in the subjects of alice's warnings, in ascending order."""
    subjects = [
        email.message_from_bytes(raw)["Subject"] for raw in await fetch_messages(store, "alice")
    ]
    return sorted(int(each.split()[3][:-1]) for each in subjects if each != "filler")


async def test_each_warning_is_stored_once_until_usage_has_fallen(store: AsyncClient) -> None:
    """Two gateways store one warning per threshold, and repeat it only after a real cleanup."""
    async with (
        run_listener(make_lmtp(store).serve) as first,
        run_listener(make_lmtp(store).serve) as second,
    ):

        async def deliver(*sizes_bytes: int) -> None:
            failures = await asyncio.gather(
                *(
                    send((first, second)[number % 2], ["alice@example.org"], make_message(size))
                    for number, size in enumerate(sizes_bytes)
                )
            )
            assert not any(failures)

        await deliver(79_000)
        assert await list_warnings(store) == []
        await deliver(*[1_000] * 6)
        [first_warning] = await list_warnings(store)
        assert 80 <= first_warning <= 86
        await deliver(10_000)
        await deliver(100, 100)
        assert await list_warnings(store) == [first_warning, 96]

        # At about 92 %, the usage has not fallen far enough for a second warning at 95 %.
        await store.update_account("alice", max_bytes=105_000)
        await deliver(100)
        await deliver(4_000)
        assert len(await list_warnings(store)) == 2

        await store.update_account("alice", max_bytes=200_000)
        await deliver(100)
        assert not await store.get_documents("alice", ["quota/warning"])
        await deliver(62_000)
        assert len(await list_warnings(store)) == 3


async def test_a_warning_that_cannot_be_stored_does_not_affect_the_delivery(
    tmp_path, caplog: pytest.LogCaptureFixture
) -> None:
    """Below feature level 4, mail is delivered, and the failed warning is logged once."""
    async with (
        imap_gateway.run_single_node(tmp_path, feature_level=3) as address,
        AsyncClient(address, insecure=True) as store,
        run_listener(make_lmtp(store).serve) as port,
    ):
        await store.create_account("alice", max_bytes=10_000)
        for size_bytes in (8_000, 100):
            assert not await send(port, ["alice"], make_message(size_bytes))
        assert len(await fetch_messages(store, "alice")) == 2
    assert caplog.text.count("a quota warning could not be stored") == 1


async def test_default_quota_applies_only_if_none_is_given(
    store: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An explicit 0 means unlimited, and a retry succeeds although the default has changed."""
    policy = cluster_pb2.LevelPolicy(default_max_bytes=500, default_max_messages=7)
    monkeypatch.setattr(NodeServer, "policy", lambda _: policy)
    request_id = RequestIdGenerator().next()
    created = await store.create_account("bob", request_id=request_id)
    assert (created.quota.max_bytes, created.quota.max_messages) == (500, 7)
    assert not (await store.create_account("carol", max_bytes=0)).HasField("quota")
    policy.default_max_bytes = 900
    assert await store.create_account("bob", request_id=request_id) == created
