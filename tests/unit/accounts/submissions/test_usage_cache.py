"""Tests that a gateway reads the counts of sent mail only if they may have changed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.submissions import acceptance, history, limits, usage_cache
from mailraft.accounts.submissions.access import AccountAccess
from mailraft.client import AsyncClient, DeleteDocument, errors
from mailraft.client.ids import request_ids
from mailraft.v1.common_pb2 import WriteOptions
from mailraft.v1.document_pb2 import Document
from sending_site import ANN, SendingSite, build_request

RECIPIENTS = 2  # Each request of `build_request` has this many.


@pytest.fixture(autouse=True)
def allow_slow_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from causing further reads."""
    monkeypatch.setattr(usage_cache, "ACCOUNT_MAX_AGE_S", 3_600)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that receives the account of each read of the limits."""
    accounts: list[str] = []
    get_documents = AsyncClient.get_documents

    async def record(
        client: AsyncClient, account_id: str, names: Sequence[str], **args: Any
    ) -> Any:
        if limits.LIMITS_DOCUMENT in names:
            accounts.append(account_id)
        return await get_documents(client, account_id, names, **args)

    monkeypatch.setattr(AsyncClient, "get_documents", record)
    return accounts


async def read_usage(site: SendingSite) -> Document:
    """Return the stored counts of Ann."""
    return (await site.client.get_documents(ANN, [limits.USAGE_DOCUMENT]))[limits.USAGE_DOCUMENT]


async def count_recipients(site: SendingSite) -> int:
    """Return the number of recipients to which Ann has sent."""
    return limits.SendingUsage(await read_usage(site), now_ms()).count(limits.DAY_MS)


async def test_one_gateway_counts_without_reads(site: SendingSite, reads: list[str]) -> None:
    """The remembered counts equal the stored ones, including the time of the store."""
    gateway = site.make_gateway()
    for _ in range(3):
        await gateway.send(build_request())
    assert reads == []
    assert await count_recipients(site) == 3 * RECIPIENTS
    access = await AccountAccess.open(site.client, ANN, WriteOptions())
    [known] = (gateway._usage.find_documents(access) or {}).values()
    stored = await read_usage(site)
    assert known.content == stored.content
    assert known.modified_time_ms == stored.modified_time_ms


async def test_the_mail_of_another_gateway_is_counted(site: SendingSite, reads: list[str]) -> None:
    """A gateway reads the counts that another one has written."""
    for gateway in [site.make_gateway(), site.make_gateway()] * 2:
        await gateway.send(build_request())
    assert len(reads) == 3
    assert await count_recipients(site) == 4 * RECIPIENTS


@pytest.mark.parametrize("earlier_sends", [0, 1])
async def test_another_gateway_counts_during_a_request(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch, earlier_sends: int
) -> None:
    """If the counts change after the account was read, the write fails and they are read."""
    gateway = site.make_gateway()
    for _ in range(earlier_sends):
        await gateway.send(build_request())
    prepare_entry = acceptance.prepare_entry

    async def send_meanwhile(*arguments: Any) -> Any:
        monkeypatch.setattr(acceptance, "prepare_entry", prepare_entry)
        await site.send()
        return await prepare_entry(*arguments)

    monkeypatch.setattr(acceptance, "prepare_entry", send_meanwhile)
    await gateway.send(build_request())
    assert await count_recipients(site) == (earlier_sends + 2) * RECIPIENTS


async def test_a_new_limit_applies_at_once(site: SendingSite) -> None:
    """A limit also applies after a send whose write was the last change of the collection."""
    gateway = site.make_gateway()
    await gateway.send(build_request())
    await limits.set_limits(site.client, ANN, {"per_hour": 2 * RECIPIENTS})
    await gateway.send(build_request())
    with pytest.raises(errors.RateLimitedError):
        await gateway.send(build_request())


async def test_deleted_counts_are_not_written_again(site: SendingSite) -> None:
    """A gateway does not bring back the counts that it remembers."""
    gateway = site.make_gateway()
    await gateway.send(build_request())
    await site.client.write_documents(ANN, [DeleteDocument(limits.USAGE_DOCUMENT)])
    await gateway.send(build_request())
    assert await count_recipients(site) == RECIPIENTS


async def test_a_slow_request_sees_a_new_floor(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request whose account was read long ago reads the floor before its write."""
    monkeypatch.setattr(usage_cache, "ACCOUNT_MAX_AGE_S", -1)
    request_id = request_ids.next()
    prepare_entry = acceptance.prepare_entry

    async def raise_floor_meanwhile(*arguments: Any) -> Any:
        await history.raise_floor(site.client, ANN, int.from_bytes(request_id[:6]))
        return await prepare_entry(*arguments)

    monkeypatch.setattr(acceptance, "prepare_entry", raise_floor_meanwhile)
    with pytest.raises(errors.RequestIdTooOldError):
        await site.send(request_id=request_id)
