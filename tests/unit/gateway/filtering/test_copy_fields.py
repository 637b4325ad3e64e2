"""Each stored copy tells at which address it has arrived, and names no other recipient."""

from __future__ import annotations

import email
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from filtered_mail import (
    DELIVERED,
    SENDER,
    FilteringGateway,
    RecordingRelay,
    User,
    make_message,
    run_filtering_gateway,
)
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.gateway.delivery import storing
from mailraft.gateway.delivery.header import HEADER_MAX_BYTES
from mailraft.wire import limits

pytestmark = pytest.mark.asyncio(loop_scope="module")

RETURN_PATH = f"Return-Path: <{SENDER}>\r\n".encode()
UPLOADED_TEXT = (b"x" * 78 + b"\r\n") * 15_000


@pytest_asyncio.fixture(loop_scope="module")
async def gateway(shared_node: str) -> AsyncIterator[FilteringGateway]:
    """Yield a gateway in which example.org and example.info are local."""
    domains = ["example.org", "example.info"]
    async with run_filtering_gateway(shared_node, None, RecordingRelay(), domains) as running:
        yield running


async def read_fields(user: User, data: bytes) -> list[str]:
    """Return the fields that each copy of a message has between Return-Path and the message."""
    copies = [each for each in await user.fetch() if each.endswith(data)]
    assert all(each.startswith(RETURN_PATH) for each in copies)
    return sorted(each[len(RETURN_PATH) : -len(data)].decode() for each in copies)


def record_deliveries(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that receives the number of recipients in each call that stores mail."""
    counts: list[int] = []
    deliver = AsyncClient.deliver

    async def record(client, raw, recipients, **options):
        counts.append(len(recipients))
        return await deliver(client, raw, recipients, **options)

    monkeypatch.setattr(AsyncClient, "deliver", record)
    return counts


@pytest.mark.parametrize("script", ["", "keep;"])
@pytest.mark.parametrize(
    "text", [b"", pytest.param(UPLOADED_TEXT, marks=pytest.mark.slow)], ids=len
)
async def test_each_copy_names_only_its_own_recipient(gateway, script, text):
    """That holds for details, aliases and further domains, with Sieve, and for uploaded mail."""
    desk, other, third, plain = [await User.create(gateway.client, script) for _ in range(4)]
    await gateway.client.set_alias(f"secret.{other.address}", [other.name])
    recipients = {
        desk: [f"{desk.name}+43@example.org", f"{desk.name}+44@example.org"],
        other: [f"{other.name}+43@example.org", f"secret.{other.address}"],
        third: [f"{third.name}@example.info"],
    }
    addresses = [each for listed in recipients.values() for each in listed]
    data = make_message() + text
    assert await gateway.send(data, *addresses, plain.address) == [DELIVERED] * 6
    for user, listed in recipients.items():
        assert await read_fields(user, data) == sorted(f"Delivered-To: {e}\r\n" for e in listed)
    assert await read_fields(plain, data) == [""]


async def test_copies_with_the_same_fields_share_a_call(gateway, monkeypatch):
    """Mail for the own addresses of many users, or for a list, is still written once."""
    users = [await User.create(gateway.client) for _ in range(4)]
    full = User(gateway.client)
    full.name = full.address
    await gateway.client.create_account(full.name)
    everyone = f"all.{users[0].address}"
    await gateway.client.set_alias(everyone, [each.name for each in users[2:]])
    calls = record_deliveries(monkeypatch)
    own = [users[0].address.upper(), users[1].name, full.address]
    assert await gateway.send(make_message(), *own, everyone) == [DELIVERED] * 4
    assert sorted(calls) == [2, 3]
    calls.clear()
    data = make_message()
    addresses = [each.address for each in users]
    await gateway.send(data, *addresses, parameters=f"ORCPT=rfc822;{everyone}")
    assert calls == [4]
    assert await read_fields(users[1], data) == [f"X-Original-To: {everyone}\r\n"]


@pytest.mark.parametrize(
    ("original", "is_named"),
    [("sales+2B43@example.org", True), ("sales@example.info", True), ("me@example.com", False)],
)
async def test_the_address_before_the_aliases_of_the_mta_is_named(gateway, original, is_named):
    """The recipient of a forwarding server is no address of this site."""
    user = await User.create(gateway.client)
    data = make_message()
    await gateway.send(data, user.address, parameters=f"ORCPT=rfc822;{original}")
    expected = f"Delivered-To: {user.address}\r\n"
    if is_named:
        expected += f"X-Original-To: {original.replace('+2B', '+')}\r\n"
    assert await read_fields(user, data) == [expected]


@pytest.mark.parametrize("name", ["Delivered-To", "X-Original-To"])
@pytest.mark.parametrize("padding_bytes", [0, HEADER_MAX_BYTES])
async def test_a_field_of_the_sender_is_never_the_first(gateway, name, padding_bytes):
    """A forwarder has written such a field, or the sender has forged it."""
    user, other = [await User.create(gateway.client) for _ in range(2)]
    padding = b"X-Padding: 0123\r\n" * (padding_bytes // 16)
    data = padding + f"{name.upper()}: boss@example.org\r\n".encode() + make_message()
    await gateway.send(data, user.address, other.address)
    [stored] = await user.fetch()
    assert email.message_from_bytes(stored)[name] == user.address


async def test_one_copy_for_two_addresses_names_the_first(gateway):
    """A retry with other recipients would have other fields, and still stores nothing."""
    user, other = [await User.create(gateway.client) for _ in range(2)]
    aliases = [f"sales.{user.address}", f"orders.{user.address}"]
    for each in aliases:
        await gateway.client.set_alias(each, [user.name])
    data = make_message()
    for recipients in ([*aliases, other.address], aliases[::-1], [other.address]):
        assert set(await gateway.send(data, *recipients)) == {DELIVERED}
    assert await read_fields(user, data) == [f"Delivered-To: {aliases[0]}\r\n"]
    assert await read_fields(other, data) == [""]


async def test_a_failed_call_defers_only_its_own_recipients(gateway, monkeypatch):
    """The copies with other fields are stored, and the retry adds only the missing one."""
    users = [await User.create(gateway.client) for _ in range(3)]
    addresses = [f"{each.name}@example.info" for each in users]
    deliver = AsyncClient.deliver

    async def fail_second(client, raw, recipients, **options):
        if recipients[0].account_id == users[1].name:
            raise errors.UnavailableError("the shard has no leader")
        return await deliver(client, raw, recipients, **options)

    data = make_message()
    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "deliver", fail_second)
        assert [each[0] for each in await gateway.send(data, *addresses)] == ["2", "4", "2"]
    assert await gateway.send(data, *addresses) == [DELIVERED] * 3
    assert [len(await each.fetch()) for each in users] == [1, 1, 1]


async def test_further_calls_do_not_start_after_the_deadline(gateway, monkeypatch):
    """During an outage, each call of a long transaction would wait for its own deadline."""
    users = [await User.create(gateway.client) for _ in range(2)]
    group_inline = storing._Delivery._group_inline

    def pass_deadline(delivery):
        delivery._start_deadline_s = 0
        return group_inline(delivery)

    monkeypatch.setattr(storing._Delivery, "_group_inline", pass_deadline)
    replies = await gateway.send(make_message(), *(f"{each.name}@example.info" for each in users))
    assert sorted(each[0] for each in replies) == ["2", "4"]


async def test_the_fields_make_no_message_too_large(gateway, monkeypatch):
    """A message that fits only without them is stored without them."""
    user, other = [await User.create(gateway.client) for _ in range(2)]
    data = make_message()
    monkeypatch.setattr(limits, "UPLOAD_MAX_BYTES", len(RETURN_PATH + data))
    replies = await gateway.send(data, f"{user.name}+43@example.org", other.address)
    assert replies == [DELIVERED] * 2
    assert await read_fields(user, data) == [""]


@pytest.mark.slow
async def test_a_service_reads_the_address_after_a_rename(gateway):
    """The fields are part of the message, so whatever copies the mail keeps them."""
    store = gateway.client
    user, other = [await User.create(store) for _ in range(2)]
    address = f"{user.name}+43@example.org"
    await gateway.send(make_message(), address, other.address)
    renamed = f"new.{user.name}"
    await rename_account(store, user.name, renamed, operator=store)
    [message] = (await store.list_messages(renamed, consistency=Consistency.LEASE)).messages
    names = ["X-Original-To", "Delivered-To"]
    shown = await store.get_display_message(renamed, message.id, header_names=names)
    assert [(each.name, each.value) for each in shown.headers] == [("delivered-to", address)]
