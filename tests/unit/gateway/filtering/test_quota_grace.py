"""Tests that one delivery may exceed the quota, with and without scripts."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest
from pydantic import ValidationError

from filtered_mail import DELIVERED, User, make_message, run_filtering_gateway
from imap_gateway import run_single_node
from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient, errors
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.cluster.process.settings.gateway.postfix import parse_quota_grace
from mailraft.gateway.common.quota_grace import QuotaGrace, is_grace_enabled
from mailraft.gateway.quota.policy import QuotaPolicyServer

pytestmark = pytest.mark.asyncio(loop_scope="module")

GRACE = QuotaGrace(percentage=10)
FULL = "452 4.2.2 the mailbox is full"


async def is_accepted(store: AsyncClient, user: User, size_bytes: int) -> bool:
    """Return whether the policy server lets Postfix accept a message."""
    resolver, is_enabled = AddressResolver(store), partial(is_grace_enabled, store)
    server = QuotaPolicyServer(resolver, grace=GRACE, is_grace_enabled=is_enabled)
    async with run_listener(server.serve) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(f"recipient={user.address}\nsize={size_bytes}\n\n".encode())
        reply = await reader.readline()
        writer.close()
    return reply == b"action=DUNNO\n"


@pytest.mark.parametrize("script", ["", "keep;"])
@pytest.mark.parametrize("quota", [100_000, 2_000_000])
async def test_one_message_may_exceed_the_quota(
    shared_node: str, store: AsyncClient, script: str, quota: int
) -> None:
    """LMTP and the policy agree, the user is warned, and a retry stores no second copy."""
    user = await User.create(store, script)
    await store.update_account(user.name, max_bytes=quota)
    too_large, last = (make_message(body=b"x" * (quota * each // 100)) for each in (111, 105))
    async with run_filtering_gateway(shared_node, quota_grace=GRACE) as gateway:
        for message, reply in ((too_large, FULL), (last, DELIVERED), (make_message(), FULL)):
            assert await is_accepted(store, user, len(message)) == (reply == DELIVERED)
            assert await gateway.send(message, user.address) == [reply]
        assert await gateway.send(last, user.address) == [DELIVERED]
    stored, warning = sorted(await user.fetch(), key=len, reverse=True)
    assert stored.endswith(last)
    assert b"Subject: Your mailbox is 105% full" in warning


async def test_the_store_grants_the_grace_once(store: AsyncClient) -> None:
    """Of concurrent appends that would all fit into the grace, only one exceeds the quota."""
    user = await User.create(store)
    await store.update_account(user.name, max_bytes=100)
    append = partial(store.append, user.name, quota_grace_bytes=10_000)
    with pytest.raises(errors.OverQuotaError):
        await append([make_message(body=b"x" * 6_000)] * 2)
    appends = (append([make_message()] * 2) for _ in range(5))
    results = await asyncio.gather(*appends, return_exceptions=True)
    assert sum(isinstance(each, errors.OverQuotaError) for each in results) == 4
    assert await user.count_messages() == {"INBOX": 2}


async def test_there_is_no_grace_at_feature_level_4(tmp_path: Path) -> None:
    """Postfix is not told to accept a message that the store would then refuse."""
    async with (
        run_single_node(tmp_path, 4) as node,
        run_filtering_gateway(node, quota_grace=GRACE) as gateway,
    ):
        user, message = await User.create(gateway.client), make_message(body=b"x" * 105_000)
        await gateway.client.update_account(user.name, max_bytes=100_000)
        assert not await is_accepted(gateway.client, user, len(message))
        assert await gateway.send(message, user.address) == [FULL]


async def test_setting() -> None:
    """The grace is a percentage or a size, as Dovecot's configuration writes it."""
    load = partial(GatewaySettings, server="x:1", insecure=True)
    for value, expected in {"5%%": (0, 5), "10M": (10 * 2**20, 0), 0: (0, 0), 9: (9, 0)}.items():
        assert parse_quota_grace(load(quota_grace=value).quota_grace) == expected
    for value in ("101%", "-1", "%", "much"):
        with pytest.raises(ValidationError, match="percentage"):
            load(quota_grace=value)
